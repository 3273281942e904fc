/**
 * Chooses the node for each attempt.
 *
 * The leader is preferred when it is known, so that most requests need no forwarding. A node that fails is skipped for
 * a backoff period that doubles with each consecutive failure.
 */

import { now, uniform } from '../runtime/clock.js';

const BACKOFF_MIN_MS = 100;
const BACKOFF_MAX_MS = 2000;
const REFUSALS_BEFORE_NOTICE = 4; // under a second of backoff
const LOCAL_HOSTS = ['127.0.0.1', 'localhost', '[::1]'];

export interface Endpoint {
  readonly url: string;
  readonly origin: string;
  failures: number;
  backoffUntil: number;
}

export class Endpoints {
  readonly all: readonly Endpoint[];
  #preferred: Endpoint;
  #mayBeStopped: boolean;

  /** `urls` has at least one entry. */
  constructor(urls: readonly string[]) {
    this.all = urls.map((url) => ({ url, origin: new URL(url).origin, failures: 0, backoffUntil: 0 }));
    this.#preferred = this.all[0]!;
    this.#mayBeStopped = urls.every((url) => LOCAL_HOSTS.includes(new URL(url).hostname));
  }

  /** Records how an attempt ended. Returns true, one time, when a local cluster has refused every connection so far. */
  seemsStopped(refused: boolean): boolean {
    this.#mayBeStopped &&= refused;
    if (!this.#mayBeStopped || this.all.some(({ failures }) => failures < REFUSALS_BEFORE_NOTICE)) return false;
    this.#mayBeStopped = false;
    return true;
  }

  /** Returns the best node that is neither in `tried` nor in backoff. */
  pick(tried: ReadonlySet<Endpoint>): Endpoint | undefined {
    const time = now();
    const ready = this.all.filter((endpoint) => !tried.has(endpoint) && endpoint.backoffUntil <= time);
    // A random choice spreads the clients of a dead node over the others.
    return ready.includes(this.#preferred) ? this.#preferred : ready[Math.floor(Math.random() * ready.length)];
  }

  /** Returns the node whose backoff ends first. */
  soonest(): Endpoint {
    return this.all.reduce((best, endpoint) => (endpoint.backoffUntil < best.backoffUntil ? endpoint : best));
  }

  /** Clears the node's backoff, and prefers the leader that it reported, if that is a configured endpoint. */
  recordSuccess(endpoint: Endpoint, leaderUrl: string | undefined): void {
    endpoint.failures = endpoint.backoffUntil = 0;
    const origin = leaderUrl && URL.canParse(leaderUrl) ? new URL(leaderUrl).origin : undefined;
    const leader = this.all.find((each) => each.origin === origin);
    if (leader !== undefined && leader.backoffUntil <= now()) this.#preferred = leader;
    else if (this.#preferred.backoffUntil > now()) this.#preferred = endpoint;
  }

  /** Puts a node in backoff, for at least `retryAfterMs`. */
  recordFailure(endpoint: Endpoint, retryAfterMs = 0): void {
    let backoff = 0;
    // Concurrent requests that hit the same outage count as one failure.
    if (endpoint.backoffUntil <= now()) {
      backoff = Math.min(BACKOFF_MIN_MS * 2 ** endpoint.failures++, BACKOFF_MAX_MS) * uniform(0.75, 1.25);
    }
    endpoint.backoffUntil = Math.max(endpoint.backoffUntil, now() + Math.max(backoff, retryAfterMs));
  }
}
