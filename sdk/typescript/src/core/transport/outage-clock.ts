/**
 * Measures for how long the cluster has been unreachable, so that timers can leave that time out.
 *
 * A stopwatch runs while any request waits for the cluster, and is reset whenever one is served. Its reading counts as an
 * outage once it exceeds `OUTAGE_MS_MIN`.
 */

import { now } from '../runtime/clock.js';

const OUTAGE_MS_MIN = 1000; // a shorter wait is ordinary latency

/** The outages that one client has seen. */
export class OutageClock {
  #waiting = 0;
  #pastMs = 0;
  /** The stopwatch's reading at `#readAt`. */
  #unservedMs = 0;
  #readAt = 0;

  /** Notes that a request starts to wait for a response, or for a node's backoff to end. */
  beginWait(): void {
    this.#advance();
    this.#waiting++;
  }

  /** Notes that such a wait has ended, in whatever way. */
  endWait(): void {
    this.#advance();
    this.#waiting--;
  }

  /** Notes that the cluster has served a request, if only with a refusal. */
  recordServed(): void {
    this.#pastMs = this.ms();
    this.#unservedMs = 0;
  }

  /** Returns the length of all outages so far, including one in progress. It never decreases. */
  ms(): number {
    this.#advance();
    return this.#pastMs + (this.#unservedMs > OUTAGE_MS_MIN ? this.#unservedMs : 0);
  }

  #advance(): void {
    const time = now();
    if (this.#waiting > 0) this.#unservedMs += time - this.#readAt;
    this.#readAt = time;
  }
}
