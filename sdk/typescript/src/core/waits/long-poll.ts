/** Waits for a state change with long polls. An outage does not end the wait, because the work continues elsewhere. */

import { isOutage, isTransient } from '../../codes.js';
import { type Abortable, checkMs, checkOptions } from '../../config/arguments.js';
import { clamp, now, sleep, timings, uniform } from '../runtime/clock.js';
import { backoff, retry } from '../runtime/retry.js';
import type { Space } from '../session/space.js';
import type { SendOptions } from '../transport/transport.js';
import { duringAttempt } from '../work/job-context.js';

export const HOLD_MS_MAX = 30_000; // the server's limit on a long poll
export const HOLD_MS = 25_000;
const EARLY_MS = 500;

/** When a wait ends: at the time `until` by `now()`, or when the signal aborts. */
export interface Wait {
  until?: number;
  /** Replaces the time at which a poll that is shed gives up. */
  busyUntil?: number;
  signal?: AbortSignal | undefined;
  /** Whether a durable job can pause for it. */
  isForJob?: boolean;
}

/** Sends one long poll, with these options. */
export type Poll<T> = (waitMs: number, options: SendOptions) => Promise<T>;

/** Returns the result of an idempotent request, retrying transient errors with exponential backoff. */
export function retryTransient<T>(space: Space, send: () => Promise<T>, { until, signal }: Wait): Promise<T> {
  let warned = false;
  const onRetry = (error: Error): void => {
    if (isOutage(error) && !warned)
      space.session.warn(`a request failed while waiting, and is retried: ${error.message}`);
    warned ||= isOutage(error);
  };
  return retry(send, { when: isTransient, delayMs: backoff(10_000), until, signal, onRetry });
}

/** Pauses briefly if a long poll returned well before `heldUntil`, as it does from a node that is shutting down. */
export async function pauseIfEarly(heldUntil: number, signal: AbortSignal | undefined): Promise<void> {
  if (heldUntil - now() > EARLY_MS) await sleep(uniform(50, 200), signal);
}

/** Repeats `poll` while `waits` is true of its result and time remains. Returns the last result. */
export function pollWhile<T>(space: Space, poll: Poll<T>, waits: (found: T) => boolean, wait: Wait): Promise<T> {
  const { until = Infinity } = wait;
  const repeat = async (signal: AbortSignal | undefined): Promise<T> => {
    for (;;) {
      const holdMs = (): number => Math.ceil(clamp(until - now(), 0, HOLD_MS_MAX));
      const heldUntil = now() + holdMs();
      const send = (waitMs: number): Promise<T> => {
        // The transport would resend the same `waitMs`, so a longer overload is left to `retryTransient`.
        const { busyUntil = until === Infinity ? Infinity : now() + timings.overtimeMs } = wait;
        return poll(waitMs, { holdMs: waitMs, busyUntil, signal });
      };
      const found = await retryTransient(space, () => send(holdMs()), { until, signal });
      if (!waits(found) || now() >= until) return found;
      await pauseIfEarly(heldUntil, signal);
    }
  };
  return until > now() ? duringAttempt(wait.signal, repeat, wait.isForJob) : repeat(wait.signal);
}

export interface WaitOptions extends Abortable {
  /** The maximum wait. Defaults to 30,000, and to 60,000 for a barrier. */
  timeoutMs?: number | undefined;
}

/** Validates the options of a wait, and starts its timeout. */
export function startWait(
  options: WaitOptions,
  what: string,
  defaultMs = 30_000,
): { timeoutMs: number; until: number; signal: AbortSignal | undefined } {
  const { timeoutMs = defaultMs, signal } = checkOptions(options, ['timeoutMs', 'signal'], what);
  return { timeoutMs, until: now() + checkMs(timeoutMs, 'timeoutMs'), signal };
}
