/**
 * Receives messages and tasks from a queue, and reports their outcomes.
 *
 * If the caller of a receive request is gone, or its event loop stays blocked, the delivery is withdrawn: the message
 * returns to its position in the queue and uses no attempt.
 */

import { AsyncLocalStorage } from 'node:async_hooks';
import { hasCode, isOutage, mayHaveApplied } from '../codes.js';
import { LeaseLostError } from '../errors.js';
import type { Lease } from '../leases/lease.js';
import { sleep } from '../runtime/clock.js';
import { describeError, stackTrace } from '../runtime/log.js';
import type { Space } from '../session/space.js';
import { inSpace, operation, type Operation, type Wire } from '../transport/routes.js';
import { ignoreLoss, sendWithRetries } from './background-retry.js';
import { HOLD_MS_MAX } from './long-poll.js';

const RETRY_MS = 1000;

/** A message or task, and the resources that admission acquired with it. */
export type Message = Wire<'ReceivedMessage'> &
  Partial<Pick<Wire<'TaskAdmitted'>, 'grants' | 'consumptions' | 'reservations' | 'label' | 'retryOf'>>;

export type Nack = Omit<Wire<'MessagesNackRequest'>, 'token'>;

/** The delivery whose handler is running. The consumer sets it. */
export const handling = new AsyncLocalStorage<LeasedMessage>();

/** A message or task that this client holds until it reports one outcome. */
export class LeasedMessage {
  /** A task's state after the outcome that was reported. */
  state: string | undefined;
  /** The IDs of the queues with tasks that the handler waits for, and that no worker has started. */
  pendingIn: readonly string[] = [];
  /** Called when `occupiesSlot` may have changed. */
  onSlotChange = (): void => {};
  readonly #slotVacatedFor = new Set<unknown>();
  readonly #params: { messageId: string };
  readonly #token: string;
  #finishing: Promise<unknown> = Promise.resolve();
  #givingUp: Promise<void> | undefined;

  constructor(
    readonly space: Space,
    readonly message: Message,
    readonly lease: Lease,
    readonly mailboxId: string,
    token: string,
  ) {
    this.#params = { messageId: message.id };
    this.#token = token;
  }

  /** Whether the handler counts against its consumer's concurrency. */
  get occupiesSlot(): boolean {
    return this.#slotVacatedFor.size === 0;
  }

  /** Lets the consumer start another handler for as long as any reason applies. */
  vacateSlot(reason: unknown, vacated: boolean): void {
    this.#slotVacatedFor[vacated ? 'add' : 'delete'](reason);
    this.onSlotChange();
  }

  /** Records `pendingIn`, and vacates the slot while that includes the handler's own queue. */
  blockedOn(mailboxIds: readonly string[]): void {
    this.pendingIn = mailboxIds;
    this.vacateSlot('blocked', mailboxIds.includes(this.mailboxId));
  }

  /** Starts automatic renewal as the work begins. Throws `LeaseLostError` if the lease is already lost. */
  startRenewing(): void {
    this.lease.throwIfLost();
    this.lease.setAutomatic(true);
  }

