/**
 * Reports the waits that block a lease, so that the cluster can find cycles among them.
 *
 * A wait is reported as suspected unless there is evidence that the holder cannot continue without it. The cluster ends
 * only cycles that have no suspected wait, and describes the others.
 *
 * The leases around a wait come from an `AsyncLocalStorage`, which promises that nobody awaits inherit too. Each holder
 * therefore runs in a uniquely named frame, and a wait is certain only if V8's async stack trace leads to that frame.
 */

import { DeadlockError, LeaseLostError, TimeoutError } from '../../errors.js';
import { type Lease, underLease } from '../leases/lease.js';
import { awaiters, type Awaiting, inFrame } from '../runtime/awaiters.js';
import { callStorage, detach } from '../runtime/call-state.js';
import { now, sleep, startTimer } from '../runtime/clock.js';
import { debug } from '../runtime/log.js';
import { LinkedController } from '../runtime/signals.js';
import type { Space } from '../session/space.js';
import type { Wire } from '../transport/routes.js';
import { currentJob, type JobContext } from '../work/job-context.js';
import type { Wait } from './long-poll.js';

const CHECK_MS = 1000; // a shorter wait is never reported

const holders = callStorage<readonly Holder[]>();
let lastId = 0;

/** How long a wait must last to count as stuck. Until then, it may be in a race with a timer. */
const STUCK_MS = 10_000;
const INTERVAL_MS = { first: 1000, max: 5000 }; // a report counts for 15 seconds
const WAITS_MAX = 32; // per report

interface TrackedWait extends Wait {
  target: () => WaitTarget;
  /** Whether the caller can end the wait with a signal of its own. By default, any `signal` counts. */
  abortable?: boolean;
  observer?: LongWait['observer'];
}

/** Runs the work that holds a lease. */
export async function holding<T>(lease: Lease, work: () => T): Promise<Awaited<T>> {
  const job = currentJob();
  const holder = new Holder(lease, job?.delivery.lease === lease ? job : undefined);
  try {
    return await holders.run([...activeHolders(), holder], () => underLease(lease, () => inFrame(holder.frame, work)));
  } finally {
    holder.finished = true;
  }
}

/**
 * Runs a wait that other work must end. The signal that it gets also aborts with a `DeadlockError`.
 *
 * A wait with a timeout or its caller's own signal is left to end that way, because its program may rely on that.
 * Unlike in Python, an error cannot be both a `DeadlockError` and a `TimeoutError`.
 */
export async function waiting<T>(
  space: Space,
  { target, until = Infinity, signal, abortable = signal !== undefined, observer }: TrackedWait,
  wait: (signal: AbortSignal | undefined) => Promise<T>,
): Promise<T> {
  const blocked = activeHolders().filter(({ lease }) => lease.spaceId === space.id);
  if (blocked.length === 0) return wait(signal);

  const controller = new LinkedController([signal]);
  const fail = (error: DeadlockError): void => controller.abort(withNesting(error, blocked));
  const record: LongWait = { id: `wait-${++lastId}`, since: now(), target, awaiters: new Map(), fail, observer };
  const running = wait(controller.signal);
  let [ended, wake] = [false, (): void => {}];
  const end = (): void => {
    ended = true;
    wake();
  };
  running.then(end, end);
  try {
    for (;;) {
      let cancelTimer = (): void => {};
      await new Promise<void>((resolve) => (cancelTimer = startTimer(CHECK_MS, (wake = resolve))));
      cancelTimer();
      if (ended) return await running;
      // The trace shows the caller only from this function, which it awaits.
      if (until === Infinity && !abortable && now() - record.since >= STUCK_MS) record.awaiters = awaiters();
      blocked.forEach((holder) => holder.add(space, record));
    }
  } catch (error) {
    const suspectedCycle = blocked.findLast((holder) => holder.suspectedCycle)?.suspectedCycle;
    if (!(error instanceof TimeoutError) || suspectedCycle === undefined) throw error;
    const message = `${error.message.replace(/\.$/, '')}. Possible deadlock: ${suspectedCycle}.`;
    throw new TimeoutError(message, { ...error, cause: error.cause, details: { suspectedCycle } });
  } finally {
    controller.unlink();
    blocked.forEach((holder) => holder.remove(record));
  }
}

function activeHolders(): Holder[] {
  return holders.getStore()?.filter(({ isActive }) => isActive) ?? [];
}

