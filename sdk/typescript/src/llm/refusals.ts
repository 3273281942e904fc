/**
 * Carries the SDK's errors through a provider's client.
 *
 * Those clients retry whatever `fetch` throws, and then report a connection error. A refusal is therefore a response,
 * with a status that no client retries. The client's error keeps the response's headers, which identify the refusal.
 */

import { causeChain, refusals } from '../codes.js';
import { BudgetExceededError, type RunstateError } from '../errors.js';

/** Returns a response whose body suits the clients of both OpenAI and Anthropic. */
export function refuse(error: RunstateError): Response {
  const { code, message } = error;
  const response = Response.json(
    { type: 'error', error: { type: 'runstate_error', code, message: `runstate: ${message}` } },
    { status: error instanceof BudgetExceededError ? 402 : 400, headers: { 'x-should-retry': 'false' } },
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
export function refusalOf(error: unknown): RunstateError | undefined {
  return causeChain(error)
    .map(({ headers }) => refusals.get(headers as object))
    .find((refusal) => refusal !== undefined);
}
