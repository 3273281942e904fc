/** Maps the server's error codes to error classes, and classifies errors. */

import * as errors from './errors.js';

const CLASSES: Readonly<Record<string, new (message: string, fields: errors.ErrorFields) => errors.RunstateError>> = {
  VALIDATION_FAILED: errors.ValidationError,
  UNAUTHENTICATED: errors.AuthError,
  FORBIDDEN: errors.AuthError,
  ENTITLEMENT_EXCEEDED: errors.AuthError,
  SPACE_SUSPENDED: errors.AuthError,
  NOT_FOUND: errors.NotFoundError,
  METHOD_NOT_ALLOWED: errors.UnsupportedError,
  CONFLICT: errors.ConflictError,
  CLAIM_HELD: errors.ConflictError,
  IDEMPOTENCY_CONFLICT: errors.ConflictError,
  DEADLOCK: errors.DeadlockError,
  SCOPE_CANCELLED: errors.ScopeCancelledError,
  DEADLINE_EXCEEDED: errors.DeadlineExceededError,
  STALE_CLAIM: errors.LeaseLostError,
  CAPACITY_UNAVAILABLE: errors.ConflictError,
  BACKLOG_FULL: errors.ConflictError,
  BARRIER_RELEASED: errors.ConflictError,
  BARRIER_CANCELLED: errors.BarrierCancelledError,
  INSUFFICIENT_BUDGET: errors.BudgetExceededError,
  LEASE_RENEWALS_EXHAUSTED: errors.LeaseLostError,
  CURSOR_EXPIRED: errors.CursorExpiredError,
  UNSUPPORTED_MEDIA_TYPE: errors.ValidationError,
  RATE_LIMITED: errors.RateLimitError,
  SERVICE_RATE_LIMITED: errors.RateLimitError,
  ALLOWANCE_EXHAUSTED: errors.RateLimitError,
  ALLOWANCE_COOLDOWN: errors.RateLimitError,
  CONCURRENCY_LIMITED: errors.RateLimitError,
  OPERATIONS_EXHAUSTED: errors.OperationsExhaustedError,
  RESOURCE_EXHAUSTED: errors.ResourceExhaustedError,
  INTERNAL: errors.InternalError,
  UNAVAILABLE: errors.UnavailableError,
};

/** Builds the error for an error response. An unknown code gives a plain `RunstateError`. */
export function mapError(message: string, fields: errors.ErrorFields & { code: string }): errors.RunstateError {
  const kind = Object.hasOwn(CLASSES, fields.code) ? CLASSES[fields.code] : undefined;
  if (kind === errors.ValidationError && /exceeds \d+ bytes/.test(message)) {
    return new errors.ResultTooLargeError(message, fields);
  }
  return new (kind ?? errors.RunstateError)(message, fields);
}

/** Returns whether `error` is an SDK error with one of the codes. */
export function hasCode(error: unknown, ...codes: string[]): boolean {
  return error instanceof errors.RunstateError && codes.includes(error.code);
}

/** Returns whether no node served the request. The error of a closed client has status 0, and is not an outage. */
export function isOutage(error: unknown): boolean {
  return error instanceof errors.UnavailableError && error.status > 0;
}

/** Returns whether the cluster was away or overloaded, as opposed to having judged the request. */
export function isUnserved(error: unknown): boolean {
  return isOutage(error) || hasCode(error, 'SERVICE_RATE_LIMITED');
}

/** Returns whether a caller that is waiting can retry: after rate limits, busy resources and node failures. */
export function isTransient(error: unknown): boolean {
  return (
    (error instanceof errors.RunstateError && error.retryable) ||
    error instanceof errors.InternalError ||
    isOutage(error)
  );
}

/**
 * The errors behind a meter's refusals, by the `Headers` of their responses, which a provider client's error keeps. A
 * refusal that is thrown is its own key.
 */
export const refusals = new WeakMap<object, errors.RunstateError>();

type Thrown = Record<string, unknown>;

/** Returns an error and its causes. */
export function causeChain(error: unknown): Thrown[] {
  const chain: Thrown[] = [];
  for (
    let each = error;
    typeof each === 'object' && each !== null && !chain.includes(each as Thrown);
    each = chain.at(-1)!.cause
  ) {
    chain.push(each as Thrown);
  }
  return chain;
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
    .flatMap((each) => [each, ...causeChain(each.lastError)]) // the AI SDK's error after retries
    .map((each) => refusals.get(each) ?? refusals.get(each.headers as object) ?? rebuildRefusal(each))
    .find((refusal) => refusal !== undefined);
}

/** The AWS SDK copies the body's fields to its error. The AI SDK keeps its text in `responseBody`, and Google's in `message`. */
function rebuildRefusal(error: Thrown): errors.RunstateError | undefined {
  let body = error as Thrown | null;
  try {
    if (!('runstate' in error)) body = JSON.parse((error.responseBody || error.message) as string) as Thrown | null;
  } catch {
    return undefined;
  }
  const { name, message, ...fields } = (body?.runstate ?? {}) as Thrown;
  if (typeof name !== 'string' || typeof message !== 'string') return undefined;
  const kind = (errors as Thrown)[name];
  const isClass = typeof kind === 'function' && kind.prototype instanceof errors.RunstateError;
  return new (isClass ? (kind as typeof errors.RunstateError) : errors.RunstateError)(message, fields);
}

/** Returns whether a failed write may have been applied: its outcome is unknown, or the caller aborted it. */
export function mayHaveApplied(error: unknown, signal: AbortSignal | undefined): boolean {
  return (
    (signal?.aborted === true && error === signal.reason) || (errors.isRunstateError(error) && error.outcomeUnknown)
  );
}