/** A wait blocks all leases around it directly, so the cluster's shortest cycle omits those in between. */
function withNesting(error: DeadlockError, blocked: readonly Holder[]): DeadlockError {
  if (blocked.length === 1) return error;
  const nesting = blocked.map(({ lease }) => lease.label).join(' -> ');
  return new DeadlockError(`${error.message} The wait is inside ${nesting}.`, error);
}

// --------------------------------------------------------------------- reports to the cluster

export type WaitTarget = Omit<Wire<'BlockingWait'>, 'id' | 'timeoutMs' | 'suspected'>;

/** A wait that has lasted long enough to be reported. */
interface LongWait {
  id: string;
  since: number;
  target(): WaitTarget;
  /** The frames that await it. Empty until it is stuck, and if it has its own way to end. */
  awaiters: ReadonlyMap<string, Awaiting>;
  fail(error: DeadlockError): void;
  /** Learns after each report whether the cluster suspects no deadlock. */
  observer: { isCleared: boolean } | undefined;
}

let lastNumber = 0;

/** The work that runs under one lease. */
class Holder {
  /** The name of the frame that awaits the work. */
  readonly frame = `holdLease${++lastNumber}`;
  /** The description of a cycle through one of its suspected waits. */
  suspectedCycle: string | undefined;
  finished = false;
  readonly #job: JobContext | undefined;
  readonly #waits = new Set<LongWait>();
  #reporting = false;
  #warned = false;

  /** `job` is set if the lease is that of a consumer's handler. */
  constructor(
    readonly lease: Lease,
    job: JobContext | undefined,
  ) {
    this.#job = job;
  }

  get isActive(): boolean {
    return !this.finished && !this.lease.ended && !this.lease.signal.aborted;
  }

  add(space: Space, wait: LongWait): void {
    this.#waits.add(wait);
    if (!this.#reporting) void detach(() => this.#reportWhileBlocked(space));
  }

  remove(wait: LongWait): void {
    if (!this.#waits.delete(wait) || this.#waits.size > 0) return;
    this.suspectedCycle = undefined;
    this.#job?.blockedOn([]);
  }

  async #reportWhileBlocked(space: Space): Promise<void> {
    this.#reporting = true;
    let checkpoint: string | undefined;
    for (let ms = INTERVAL_MS.first; this.isActive; ms = Math.min(2 * ms, INTERVAL_MS.max)) {
      const blocked = this.#waits.size > 0; // otherwise, this report withdraws the previous one
      const response = await this.#report(space, checkpoint);
      checkpoint = response?.checkpoint;
      if (!blocked && this.#waits.size === 0) break;
      await sleep(response?.againMs ?? ms);
    }
    this.#reporting = false;
  }

  /** Sends one report and acts on the response. Never throws. */
  async #report(space: Space, checkpoint: string | undefined): Promise<Wire<'WaitsReported'> | undefined> {
    try {
      const reported = [...this.#waits];
      const waits = reported
        .map((wait) => ({ id: wait.id, ...wait.target(), suspected: !this.#dependsOn(wait) }))
        .sort((a, b) => Number(a.suspected) - Number(b.suspected))
        .slice(0, WAITS_MAX);
      const body = { ...this.lease.proof, checkpoint, waits };
      const response = await space.call('POST /waits/report', { body, withinMs: INTERVAL_MS.max });
      this.#apply(space, response);
      for (const { observer } of reported) if (observer) observer.isCleared = !(response.againMs ?? response.suspected);
      return response;
    } catch (error) {
      if (error instanceof DeadlockError) [...this.#waits].find(({ id }) => id === error.details.waitId)?.fail(error);
      else if (error instanceof LeaseLostError) this.finished = true;
      else debug('failed to report the waits of %s: %s', this.lease.label, error);
      return undefined;
    }
  }

  /** Several waits that are each awaited directly are in a race, which any of them can end. */
  #dependsOn(wait: LongWait): boolean {
    const how = wait.awaiters.get(this.frame);
    return how === 'all' || (how === 'direct' && this.#waits.size === 1);
  }

  #apply(space: Space, { pendingIn, suspected }: Wire<'WaitsReported'>): void {
    const [oldest] = this.#waits;
    if (oldest === undefined) return;
    this.#job?.blockedOn(pendingIn);
    this.suspectedCycle = suspected;
    if (suspected === undefined || this.#warned || now() - oldest.since < STUCK_MS) return;
    this.#warned = true;
    space.session.warn(`possible deadlock: ${suspected}. Ignore this if the work does not await that call.`);
  }
}
