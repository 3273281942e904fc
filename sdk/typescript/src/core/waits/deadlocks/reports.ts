/**
 * Reports the waits that block one lease, so that the cluster can find cycles among them.
 *
 * A wait is reported as suspected unless there is evidence that the holder cannot continue without it. The cluster ends
 * only cycles that have no suspected wait, and describes the others.
 */

import { DeadlockError, LeaseLostError } from '../../../errors.js';
import type { Lease } from '../../leases/lease.js';
import type { Awaiting } from '../../runtime/awaiters.js';
import { now, sleep } from '../../runtime/clock.js';
import { detach } from '../../runtime/detached.js';
import { debug } from '../../runtime/log.js';
import type { Space } from '../../session/space.js';
import type { Wire } from '../../transport/routes.js';
import type { JobContext } from '../../work/job-context.js';

/** How long a wait must last to count as stuck. Until then, it may be in a race with a timer. */
export const STUCK_MS = 10_000;
const INTERVAL_MS = { first: 1000, max: 5000 }; // a report counts for 15 seconds
const WAITS_MAX = 32; // per report

export type WaitTarget = Omit<Wire<'BlockingWait'>, 'id' | 'timeoutMs' | 'suspected'>;

/** A wait that has lasted long enough to be reported. */
export interface LongWait {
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
export class Holder {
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
