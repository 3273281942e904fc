/** A delivery is one attempt at a message or task. The worker holds it under a lease, then completes or fails it. */

import { checkOptions, checkWork } from '../config/arguments.js';
import { ignoreLoss } from '../core/session/background-retry.js';
import { copyPayload } from '../core/values/payloads.js';
import { holding } from '../core/waits/deadlocks.js';
import { watchCancellation } from '../core/work/cancellations.js';
import type { LeasedMessage } from '../core/work/deliveries.js';
import { LeaseView } from './leases.js';
import type { TaskTicket } from './tasks.js';

/** The IDs of the resources that the cluster acquired for an admitted task. */
export interface Resources {
  /** Pool grants, which last as long as the delivery. */
  grants: string[];
  /** Quota consumptions, which are never refunded. */
  consumptions: string[];
  /** Budget reservations, which last until they are settled or voided, or at most an hour after the delivery. */
  reservations: string[];
}

/** A task that was admitted together with the resources that it requires. */
export interface AdmittedWork<T = unknown> {
  task: TaskTicket;
  delivery: Delivery<T>;
  /** The attempt number, starting at 1. */
  attempt: number;
  resources: Resources;
}

/** Runs `work` while renewing the lease, then completes the delivery. The caller handles a failure. */
export async function runAndComplete<T>(received: LeasedMessage, work: () => T): Promise<Awaited<T>> {
  received.startRenewing();
  let result: Awaited<T>;
  try {
    result = await holding(received.lease, work);
  } finally {
    received.lease.throwIfLost();
  }
  await received.complete();
  return result;
}

/** A message or task that this worker holds. It is renewed automatically only inside `run` or `consume`. */
export class Delivery<T = unknown> extends LeaseView {
  /** The message's ID. */
  readonly id: string;
  /** The message's payload or the task's input. */
  readonly data: T;
  /** The attempt number, starting at 1. */
  readonly attempt: number;
  readonly scopeId: string;
  /** When the message expires, in RFC 3339 format. */
  readonly deadline: string | null;
  /** `undefined` for a plain message. */
  readonly taskId: string | undefined;
  readonly taskKey: string | undefined;
  /** Empty for a delivery from `receive`. */
  readonly resources: Resources;
  readonly #received: LeasedMessage;

  /** @internal */
  constructor(received: LeasedMessage) {
    super(received.lease);
    const { grants = [], consumptions = [], reservations = [], ...message } = received.message;
    this.#received = received;
    this.id = message.id;
    this.data = message.payload as T;
    this.attempt = message.attempt;
    this.scopeId = message.scopeId;
    this.deadline = message.deadline;
    this.taskId = message.taskId;
    this.taskKey = message.taskKey;
    this.resources = { grants, consumptions, reservations };
  }

  /**
   * Marks the delivery as successful. Does nothing if it was already completed, retried or rejected.
   *
   * @param result The task's result. The payload must be JSON of at most 64 KiB.
   * @throws LeaseLostError The lease was lost, so the result was not recorded.
   */
  async complete(result?: { payload: unknown }): Promise<void> {
    const given = result === undefined ? undefined : checkOptions(result, ['payload'], 'complete');
    await this.#received.complete(given && { payload: copyPayload(given.payload, 'result') });
  }

  /**
   * Fails this attempt and returns the message or task to the queue. Does nothing if the lease was lost.
   *
   * @param options.delaySeconds The delay before the next attempt. Defaults to the queue's retry delay.
   * @param options.error The cause, which the cluster records as the last error.
   */
  async retry(options: { delaySeconds?: number; error?: unknown } = {}): Promise<void> {
    const { delaySeconds, error } = checkOptions(options, ['delaySeconds', 'error'], 'retry');
    await ignoreLoss(this.#received.nack(error, { retry: true, delaySeconds }));
  }

  /** Fails permanently. A task becomes `FAILED`, and a message becomes a dead letter. */
  reject(error?: unknown): Promise<void> {
    return this.#received.nack(error, { retry: false });
  }

  /**
   * Calls `fn` while renewing the lease. Then it completes the delivery, or retries it if `fn` threw.
   *
   * To record a result, call `complete` in `fn`. A `RetryLater` postpones the delivery, and is thrown like any error.
   */
  async run<R>(fn: (delivery: this) => R): Promise<Awaited<R>> {
    checkWork(fn, 'run');
    const unwatch = watchCancellation(this.#received);
    try {
      return await runAndComplete(this.#received, () => fn(this));
    } catch (error) {
      await this.#received.fail(error);
      throw error;
    } finally {
      unwatch();
    }
  }
}
