// Lengthens the client's fixed timers, so that a paused process causes no resend, timeout or poll that a test would see.

import { AsyncLocalStorage } from 'node:async_hooks';
import { timings } from '../../dist/core/runtime/clock.js';

/** How long a test waits for something that must happen. It only guards against a hang. */
export const HANG_MS = 120_000;
export const HANG_SECONDS = HANG_MS / 1000;
/** Replaces `HANG_MS` where the expiry of a default lease or long poll would end the wait too, and so hide a fault. */
export const BEFORE_EXPIRY_MS = 20_000;

/** The values that programs get. */
export const DEFAULTS = { ...timings };
/** For a test that waits until the client renews a lease, or notices that it is lost or its job cancelled. */
export const FREQUENT_CHECKS = { renewalMs: 500, cancellationPollMs: 500 };

// `graceMs` keeps its default, because many tests end during an outage, and closing their clients takes that long.
const QUIET = {
  connectMs: HANG_MS,
  firstAttemptMs: HANG_MS,
  silenceCheckMs: HANG_MS,
  overtimeMs: HANG_MS,
  orphanReplayMs: HANG_MS,
  chargeWaitMs: HANG_MS,
  runPollMs: HANG_MS,
  storedLimitsMs: HANG_MS,
  cancellationPollMs: HANG_MS,
  slowRenewalMs: HANG_MS,
  // A round at the payload store has one try, and the next follows at once.
  storeRoundMs: HANG_MS,
  storeRetryMs: Infinity,
  storePauseMs: 5,
};

const changes = new AsyncLocalStorage();
for (const name of Object.keys(timings)) {
  Object.defineProperty(timings, name, { get: () => changes.getStore()?.[name] ?? QUIET[name] ?? DEFAULTS[name] });
}

/** Changes timers for one test and its programs, but not for concurrent tests. Call it before the first `await`. */
export function useTimings(values) {
  changes.enterWith(values);
}

/** Returns the flag that gives a Node process the timers of the current test. */
export function timingsFlag() {
  const url = new URL('../../dist/core/runtime/clock.js', import.meta.url);
  const assignments = Object.entries(timings).map(([name, ms]) => `timings.${name} = ${ms};`);
  const source = `import { timings } from "${url}"; ${assignments.join(' ')}`;
  return `--import=data:text/javascript,${encodeURIComponent(source)}`;
}
