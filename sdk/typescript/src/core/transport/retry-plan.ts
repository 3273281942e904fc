/**
 * Decides how long each attempt of a request may take, and what follows when one fails.
 *
 * This module does no I/O and reads no clock. `sdk/fixtures/retries.json` specifies it for both SDKs.
 */

const FIRST_QUEUE_MS = 1000; // how long an overloaded node may queue a request
const RETRY_QUEUE_MS = 2000; // the same after it was shed, so that it outlasts new requests
const QUEUE_SHARE = 0.8; // of an attempt's timeout at most, so that the 429 arrives before it
const SHED_PAUSE_MS = 1000; // if the response has no Retry-After
const MOVED_POLL_GRACE_MS = 1000; // for the response of the node that a long poll has moved to
const SHORTEST_ATTEMPT_MS = 50;
const TIMEOUT_GRID_MS = 100; // only writes with the same timeout share a batch
/** With less time left, a retry would probably turn a 429 into an unknown outcome. */
export const LAST_ATTEMPT_MS = 250;

/** The limits of a request. See `SendOptions`. */
export interface RequestLimits {
  withinMs: number;
  firstAttemptMs: number;
  longestAttemptMs: number;
  longPollMs: number;
  busyUntil: number;
  retries: number;
}

/** The limits of one attempt. */
export interface Limits {
  /** How long the client waits for the response. */
  timeoutMs: number;
  /** How long the node may hold a long poll. */
  pollMs: number;
  /** How long an overloaded node may queue the request. */
  queueMs: number;
}

/** What is known after an attempt that did not end the request. */
export interface Failure {
  /** An overloaded node has rejected the attempt without applying it. */
  isShed?: boolean;
  /** How long that node has asked the client to wait. */
  retryAfterMs?: number | undefined;
  /** That node takes no more connections, but another one may. */
  hasOtherNode?: boolean;
  /** A node without a leader has said how the long poll ends if nothing happens. */
  hasTimeoutResponse?: boolean;
  /** The client is closed, the caller has gone, or every node has failed in a way that retries cannot fix. */
  isHopeless?: boolean;
  /** The request starts new work, and a node has recently shed a request of this client. */
  addsToOverload?: boolean;
}

/** What follows a failure: another attempt after the pause, the long poll's timeout response, or an error. */
export interface Decision {
  action: 'retry' | 'reply' | 'fail';
  pauseMs: number;
}

/** The timing of one request. All times are milliseconds on the caller's clock. */
export class RetryPlan {
  readonly #limits: RequestLimits;
  readonly #pollEndsAt: number;
  /** The end of `withinMs`, without the time of a long poll. */
  #withinUntil: number;
  #attemptMs: number;
  #beganAt: number;
  #failures = 0;
  #queueMs = FIRST_QUEUE_MS;
  #hasTimeoutResponse = false;

  constructor(now: number, limits: RequestLimits) {
    this.#limits = limits;
    this.#pollEndsAt = now + limits.longPollMs;
    this.#withinUntil = now + limits.withinMs;
    this.#attemptMs = Math.min(limits.firstAttemptMs, limits.longestAttemptMs);
    this.#beganAt = now;
  }

  /** If the whole cluster has no leader, a long poll must still end on time, as if it had stayed on its node. */
  get deadline(): number {
    const deadline = this.#withinUntil + this.#limits.longPollMs;
    return this.#hasTimeoutResponse ? Math.min(deadline, this.#pollEndsAt + MOVED_POLL_GRACE_MS) : deadline;
  }

  get #busyUntil(): number {
    return Math.min(this.#limits.busyUntil, this.#withinUntil - LAST_ATTEMPT_MS, this.deadline);
  }

  /** Notes that an attempt starts, and returns its limits. */
  beginAttempt(now: number): Limits {
    const { withinMs, longPollMs } = this.#limits;
    this.#beganAt = now;
    let leftMs = withinMs + longPollMs;
    let pollMs = longPollMs;
    if (this.#failures > 0) {
      leftMs = Math.ceil((this.deadline - now) / TIMEOUT_GRID_MS) * TIMEOUT_GRID_MS;
      pollMs = Math.max(Math.ceil(this.#pollEndsAt - now), 0);
    }
    const timeoutMs = Math.max(Math.min(this.#attemptMs + longPollMs, leftMs), SHORTEST_ATTEMPT_MS);
    const queueMs = Math.min(this.#queueMs, Math.round((timeoutMs - pollMs) * QUEUE_SHARE));
    return { timeoutMs, pollMs, queueMs: Math.max(queueMs, 1) };
  }

  /** Keeps time in which the event loop was blocked from counting against the request. */
  excuse(ms: number): void {
    this.#withinUntil += Math.max(ms, 0);
  }

  /** Returns what follows the attempt's failure. `chance` is a random number from 0 to 1, for the jitter. */
  decide(now: number, failure: Failure, chance: number): Decision {
    this.#failures++;
    if (failure.hasTimeoutResponse) this.#hasTimeoutResponse = true;
    // A timer can fire a millisecond early.
    if (this.deadline - now < 1 || this.#failures > this.#limits.retries) return this.#giveUp();
    if (failure.isHopeless) return { action: 'fail', pauseMs: 0 };
    if (failure.isShed) return this.#afterShedding(now, failure, chance);
    // Nodes that fail at once, such as removed ones, must not lengthen the wait for one that hangs.
    if (now - this.#beganAt < this.#attemptMs / 2) return { action: 'retry', pauseMs: 0 };
    const pauseMs = 2 * this.#attemptMs * (0.25 + 0.75 * chance);
    this.#lengthenAttempts();
    if (!failure.addsToOverload) return { action: 'retry', pauseMs: 0 };
    const spareMs = Math.max(this.#busyUntil - now, 0) / 4; // the rest is left for further attempts
    return { action: 'retry', pauseMs: Math.min(pauseMs, spareMs) };
  }

  #afterShedding(now: number, { hasOtherNode, retryAfterMs = SHED_PAUSE_MS }: Failure, chance: number): Decision {
    const pauseMs = hasOtherNode ? 0 : retryAfterMs * (1 + 0.25 * chance);
    if (!hasOtherNode && now + pauseMs > this.#busyUntil) return this.#giveUp();
    if (this.#queueMs !== RETRY_QUEUE_MS) {
      this.#queueMs = RETRY_QUEUE_MS;
      this.#lengthenAttempts(); // leaves time to serve it after the longer queueing
    }
    return { action: 'retry', pauseMs };
  }

  #lengthenAttempts(): void {
    this.#attemptMs = Math.min(2 * this.#attemptMs, this.#limits.longestAttemptMs);
  }

  #giveUp(): Decision {
    return { action: this.#hasTimeoutResponse ? 'reply' : 'fail', pauseMs: 0 };
  }
}
