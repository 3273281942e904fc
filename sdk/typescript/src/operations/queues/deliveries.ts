/**
 * Receives messages and tasks from a queue, and reports their outcomes.
 *
 * If the caller of a receive request is gone, or its event loop stays blocked, the request is withdrawn: each message
 * that it delivered returns to its position in the queue and uses no attempt.
 */

import { hasCode, isOutage } from '../../codes.js';
import { LeaseLostError } from '../../errors.js';
import type { Lease } from '../../leases/lease.js';
import { type Instant, now, sleep, uniform } from '../../runtime/clock.js';
import { describeError, stackTrace } from '../../runtime/log.js';
import { TimeSlice } from '../../runtime/turns.js';
import type { Space } from '../../session/space.js';
import { inSpace, operation, type Wire } from '../../transport/routes.js';
import type { SendOptions } from '../../transport/transport.js';
import { ignoreLoss, sendWithRetries } from '../background-retry.js';
import { complete, type Completed } from './completions.js';
import { HOLD_MS_MAX, OVERTIME_MS } from '../long-poll.js';
import { RetryLater } from './retry-later.js';

const RETRY_MS = 1000;
const ADMIT_MAX = 64; // the server's limit on the tasks of one request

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
    >
  > & { originId?: string; retriedAt?: string };

export type Nack = Omit<Wire<'MessagesNackRequest'>, 'token'>;

/** A message or task that this client holds until it reports one outcome. */
export class LeasedMessage {
  /** A task's state after the outcome that was reported. */
  state: string | undefined;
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
    this.#params = { messageId: message.id };
    this.#token = token;
    this.#slice = slice;
  }

  /** Names the job or message in the log. */
  get description(): string {
    const { id, taskId, label, taskKey } = this.message;
    return taskId === undefined ? `message ${id}` : `job ${taskId} (${label ?? taskKey})`;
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

  /** Reports success, retrying through an outage for as long as the lease is valid. */
  async complete(result?: Wire<'MessageResult'>): Promise<void> {
    const completion = { ...this.#params, token: this.#token, result };
    for (;;) {
      try {
        return await this.#finish(() => complete(this.space, completion));
      } catch (error) {
        if (!isOutage(error)) throw error;
        this.space.session.warn(`failed to record the completion of ${this.lease.label}: ${describeError(error)}`);
        this.lease.throwIfLost();
      }
      await sleep(RETRY_MS);
    }
  }

  /** Reports a failed attempt, or a permanent failure if `retry` is false. Feature level 1 takes no stack trace. */
  async nack(error: unknown, fields: Nack): Promise<void> {
    const traceback = (await this.space.featureLevel()) >= 2 ? stackTrace(error) : undefined;
    const body = {
      error: error === undefined ? undefined : describeError(error),
      traceback,
      ...fields,
      token: this.#token,
    };
    return this.#finish(() => this.space.call('POST /messages/{messageId}/nack', { params: this.#params, body }));
  }

  /** Reports that the work threw. By default, the message gets another attempt. `RetryLater` uses none. Never throws. */
  fail(error: unknown, fields: Nack = { retry: true }): Promise<void> {
    return (this.#givingUp ??= this.#giveUp(() =>
      error instanceof RetryLater
        ? this.#postpone(error.delayMs)
        : this.nack(error, { error: describeError(error), ...fields }),
    ));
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
    const request = { params: this.#params, body: { token: this.#token, delayMs } };
    return this.#finish(() => this.space.call('POST /messages/{messageId}/postpone', request));
  }

  /** Runs only once, so that the failure of an aborted handler cannot overtake a take-back that is being retried. */
  async #giveUp(send: () => Promise<void>): Promise<void> {
    const { space, lease } = this;
    if (lease.ended) return;
    const failure = `failed to return ${lease.label} to its queue, so its lease will expire`;
    const returning = (): Promise<void> => sendWithRetries(space, failure, () => ignoreLoss(send()));
    if (lease.isLost) return space.session.background.spawn(returning); // another worker may already have it
    lease.setAutomatic(false);
    await returning();
  }

  /** Sends an outcome, unless one was already reported. After any error but `LeaseLostError`, it can be retried. */
  #finish(send: () => Promise<object>): Promise<void> {
    const finishing = this.#finishing.then(async () => {
      if (this.lease.ended) this.lease.throwIfLost();
      else this.state = (await this.lease.finish<Completed>(send)).state;
    });
    this.#finishing = finishing.catch(() => {});
    return finishing;
  }
}

export interface Receive {
  scopeId: string;
  mailboxId: string;
  /** Receive only a task whose requirements are all available, and acquire them with it. */
  admission: boolean;
  /** The most deliveries to take. Only admission at feature level 2 takes more than one. */
  max: number;
  /** Whether to renew the leases from the start. A consumer must, because its first handler may block the event loop. */
  automatic: boolean;
  leaseSeconds: number;
  waitMs: number;
  includeDescendants: boolean;
  signal: AbortSignal | undefined;
}

