/**
 * Carries the SDK's errors through a provider's client.
 *
 * Those clients retry whatever `fetch` throws, and then report a connection error. A refusal is therefore a response,
 * with a status that no client retries. Some clients' errors keep the response's headers, which identify the SDK's error.
 * The others keep the body, from which it is rebuilt.
 */

import { causeChain, refusals } from '../codes.js';
import * as errors from '../errors.js';
import { at, objectAt, parse, textAt } from './formats/fields.js';
import type { Api } from './usage.js';

/**
 * Marks a call that a meter ended by throwing before it was sent, so that a meter around it charges nothing.
 *
 * The mark is on the error of `meter.call`, or on the `headers` option of `meter.fetch`. It is never on the reason of a
 * signal, which calls that were sent throw too.
 */
export const unsent = new WeakSet<object>();

/** Returns whether an error or a response shows that a meter did not send a call. */
export function wasNotSent(ending: unknown): boolean {
  return unsent.has(ending as object) || refusalOf(ending) !== undefined;
}

/** Returns a response whose message the clients of this API can read. */
export function refuse(error: errors.RunstateError, api: Api | undefined): Response {
  const { name, code, status, requestId, retryAfter, details, outcomeUnknown } = error;
  const [message, httpStatus] = [`runstate: ${error.message}`, error instanceof errors.BudgetExceededError ? 402 : 400];
  const codes = api === 'gemini' ? { code: httpStatus, status: code } : { code };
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

/**
 * Returns the SDK's error if a meter refused a call, and otherwise `undefined`.
 *
 * @param error What the provider's client threw, an error that has that as its `cause`, or a response of `meter.fetch`.
 *
 * @example
 * if (refusalOf(error) instanceof BudgetExceededError) await runstate.stop();
 */
export function refusalOf(error: unknown): errors.RunstateError | undefined {
  return causeChain(error)
    .flatMap((each) => [each, ...causeChain(at(each, 'lastError'))]) // the AI SDK's error after retries
    .map((each) => refusals.get(each.headers as object) ?? rebuild(each))
    .find((refusal) => refusal !== undefined);
}

/** The AWS SDK copies the body's fields to its error. The AI SDK keeps its text in `responseBody`, and Google's in `message`. */
function rebuild(error: object): errors.RunstateError | undefined {
  const text = textAt(error, 'responseBody') || textAt(error, 'message');
  const { name, message, ...fields } = objectAt('runstate' in error ? error : parse(text), 'runstate');
  if (typeof name !== 'string' || typeof message !== 'string') return undefined;
  const kind = at(errors, name);
  const isClass = typeof kind === 'function' && kind.prototype instanceof errors.RunstateError;
  return new (isClass ? (kind as typeof errors.RunstateError) : errors.RunstateError)(message, fields);
}
