/**
 * Estimates the cluster's time from the dates of its responses, which have whole seconds.
 *
 * One second is added to a date, so that a deadline computed from the estimate is late rather than early. The estimate
 * then runs on with the local clock. If each response set it back to a whole second, a job whose deadline is just after
 * that second would pause again and again. It therefore goes back only if the cluster's clock must have done so.
 */

import { elapsedSince, type Instant, instant } from '../runtime/clock.js';

const DATE_PRECISION_MS = 1000;
const DATE_LAG_MS = 500; // a node caches its date, and the nodes' clocks differ slightly

export class ClusterClock {
  #last: { time: number; heardAt: Instant } | undefined;

  /** Returns the estimate in epoch milliseconds, or `undefined` before the first date. */
  read(): number | undefined {
    return this.#last && this.#last.time + elapsedSince(this.#last.heardAt);
  }

  /** Records the date of a response that has just arrived, `tookMs` after its request was sent. */
  record(date: string | undefined, tookMs: number): void {
    // The node may have written the date at any time during the request, and at any point of that second.
    const lowest = (Date.parse(date ?? '') || Date.now()) + DATE_PRECISION_MS;
    const highest = lowest + tookMs + DATE_PRECISION_MS + DATE_LAG_MS;
    const time = this.read();
    if (time === undefined || time < lowest || time > highest) this.#last = { time: lowest, heardAt: instant() };
  }
}