/** Receives the next messages or tasks, or none if there were none in time. */
export async function receive(unpinned: Space, request: Receive): Promise<LeasedMessage[]> {
  const { mailboxId, admission, leaseSeconds, signal } = request;
  const space = unpinned.pin();
  const { leases } = space.connection;
  await leases.ready(signal);
  const max = admission && request.max > 1 && (await space.featureLevel(signal)) >= 2 ? request.max : 1;
  // A failover restarts the polls of all consumers at once, and with equal durations they would keep ending together.
  const waitMs = Math.round(Math.min(request.waitMs, HOLD_MS_MAX) * (request.automatic ? uniform(0.8, 1) : 1));
  const idempotencyKey = space.newKey();
  const withdrawal = operation('POST /messages/withdraw', { body: { idempotencyKey } });
  const withdraw = (): void => {
    const failure = 'failed to withdraw an abandoned receive request, so any message waits for its lease to expire';
    space.session.background.spawn(() => sendWithRetries(space, failure, () => space.send(withdrawal)));
  };
  const disarm = await leases.watchdog({ request: inSpace(space.id, withdrawal), afterMs: (leaseSeconds * 1000) / 3 });
  let delivered = false;
  try {
    const { offers, sentAt } = await poll(
      space,
      { ...request, max, waitMs },
      { idempotencyKey, holdMs: waitMs, busyUntil: waitMs > 0 ? now() + OVERTIME_MS : undefined, signal },
    );
    if (offers.length === 0) {
      if (space.isInDoubt(idempotencyKey)) withdraw();
      return [];
    }
    delivered = true;
    const slice = new TimeSlice();
    const outcomes = await Promise.allSettled(
      offers.map(async (offer) => {
        const lease = await track(space, offer, sentAt, request);
        return new LeasedMessage(space, offer.message, lease, mailboxId, offer.token, slice);
      }),
    );
    const received = outcomes.flatMap((outcome) => (outcome.status === 'fulfilled' ? [outcome.value] : []));
    // A lease that ended before the response was read does not affect the others.
    const failure = outcomes
      .filter((outcome) => outcome.status === 'rejected')
      .find(({ reason }) => signal?.aborted || !(reason instanceof LeaseLostError));
    if (failure === undefined && disarm()) {
      space.acknowledge(idempotencyKey, offers.length);
      return received;
    }
    received.forEach(({ lease }) => lease.end());
    if (failure !== undefined) throw failure.reason;
    withdraw(); // the watchdog's request may have failed
    return [];
  } catch (error) {
    if (hasCode(error, 'IDEMPOTENCY_CONFLICT') && !disarm()) return []; // the watchdog withdrew the request
    if (delivered || space.isInDoubt(idempotencyKey)) withdraw();
    throw error;
  } finally {
    disarm();
  }
}

/** A delivery whose lease is not tracked yet. */
type Offer = Pick<Wire<'Received'>, 'token' | 'leaseExpiresAt'> & { message: Message };

async function poll(
  space: Space,
  request: Receive,
  options: SendOptions,
): Promise<{ offers: Offer[]; sentAt: Instant }> {
  const { scopeId, mailboxId, admission, max, leaseSeconds, waitMs, includeDescendants } = request;
  const fields = { ...space.identity, scopeId, leaseSeconds, waitMs, includeDescendants };
  const maxTasks = Math.min(max, ADMIT_MAX);
  const { status, body, sentAt } = await (!admission
    ? space.request('POST /mailboxes/{mailboxId}/recv', { params: { mailboxId }, body: fields, ...options })
    : max === 1
      ? space.request('POST /tasks/admit', { body: { ...fields, mailboxId }, ...options })
      : space.request('POST /tasks/admit-many', { body: { ...fields, mailboxId, maxTasks }, ...options }));
  if (status === 204) return { offers: [], sentAt };
  if ('message' in body) return { offers: [body], sentAt };
  const offers = ('tasks' in body ? body.tasks : [body]).map(({ token, leaseExpiresAt, ...task }) => ({
    token,
    leaseExpiresAt,
    message: { ...task, id: task.messageId },
  }));
  return { offers, sentAt };
}

function track(space: Space, offer: Offer, sentAt: Instant, request: Receive): Promise<Lease> {
  const { leaseSeconds, automatic, signal } = request;
  const { message, token, leaseExpiresAt } = offer;
  return space.connection.leases.track(
    {
      label: message.taskKey === undefined ? `message ${message.id}` : `task '${message.taskKey}'`,
      identity: token,
      proof: { token },
      spaceId: space.id,
      renewal: operation('POST /messages/{messageId}/renew', { params: { messageId: message.id }, body: { token } }),
      seconds: leaseSeconds,
      sentAt,
      expiresAt: leaseExpiresAt,
      automatic,
    },
    signal,
  );
}
