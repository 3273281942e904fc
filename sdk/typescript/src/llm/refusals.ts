/**
 * Carries the SDK's errors through a provider's client.
 *
 * Those clients retry whatever `fetch` throws, and then report a connection error. A refusal is therefore a response,
 * with a status that no client retries. Some clients' errors keep the response's headers, which identify the SDK's error.
 * The others keep the body, from which it is rebuilt.
 */

import { refusalOf, refusals } from '../codes.js';
import { failingJob } from '../durable/state/routines.js';
import * as errors from '../errors.js';
import type { Api } from './usage.js';

/**
 * Marks a call that a meter ended by throwing before it was sent, so that a meter around it charges nothing.
 *
 * The mark is on the error of `meter.call`, or on the `headers` option of `meter.fetch`. It is never on the reason of a
 * signal, which calls that were sent throw too.
 */
export const unsent = new WeakSet<object>();

/** A failure before any of the request was sent. Its `code` is safe to show. */
export class NotConnected extends Error {
  constructor(readonly code: string) {
    super(code);
  }
}

/** Returns the error of a call that no retry would send. See `failingJob`. */
export function finalRefusal(message: string): errors.ConfigError {
  const refusal = failingJob(message);
  refusals.set(refusal, refusal);
  return refusal;
}

/** Returns whether an error or a response shows that a meter did not send a call. */
export function wasNotSent(ending: unknown): boolean {
  return unsent.has(ending as object) || refusalOf(ending) !== undefined;
}

/** Returns a response whose message the clients of this API can read. */
export function refuse(error: errors.RunstateError, api: Api | undefined): Response {
  const { name, code, status, requestId, retryAfter, details, outcomeUnknown } = error;
  const message = `runstate: ${error.message}`;
  const httpStatus = error instanceof errors.BudgetExceededError ? 402 : 400;
  const codes = api === 'gemini' || api === 'interactions' ? { code: httpStatus, status: code } : { code };
  const body = {
    type: 'error',
    message,
    error: { type: 'runstate_error', ...codes, message },
    runstate: { name, message: error.message, code, status, requestId, retryAfter, details, outcomeUnknown },
  };
  const response = new Response(
    JSON.stringify(body, (_, value: unknown) => (typeof value === 'bigint' ? String(value) : value)),
    { status: httpStatus, headers: { 'content-type': 'application/json', 'x-should-retry': 'false' } },
  );
  refusals.set(response.headers, error);
  return response;
}
