/**
 * The consumer loop: polls a queue while there is spare concurrency, and holds each delivery until its handler ends.
 *
 * A consumer has at most one long poll open, which asks for one delivery for each free slot. When asked to stop, it takes
 * no new deliveries and waits for its handlers. Deliveries that outlast the shutdown go back to the queue without using
 * an attempt.
 *
 * A refusal is an error from a `budget`, `limit` or `slots` wrapper that kept the handler from starting. It uses no
 * attempt either. A temporary refusal pauses the consumer, which would otherwise receive the same delivery again at
 * once, and a misconfiguration ends it. A full space is a temporary refusal even if the handler has started.
 */

import { hasCode } from '../../codes.js';
import type { Lease } from '../../core/leases/lease.js';
import { DEFAULT_SECONDS } from '../../core/leases/renewer.js';
import {
  drained,
  type Instant,
  now,
  sleep,
  TimeSlice,
  timings,
  uniform,
  waitAtMost,
} from '../../core/runtime/clock.js';
import { describeError, errorReport } from '../../core/runtime/log.js';
import { abortable, LinkedController, whenAborted } from '../../core/runtime/signals.js';
import { sendWithRetries } from '../../core/session/background-retry.js';
import type { Space } from '../../core/session/space.js';
import { inSpace, operation, type Wire } from '../../core/transport/routes.js';
import type { SendOptions } from '../../core/transport/transport.js';
import { HOLD_MS_MAX, retryTransient } from '../../core/waits/long-poll.js';
import { CallTracker } from '../../core/work/call-tracking.js';
import { watchCancellation } from '../../core/work/cancellations.js';
import { LeasedMessage, type Message } from '../../core/work/deliveries.js';
import { JobContext } from '../../core/work/job-context.js';
import { classify, isMisconfiguration } from '../../core/work/verdicts.js';
import { LeaseLostError, StoppedError } from '../../errors.js';

const MIN_POLL_INTERVAL_MS = 250; // between polls that return nothing
const REFUSAL_PAUSE_MS = { first: 250, max: 10_000 };
const LOST_GRACE_MS = 5000; // how long a shutdown waits for a handler that has lost its lease
const STARVED_MS = 10_000; // how long a shutdown lets other workers start the tasks that a handler waits for
const ADMIT_MAX = 64; // the server's limit on the tasks of one request

/** The reason with which the SDK aborts `stop` or `force`. Its message follows "because" in the log. */
export class StopRequest extends Error {}

export interface ConsumerSettings {
  /** Names the queue in messages. */
  label: string;
  concurrency: number;
  /** How long to wait for running handlers after polling has stopped. */
  shutdownMs: number;
  /** Each of these requests a graceful shutdown. */
  stop: readonly (AbortSignal | undefined)[];
  /** Ends the wait for running handlers. */
  force?: AbortSignal;
  /** The IDs of the other queues that stop with this one. A shutdown can leave one unknown, which may be any. */
  served?: Map<object, string | undefined>;
  /** Returns whether the program has ended the run itself. */
  endRequested?(): boolean;
  /** Polls once for at most `max` deliveries, whose leases are renewed automatically. */
  receive(max: number, signal: AbortSignal): Promise<LeasedMessage[]>;
  /** Processes one delivery and completes it. The consumer returns the delivery to its queue if this throws. */
  work(job: JobContext, call: CallTracker): Promise<unknown>;
}

export class Consumer {
  readonly #space: Space;
  readonly #settings: ConsumerSettings;
  readonly #stop: LinkedController;
  readonly #working = new Map<JobContext, Promise<void>>();
  #slotFreed = (): void => {};
  #pause: { refusal: string; wake: LinkedController } | undefined;
  #pauseMs = REFUSAL_PAUSE_MS.first;
  #fatal: { error: unknown } | undefined;

  constructor(space: Space, settings: ConsumerSettings) {
    this.#space = space;
    this.#settings = settings;
    this.#stop = new LinkedController(settings.stop);
  }

