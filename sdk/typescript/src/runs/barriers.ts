/**
 * A barrier blocks workers until a given number of them have arrived, and then releases them all.
 *
 * Each arrival has a key and counts once. Resetting a released barrier opens it for another round, called an epoch.
 */

import { type Abortable, checkOptions } from '../config/arguments.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { type Poll, pollWhile, startWait, type WaitOptions } from '../core/waits/long-poll.js';
import { BarrierCancelledError, TimeoutError } from '../errors.js';

export type BarrierStatus = Wire<'BarrierView'>;

/** Creates and looks up the barriers of a run. Available as `run.barriers`. */
export class BarriersAPI {
  readonly #space: Space;
  readonly #scopeId: string;

  /** @internal */
  constructor(space: Space, scopeId: string) {
    this.#space = space;
    this.#scopeId = scopeId;
  }

  /**
   * Creates a barrier, or returns the existing one with the same name.
   *
   * @param options.target The number of arrivals that releases the barrier, from 1 to 100,000.
   * @throws ConflictError A barrier with this name exists with a different `target`.
   */
  async create(options: { target: number; name?: string } & Abortable): Promise<BarrierHandle> {
    const { target, name, signal } = checkOptions(options, ['target', 'name', 'signal'], 'barriers.create');
    const request = { body: { scopeId: this.#scopeId, target }, signal };
    const { id } = await (name === undefined
      ? this.#space.call('POST /barriers', request)
      : this.#space.call('PUT /barriers/by-name/{name}', { ...request, params: { name } }));
    return this.get(id);
  }

  /** Returns a handle for the barrier with this ID, without sending a request. */
  get(barrierId: string): BarrierHandle {
    return new BarrierHandle(this.#space, barrierId);
  }
}

/** One barrier. */
export class BarrierHandle {
  readonly id: string;
  readonly #space: Space;

  /** @internal */
  constructor(space: Space, id: string) {
    this.#space = space;
    this.id = id;
  }

  /**
   * Records an arrival, without waiting for the release.
   *
   * @param options.key Identifies the participant. Arriving again with the same key does not count twice.
   * @param options.epoch The epoch to arrive in. Defaults to the current one.
   * @throws ConflictError The barrier was already released (code `BARRIER_RELEASED`).
   */
  async arrive(options: { key: string; epoch?: number } & Abortable): Promise<BarrierStatus> {
    const { key, epoch, signal } = checkOptions(options, ['key', 'epoch', 'signal'], 'arrive');
    const request = { params: { barrierId: this.id }, body: { arrivalKey: key, epoch }, signal };
    return this.#space.call('POST /barriers/{barrierId}/arrive', request);
  }

  /**
   * Waits until the barrier is released.
   *
   * @param options.epoch The epoch to wait for, as returned by `arrive`. Defaults to the current one.
   * @throws TimeoutError The barrier was not released within `timeoutMs`.
   * @throws BarrierCancelledError The run ended before the release.
   */
  async wait(options: WaitOptions & { epoch?: number } = {}): Promise<BarrierStatus> {
    const { epoch: given, ...rest } = checkOptions(options, ['timeoutMs', 'epoch', 'signal'], 'wait');
    const wait = startWait(rest, 'wait', 60_000);
    const request = { params: { barrierId: this.id }, signal: wait.signal };
    const epoch =
      given ?? (await this.#space.call('GET /barriers/{barrierId}', { ...request, busyUntil: wait.until })).epoch;
    const poll: Poll<BarrierStatus> = (waitMs, options) =>
      this.#space.call('GET /barriers/{barrierId}', { ...request, query: { waitMs, epoch }, ...options });
    const isOpen = (barrier: BarrierStatus): boolean => barrier.state === 'OPEN' && barrier.epoch === epoch;
    const barrier = await pollWhile(this.#space, poll, isOpen, wait);
    const label = `barrier ${barrier.name === undefined ? this.id : `'${barrier.name}'`}`;
    if (isOpen(barrier)) {
      const message = `timed out waiting for ${label}: ${barrier.arrived} of ${barrier.target} participants arrived`;
      throw new TimeoutError(message, { code: 'WAIT_TIMEOUT' });
    }
    if (barrier.state === 'CANCELLED' && barrier.epoch === epoch) {
      throw new BarrierCancelledError(`${label} was cancelled because its run has ended`);
    }
    return barrier;
  }

  status(): Promise<BarrierStatus> {
    return this.#space.call('GET /barriers/{barrierId}', { params: { barrierId: this.id } });
  }

  /**
   * Reopens a released barrier in a new epoch. Throws `ConflictError` if it is still open.
   *
   * @param options.epoch The epoch to end. If several workers pass the same one, only the first call has an effect.
   */
  async reset(options: { epoch?: number } = {}): Promise<BarrierStatus> {
    const body = checkOptions(options, ['epoch'], 'reset');
    return this.#space.call('POST /barriers/{barrierId}/reset', { params: { barrierId: this.id }, body });
  }
}
