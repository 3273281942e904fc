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

import { drained, now, sleep, timings, uniform, waitAtMost } from '../../core/runtime/clock.js';
import { describeError, errorReport } from '../../core/runtime/log.js';
import { abortable, LinkedController, whenAborted } from '../../core/runtime/signals.js';
import type { Space } from '../../core/session/space.js';
import { retryTransient } from '../../core/waits/long-poll.js';
import { CallTracker } from '../../core/work/call-tracking.js';
import { watchCancellation } from '../../core/work/cancellations.js';
import type { LeasedMessage } from '../../core/work/deliveries.js';
import { JobContext } from '../../core/work/job-context.js';
import { classify, isMisconfiguration } from '../../core/work/verdicts.js';
import { LeaseLostError, StoppedError } from '../../errors.js';

const MIN_POLL_INTERVAL_MS = 250; // between polls that return nothing
const REFUSAL_PAUSE_MS = { first: 250, max: 10_000 };
const LOST_GRACE_MS = 5000; // how long a shutdown waits for a handler that has lost its lease
const STARVED_MS = 10_000; // how long a shutdown lets other workers start the tasks that a handler waits for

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
