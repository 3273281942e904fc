/** Reports the outcome of a message or task that was received from a queue. */

import { isUnserved } from '../../codes.js';
import { LeaseLostError } from '../../errors.js';
import type { Lease } from '../leases/lease.js';
import { describeError, stackTrace } from '../runtime/log.js';
import type { TimeSlice } from '../runtime/turns.js';
import { ignoreLoss, sendWithRetries } from '../session/background-retry.js';
import type { Space } from '../session/space.js';
import type { Wire } from '../transport/routes.js';
import { complete, type Completed } from './completions.js';
import { RetryLater } from './delays.js';
import { classify } from './verdicts.js';

/** A message or task, and the resources that admission acquired with it. */
export type Message = Wire<'ReceivedMessage'> &
  Partial<
    Pick<
      Wire<'TaskAdmitted'>,
      | 'grants'
      | 'consumptions'
      | 'reservations'
      | 'requirements'
      | 'label'
      | 'retryOf'
      | 'run'
      | 'partition'
      | 'perPartition'
      | 'originId'
      | 'retriedAt'
      | 'redelivered'
      | 'hasHook'
      | 'omitted'
      | 'traceparent'
      | 'tracestate'
    >
  >;

export type Nack = Omit<Wire<'MessagesNackRequest'>, 'token'>;

/** A message or task that this client holds until it reports one outcome. */
export class LeasedMessage {
  /** A task's state after the outcome that was reported. */
  state: string | undefined;
  /** Whether that outcome has left the task to other builds. */
  isDeclined = false;
  /** What `description` calls the job. Without it, the key does. */
  label: string | undefined;
  /** The jobs and groups whose end also ends a postponement. */
  awaited: Wire<'AwaitedTarget'>[] | undefined;
  /** Resolves when the records of the job's history have been written or given up. */
  written = (): Promise<unknown> => Promise.resolve();
  /** Sends what must precede the outcome. It is part of each try, so it precedes a late result too. */
  beforeOutcome: (() => Promise<void>) | undefined;
  readonly #params: { messageId: string };
  readonly #token: string;
  readonly #slice: TimeSlice;
  #finishing: Promise<unknown> = Promise.resolve();
  #givingUp: Promise<void> | undefined;

  constructor(
    readonly space: Space,
    readonly message: Message,
    readonly lease: Lease,
    readonly mailboxId: string,
    token: string,
    slice: TimeSlice,
  ) {
    this.label = message.label;
    this.#params = { messageId: message.id };
    this.#token = token;
    this.#slice = slice;
  }

  /** Names the job or message in the log. */
  get description(): string {
    const { id, taskId, taskKey } = this.message;
    return taskId === undefined ? `message ${id}` : `job ${taskId} (${this.label ?? taskKey})`;
  }

  /** Starts automatic renewal as the work begins. Throws `LeaseLostError` if the lease is already lost. */
  startRenewing(): void {
    this.lease.throwIfLost();
    this.lease.setAutomatic(true);
  }

  /**
   * Calls the handler. Throws `LeaseLostError` if the lease is lost by then.
   *
   * If the handlers of deliveries that arrived together block the event loop, it runs between them. Otherwise their
   * results would wait for the last one, and their durations would add up against `maxBlocked`.
   */
  start<T>(handler: () => T): Promise<Awaited<T>> {
    return this.#slice.run(() => {
      this.lease.throwIfLost();
      return handler();
    });
  }

  /** Reports success, retrying through an outage. See `Lease.record`. */
  complete(result?: Wire<'MessageResult'>, finishScopeId?: string): Promise<void> {
    const completion = { ...this.#params, token: this.#token, result, finishScopeId };
    return this.#finish(() => complete(this.space, completion), 'record').catch((error: unknown) => {
      if (isUnserved(error)) this.lease.throwIfLost();
      throw error;
    });
  }

  /** Reports a failed attempt, or a permanent failure if `retry` is false. */
  async nack(error: unknown, fields: Nack): Promise<void> {
    const body = {
      error: error === undefined ? undefined : describeError(error),
      traceback: stackTrace(error),
      cause: classify(error).cause,
      ...fields,
      token: this.#token,
    };
    return this.#finish(() => this.space.call('POST /messages/{messageId}/nack', { params: this.#params, body }));
  }

  /** Reports that the work threw. By default, the message gets another attempt. `RetryLater` uses none. Never throws. */
  fail(error: unknown, fields: Nack = { retry: true }): Promise<void> {
    const { blamed } = classify(error);
    return (this.#givingUp ??= this.#giveUp(() =>
      blamed instanceof RetryLater && fields.retry
        ? this.#postpone(blamed.delayMs)
        : this.nack(error, { error: describeError(blamed), ...fields }),
    ));
  }

  /** Whether a failure, a postponement or a return is being reported. It is then the outcome. */
  get isGivingUp(): boolean {
    return this.#givingUp !== undefined;
  }

  /** Returns the message without using an attempt. Never throws. */
  takeBack(): Promise<void> {
    const request = { params: this.#params, body: { token: this.#token } };
    return (this.#givingUp ??= this.#giveUp(() =>
      this.#finish(() => this.space.call('POST /messages/{messageId}/take-back', request)),
    ));
  }

  /** Calls `send` with the request fields that name this delivery, or without them if it has ended normally. */
  async withProof<T>(send: (proof?: { messageId: string; token: string }) => Promise<T>): Promise<T> {
    const endedNormally = (): boolean => this.lease.ended && !this.lease.isLost;
    try {
      if (!endedNormally()) return await send({ ...this.#params, token: this.#token });
    } catch (error) {
      if (!(error instanceof LeaseLostError)) throw error;
      await this.#finishing; // the outcome can overtake a request that the handler did not await
      if (!endedNormally()) throw error;
    }
    return send();
  }

  #postpone(delayMs: number): Promise<void> {
    const request = { params: this.#params, body: { token: this.#token, delayMs, waits: this.awaited } };
    return this.#finish(() => this.space.call('POST /messages/{messageId}/postpone', request));
  }

  /** Runs only once, so that the failure of an aborted handler cannot overtake a take-back that is being retried. */
  async #giveUp(send: () => Promise<void>): Promise<void> {
    const { space, lease } = this;
    if (lease.ended) return;
    const failure = `failed to return ${lease.label} to its queue, so its lease will expire`;
    const returning = (): Promise<void> => sendWithRetries(space, failure, () => ignoreLoss(send()));
    // Another worker may already have it. If not, the nack must not overtake the job's last records.
    if (lease.isLost) return space.session.background.spawn(() => this.written().then(returning));
    lease.setAutomatic(false);
    await returning();
  }

  /** Sends an outcome, unless one was already reported. After any error but `LeaseLostError`, it can be retried. */
  #finish(report: () => Promise<object>, how: 'finish' | 'record' = 'finish'): Promise<void> {
    const send = (): Promise<object> => this.beforeOutcome?.().then(report) ?? report();
    const finishing = this.#finishing.then(async () => {
      if (this.lease.ended) return this.lease.throwIfLost();
      const outcome = await this.lease[how]<Completed>(send);
      this.state = outcome.state;
      this.isDeclined = 'declined' in outcome;
    });
    this.#finishing = finishing.catch(() => {});
    return finishing;
  }
}