  /** Processes deliveries until it is stopped or the run ends. */
  async run(): Promise<void> {
    const { signal } = this.#stop;
    try {
      for (;;) await this.#takeNext(signal);
    } catch (error) {
      if (!signal.aborted && !(error instanceof StoppedError)) this.#fatal ??= { error };
      this.#logStop(signal.aborted ? signal.reason : error);
    }
    this.#stop.unlink();
    await this.#shutDown();
    if (this.#fatal) throw this.#fatal.error;
  }

  #logStop(reason: unknown): void {
    const log = (why: string, requested = false): void => {
      const count = [...this.#working.keys()].filter(({ delivery }) => !delivery.lease.ended).length;
      const waiting = count === 0 ? '' : `; waiting for ${count} running job${count === 1 ? '' : 's'}`;
      this.#space.session.info(`worker of ${this.#settings.label} is stopping because ${why}${waiting}`, requested);
    };
    if (this.#fatal) log(`of ${describeError(this.#fatal.error)}`);
    else if (reason instanceof StopRequest) log(reason.message);
    else if (reason instanceof StoppedError) log('the run has ended', this.#settings.endRequested?.());
    else log('its signal was aborted', true);
  }

  get #freeSlots(): number {
    let free = this.#settings.concurrency;
    for (const { occupiesSlot } of this.#working.keys()) if (occupiesSlot) free--;
    return free;
  }

  async #takeNext(signal: AbortSignal): Promise<void> {
    while (this.#freeSlots <= 0) {
      await abortable(new Promise<void>((resolve) => (this.#slotFreed = resolve)), signal);
      await drained(); // one response may free many slots
    }
    if (this.#pause !== undefined) {
      const [{ refusal, wake }, ms] = [this.#pause, this.#pauseMs];
      this.#space.session.warn(`${refusal}. Trying again within ${ms / 1000} s.`);
      this.#pauseMs = Math.min(2 * ms, REFUSAL_PAUSE_MS.max);
      await sleep(ms, wake.signal).catch(() => {});
      this.#endPause();
    }
    signal.throwIfAborted();
    const againAt = now() + MIN_POLL_INTERVAL_MS;
    // After a refusal, one delivery is enough to find out whether handlers can start again.
    const max = (): number => (this.#pauseMs > REFUSAL_PAUSE_MS.first ? 1 : Math.max(this.#freeSlots, 1));
    const deliveries = await retryTransient(this.#space, () => this.#settings.receive(max(), signal), { signal });
    if (deliveries.length === 0) return sleep((againAt - now()) * uniform(1, 1.25), signal);
    deliveries.forEach((received) => this.#start(received));
  }

  #start(received: LeasedMessage): void {
    const job = new JobContext(received, () => this.#slotFreed());
    const working = job.enter(() => this.#work(job));
    this.#working.set(job, working);
    const unwatch = watchCancellation(received);
    void working.then(() => {
      unwatch();
      this.#working.delete(job);
      this.#slotFreed();
    });
  }

  async #work(job: JobContext): Promise<void> {
    const { lease, message } = job.delivery;
    const call = new CallTracker();
    call.cancellations.push(job.signal);
    try {
      await this.#settings.work(job, call);
    } catch (error) {
      const verdict = classify(error, { unstarted: !call.started });
      if (verdict.job === 'return') return this.#refuse(job, error, verdict.refusal?.details.spaceFull === true);
      if (!lease.isLost && verdict.job !== 'postpone') {
        const what = `${lease.label} of ${this.#settings.label}`;
        this.#space.session.warn(`${what} failed in attempt ${message.attempt}: `, errorReport(error));
      }
      await job.fail(error);
    }
    this.#pauseMs = REFUSAL_PAUSE_MS.first;
    this.#endPause(); // the handler may have freed what was missing
  }

  async #refuse(job: JobContext, error: unknown, full: boolean): Promise<void> {
    if (full || !isMisconfiguration(error)) {
      const refusal = `${job.delivery.lease.label} ${full ? 'found the space full' : 'did not start'} and keeps its attempts: ${describeError(error)}`;
      this.#pause ??= { refusal, wake: new LinkedController([this.#stop.signal]) };
    } else {
      this.#fatal ??= { error };
      this.#stop.abort();
    }
    await job.takeBack();
  }

  #endPause(): void {
    this.#pause?.wake.abort();
    this.#pause?.wake.unlink();
    this.#pause = undefined;
  }

  /** Resolves if a handler keeps waiting for tasks that this worker no longer takes. */
  async #whenStarved(job: JobContext, signal: AbortSignal): Promise<void> {
    const served = new Set(this.#settings.served?.values()).add(job.delivery.mailboxId);
    const isStarved = (): boolean => job.pendingIn.some((id) => served.has(id) || served.has(undefined));
    let wasStarved;
    do {
      wasStarved = isStarved();
      await sleep(STARVED_MS, signal);
    } while (!(wasStarved && isStarved()));
  }

  async #shutDown(): Promise<void> {
    const { shutdownMs, force, label } = this.#settings;
    const waiting = new LinkedController([force]);
    const handlers = [...this.#working].map(([job, working]) =>
      Promise.race([
        working,
        whenAborted(job.delivery.lease.signal).then(() => sleep(LOST_GRACE_MS, waiting.signal)),
        this.#whenStarved(job, waiting.signal),
      ]),
    );
    let why = `the shutdown timeout of ${shutdownMs / 1000} s has passed`;
    const waited = Promise.all(handlers).then(() => (why = 'it waits for jobs that no worker has taken'));
    await waitAtMost(abortable(waited, waiting.signal), shutdownMs);
    const because = force?.reason instanceof StopRequest ? force.reason.message : why;
    waiting.abort();
    waiting.unlink();

    // Charge first, because returning a job frees its reservation for other workers.
    const unpaid = [...this.#working.keys()].flatMap((job) => [...job.unpaid]);
    await waitAtMost(Promise.all(unpaid.map((bill) => bill.payUnknown())), timings.chargeWaitMs);
    const returns = [...this.#working.keys()].map((job) => {
      const { lease, description, isGivingUp } = job.delivery;
      if (!lease.ended && !lease.isLost && !isGivingUp) {
        this.#space.session.warn(`returning ${description} to ${label}, because ${because}`);
      }
      const reason = new LeaseLostError('the worker shut down, and returned it to its queue');
      job.abort(reason);
      const returning = job.takeBack();
      lease.lose(reason);
      return returning;
    });
    await Promise.all(returns);
  }
}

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

/**
 * Receives the next messages or tasks, or none if there were none in time.
 *
 * If the caller is gone, or its event loop stays blocked, the request is withdrawn: each message that it delivered returns
 * to its position in the queue and uses no attempt.
 */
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
