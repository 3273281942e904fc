/**
 * Receives messages and tasks from a queue.
 *
 * If the caller of a receive request is gone, or its event loop stays blocked, the request is withdrawn: each message
 * that it delivered returns to its position in the queue and uses no attempt.
 */

import { hasCode } from '../../codes.js';
import type { Lease } from '../../core/leases/lease.js';
import { DEFAULT_SECONDS } from '../../core/leases/renewer.js';
import { type Instant, now, TimeSlice, timings, uniform } from '../../core/runtime/clock.js';
import { sendWithRetries } from '../../core/session/background-retry.js';
import type { Space } from '../../core/session/space.js';
import { inSpace, operation, type Wire } from '../../core/transport/routes.js';
import type { SendOptions } from '../../core/transport/transport.js';
import { HOLD_MS_MAX } from '../../core/waits/long-poll.js';
import { LeasedMessage, type Message } from '../../core/work/deliveries.js';
import { LeaseLostError } from '../../errors.js';

const ADMIT_MAX = 64; // the server's limit on the tasks of one request

export interface Receive {
  scopeId: string;
  mailboxId: string;
  /** Receive only a task whose requirements are all available, and acquire them with it. */
  admission: boolean;
  /** The most deliveries to take. Only admission takes more than one. */
  max: number;
  /** Whether to renew the leases from the start. A consumer must, because its first handler may block the event loop. */
  automatic: boolean;
  leaseSeconds: number | undefined;
  waitMs: number;
  includeDescendants: boolean;
  /** The format of the histories that the worker can replay, if its queue is durable. */
  historyFormat?: number | undefined;
  /** The worker's build, which gets no job that it has declined. */
  build?: string | undefined;
  /** Whether to admit only declined jobs. */
  leftovers?: true | undefined;
  /** Set if the money of an admission is charged when its worker dies. */
  onExpiry?: 'CHARGE' | undefined;
  /** The queue's grace period. Without it, the client's applies. */
  outageGraceMs?: number | undefined;
  signal: AbortSignal | undefined;
}

/** Receives the next messages or tasks, or none if there were none in time. */
export async function receive(unpinned: Space, request: Receive): Promise<LeasedMessage[]> {
  const { mailboxId, leaseSeconds = DEFAULT_SECONDS, signal } = request;
  const space = unpinned.pin();
  const { leases } = space.connection;
  await leases.ready(signal);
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
      { ...request, waitMs },
      { idempotencyKey, holdMs: waitMs, busyUntil: waitMs > 0 ? now() + timings.overtimeMs : undefined, signal },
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
  const { scopeId, mailboxId, admission, max, leaseSeconds, waitMs, includeDescendants, historyFormat } = request;
  const fields = { ...space.identity, scopeId, leaseSeconds, waitMs, includeDescendants, historyFormat };
  const admit = {
    ...fields,
    mailboxId,
    build: request.build,
    leftovers: request.leftovers,
    onExpiry: request.onExpiry,
  };
  const maxTasks = Math.min(max, ADMIT_MAX);
  const { status, body, sentAt } = await (!admission
    ? space.request('POST /mailboxes/{mailboxId}/recv', { params: { mailboxId }, body: fields, ...options })
    : max === 1
      ? space.request('POST /tasks/admit', { body: admit, ...options })
      : space.request('POST /tasks/admit-many', { body: { ...admit, maxTasks }, ...options }));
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
      label: message.taskKey === undefined ? `message ${message.id}` : `job '${message.taskKey}'`,
      identity: token,
      proof: { token },
      spaceId: space.id,
      renewal: operation('POST /messages/{messageId}/renew', { params: { messageId: message.id }, body: { token } }),
      seconds: leaseSeconds,
      sentAt,
      expiresAt: leaseExpiresAt,
      automatic,
      graceMs: graceMs(space, message, request),
    },
    signal,
  );
}

/** Slots and a partition's limit promise that work does not overlap. Only its queue can waive the latter. */
function graceMs(space: Space, { grants = [], perPartition }: Message, { outageGraceMs }: Receive): number {
  if (grants.length > 0) return 0;
  if (outageGraceMs !== undefined) return outageGraceMs;
  return perPartition === undefined ? (space.connection.config.outageGraceMs ?? 0) : 0;
}
