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

/** Returns whether a caller that is waiting can retry: after rate limits, busy resources and node failures. */
export function isTransient(error: unknown): boolean {
  return (
    (error instanceof errors.RunstateError && error.retryable) ||
    error instanceof errors.InternalError ||
    isOutage(error)
  );
}

/** The errors behind a meter's refusals, by the `Headers` of their responses, which a provider client's error keeps. */
export const refusals = new WeakMap<object, errors.RunstateError>();

/** Returns an error and its causes. */
export function causeChain(error: unknown): { cause?: unknown; headers?: unknown }[] {
  const chain: { cause?: unknown }[] = [];
  for (
    let each = error;
    typeof each === 'object' && each !== null && !chain.includes(each);
    each = chain.at(-1)!.cause
  ) {
    chain.push(each);
  }
  return chain;
}

/** Returns whether work failed because the space is full, even if another error wraps the SDK's. */
export function isSpaceFull(error: unknown): boolean {
  try {
    return causeChain(error)
      .map((each) => refusals.get(each.headers as object) ?? each)
      .some((each) => errors.isRunstateError(each) && each.details.spaceFull === true);
  } catch {
    return false; // the getters of a thrown value can throw
  }
}

/** Returns whether a failed write may have been applied: its outcome is unknown, or the caller aborted it. */
export function mayHaveApplied(error: unknown, signal: AbortSignal | undefined): boolean {
  return (
    (signal?.aborted === true && error === signal.reason) || (errors.isRunstateError(error) && error.outcomeUnknown)
  );
}
