/**
 * A timer is a durable wake-up in a run. It fires once or on a schedule, even if no client is connected.
 *
 * A firing stays pending until a client acknowledges it, which `wait` does. A one-off timer wakes all waiters, including
 * later ones. Each firing of a recurring timer wakes the waiters that see it before it is acknowledged.
 */

import { type Abortable, checkOptions, type Moment, timestamp } from '../config/arguments.js';
import { createOrUndo } from '../core/session/background-retry.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { type Poll, pollWhile, startWait, type WaitOptions } from '../core/waits/long-poll.js';
import {
  ConfigError,
  ConflictError,
  DeadlineExceededError,
  type RunstateError,
  ScopeCancelledError,
  TimeoutError,
} from '../errors.js';

export type TimerStatus = Wire<'TimerView'>;

export interface TimerOptions extends Abortable {
  /** Fire after this delay. */
  afterSeconds?: number | undefined;
  /** Fire at this time. */
  at?: Moment | undefined;
  /**
   * A name that is unique in the run. An existing timer keeps its original firing time. A cancelled timer is
   * replaced by a new one.
   */
  name?: string | undefined;
  /** Repeat at this interval. Without `afterSeconds` or `at`, the first firing is after one interval. */
  everySeconds?: number | undefined;
  /** Repeat on this five-field cron schedule, such as `'0 9 * * 1-5'`. */
  cron?: string | undefined;
  /** The time zone for `cron`, such as `'Europe/Berlin'`. Defaults to UTC. */
  timeZone?: string | undefined;
  /** Whether times that pass while a firing is unacknowledged are dropped (the default) or fire late. */
  missed?: 'SKIP' | 'CATCH_UP' | undefined;
  /** Gives an existing timer of this `name` the new schedule. */
  update?: boolean | undefined;
}

/** Creates and looks up the timers of a run. Available as `run.timers`. */
export class TimersAPI {
  readonly #space: Space;
  readonly #scopeId: string;

  /** @internal */
  constructor(space: Space, scopeId: string) {
    this.#space = space;
    this.#scopeId = scopeId;
  }

  /**
   * Creates a timer, or returns the one with the same name.
   *
   * @throws ConflictError That timer recurs differently or, with `update`, is a one-off timer that has fired.
   */
  async create(options: TimerOptions): Promise<TimerHandle> {
    const known = [
      'afterSeconds',
      'at',
      'name',
      'everySeconds',
      'cron',
      'timeZone',
      'missed',
      'update',
      'signal',
    ] as const;
    const { name, at, update, signal, ...schedule } = checkOptions(options, known, 'timers.create');
    if (update && name === undefined) {
      throw new ConfigError('timers.create: update needs the name of the timer to change');
    }
    const body = { ...schedule, scopeId: this.#scopeId, at: timestamp(at, 'at') };
    const { id, fireAt } = await (name === undefined
      ? createOrUndo(this.#space, 'POST /timers', { body }, (timer) => this.get(timer.id).cancel(), signal).then(
          (reply) => reply.body,
        )
      : this.#space.call('PUT /timers/by-name/{name}', {
          params: { name },
          body: { ...body, update: update || undefined },
          signal,
        }));
    return new TimerHandle(this.#space, id, new Date(fireAt));
  }

  /** Returns a handle for the timer with this ID, without sending a request. */
  get(timerId: string): TimerHandle {
    return new TimerHandle(this.#space, timerId);
  }
}

/** One timer. */
export class TimerHandle {
  readonly id: string;
  /** The scheduled time, or `undefined` for a handle from `timers.get`. */
  readonly fireAt: Date | undefined;
  readonly #space: Space;

  /** @internal */
  constructor(space: Space, id: string, fireAt?: Date) {
    this.#space = space;
    this.id = id;
    this.fireAt = fireAt;
  }

  /**
   * Waits until the timer fires, and acknowledges the firing.
   *
   * @throws TimeoutError The timer did not fire within `timeoutMs`.
   * @throws StoppedError The run ended first.
   * @throws ConflictError The timer was cancelled.
   */
  async wait(options: WaitOptions = {}): Promise<{ firedAt: Date }> {
    const wait = startWait(options, 'wait');
    const request = { params: { timerId: this.id }, signal: wait.signal };
    const poll: Poll<TimerStatus> = (waitMs, options) =>
      this.#space.call('GET /timers/{timerId}', { ...request, query: { waitMs }, ...options });
    for (;;) {
      const timer = await pollWhile(this.#space, poll, ({ state }) => state === 'ARMED', wait);
      if (timer.state === 'ARMED') {
        const message = `timer ${this.id} did not fire within ${wait.timeoutMs} ms; wait again or raise timeoutMs`;
        throw new TimeoutError(message, { code: 'WAIT_TIMEOUT' });
      }
      if (timer.state === 'CANCELLED') throw await this.#cancellationError(timer);
      try {
        // Without the signal: a firing that was acknowledged must be reported.
        const ack = { params: request.params, body: { token: timer.token! } };
        if (timer.state === 'FIRED') await this.#space.call('POST /timers/{timerId}/ack', ack);
        return { firedAt: new Date(timer.firedAt!) };
      } catch (error) {
        if (!(error instanceof ConflictError)) throw error; // else the token is out of date, or the timer was cancelled
      }
    }
  }

  /** Cancels the timer and any pending firing. */
  cancel(): Promise<TimerStatus> {
    return this.#space.call('POST /timers/{timerId}/cancel', { params: { timerId: this.id } });
  }

  status(): Promise<TimerStatus> {
    return this.#space.call('GET /timers/{timerId}', { params: { timerId: this.id } });
  }

  async #cancellationError({ scopeId }: TimerStatus): Promise<RunstateError> {
    const { effective } = await this.#space.call('GET /scopes/{scopeId}', { params: { scopeId } });
    if (effective === 'ACTIVE') return new ConflictError(`timer ${this.id} was cancelled`);
    const message = `timer ${this.id} was cancelled because its run is ${effective.toLowerCase()}`;
    return effective === 'EXPIRED' ? new DeadlineExceededError(message) : new ScopeCancelledError(message);
  }
}
