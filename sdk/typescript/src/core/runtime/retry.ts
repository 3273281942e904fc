/** The retry loop for everything above the transport, which has already retried within the client's `timeout`. */

import type { RunstateError } from '../../errors.js';
import { now, sleep, uniform } from './clock.js';

export interface Retries<T> {
  /** Returns whether another attempt may succeed. */
  when(error: unknown): boolean;
  /** Returns the pause after a failure, counting from 0. `Infinity` gives up. */
  delayMs(failure: number, error: RunstateError): number;
  /** No attempt starts after this time. */
  until?: number | undefined;
  signal?: AbortSignal | undefined;
  onRetry?(error: RunstateError): void;
  /** Replaces the pause and the attempt that follows it. */
  resend?(ms: number): Promise<T>;
}

/** Returns the result of an idempotent request. Throws its last error, or the reason of the signal. */
export async function retry<T>(send: () => Promise<T>, retries: Retries<T>): Promise<T> {
  for (let [failure, next] = [0, send]; ; failure++) {
    try {
      return await next();
    } catch (error) {
      if (!retries.when(error)) throw error;
      retries.signal?.throwIfAborted();
      const ms = retries.delayMs(failure, error as RunstateError);
      if (now() + ms >= (retries.until ?? Infinity)) throw error;
      retries.onRetry?.(error as RunstateError);
      if (retries.resend) next = () => retries.resend!(ms);
      else await sleep(ms, retries.signal);
    }
  }
}

/** Returns exponential delays with jitter. A delay that the cluster asks for takes precedence. */
export function backoff(maxMs: number): Retries<unknown>['delayMs'] {
  return (failure, { retryAfterMs }) => (retryAfterMs || Math.min(250 * 2 ** failure, maxMs)) * uniform(1, 1.25);
}