  /** Reports success, retrying through an outage for as long as the lease is valid. */
  async complete(result?: Wire<'MessageResult'>): Promise<void> {
    const body = { token: this.#token, result };
    for (;;) {
      try {
        return await this.#finish(operation('POST /messages/{messageId}/complete', { params: this.#params, body }));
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
    return this.#finish(operation('POST /messages/{messageId}/nack', { params: this.#params, body }));
  }

  /** Reports that the work threw. By default, the message gets another attempt. Never throws. */
  fail(error: unknown, fields: Nack = { retry: true }): Promise<void> {
    return (this.#givingUp ??= this.#giveUp(() => this.nack(error, { error: describeError(error), ...fields })));
  }

  /** Returns the message without using an attempt. Never throws. */
  takeBack(): Promise<void> {
    const request = { params: this.#params, body: { token: this.#token } };
    return (this.#givingUp ??= this.#giveUp(() =>
      this.#finish(operation('POST /messages/{messageId}/take-back', request)),
    ));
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
  #finish(request: Operation): Promise<void> {
    const finishing = this.#finishing.then(async () => {
      if (this.lease.ended) this.lease.throwIfLost();
      else this.state = (await this.lease.finish(() => this.space.send<{ state?: string }>(request))).body.state;
    });
    this.#finishing = finishing.catch(() => {});
    return finishing;
  }
}

/**
 * Runs a wait for tasks of a queue.
 *
 * A handler that waits for its own queue vacates its concurrency slot, because the tasks might otherwise never start.
 */
export async function waitingForQueue<T>(mailboxId: string, wait: () => Promise<T>): Promise<T> {
  const received = handling.getStore();
  if (received?.mailboxId !== mailboxId) return wait();
  received.vacateSlot(wait, true);
  try {
    return await wait();
  } finally {
    received.vacateSlot(wait, false);
  }
}

export interface Receive {
  scopeId: string;
  mailboxId: string;
  /** Receive only a task whose requirements are all available, and acquire them with it. */
  admission: boolean;
  leaseSeconds: number;
  waitMs: number;
  includeDescendants: boolean;
  signal: AbortSignal | undefined;
}

/** Receives the next message or task, or `null` if there was none in time. Its lease is not renewed automatically. */
export async function receive(unpinned: Space, request: Receive): Promise<LeasedMessage | null> {
  const { scopeId, mailboxId, admission, leaseSeconds, includeDescendants, signal } = request;
  const space = unpinned.pin();
  const { leases } = space.connection;
  await leases.ready(signal);
  const waitMs = Math.round(Math.min(request.waitMs, HOLD_MS_MAX));
  const body = { ...space.identity, scopeId, leaseSeconds, waitMs, includeDescendants };
  const idempotencyKey = space.newKey();
  const options = { idempotencyKey, holdMs: waitMs, signal };
  const withdrawal = operation('POST /messages/withdraw', { body: { idempotencyKey } });
  const withdraw = (): void => {
    const failure = 'failed to withdraw an abandoned receive request, so any message waits for its lease to expire';
    space.session.background.spawn(() => sendWithRetries(space, failure, () => space.send(withdrawal)));
  };
  const disarm = await leases.watchdog({ request: inSpace(space.id, withdrawal), afterMs: (leaseSeconds * 1000) / 3 });
  let delivered = false;
  try {
    const reply = admission
      ? await space.request('POST /tasks/admit', { body: { ...body, mailboxId }, ...options })
      : await space.request('POST /mailboxes/{mailboxId}/recv', { params: { mailboxId }, body, ...options });
    if (reply.status === 204) return null;
    delivered = true;
    const { token, leaseExpiresAt } = reply.body;
    const message = 'message' in reply.body ? reply.body.message : { ...reply.body, id: reply.body.messageId };
    const lease = await leases.track(
      {
        label: message.taskKey === undefined ? `message ${message.id}` : `task '${message.taskKey}'`,
        identity: token,
        proof: { token },
        spaceId: space.id,
        renewal: operation('POST /messages/{messageId}/renew', { params: { messageId: message.id }, body: { token } }),
        seconds: leaseSeconds,
        sentAt: reply.sentAt,
        expiresAt: leaseExpiresAt,
        automatic: false,
      },
      signal,
    );
    if (!disarm()) {
      lease.end();
      withdraw(); // the watchdog's request may have failed
      return null;
    }
    space.acknowledge(idempotencyKey);
    return new LeasedMessage(space, message, lease, mailboxId, token);
  } catch (error) {
    if (error instanceof LeaseLostError && !signal?.aborted) return null; // it ended before the response was read
    if (hasCode(error, 'IDEMPOTENCY_CONFLICT') && !disarm()) return null; // the watchdog withdrew the request
    if (delivered || mayHaveApplied(error, signal)) withdraw();
    throw error;
  } finally {
    disarm();
  }
}
