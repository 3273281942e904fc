/**
 * The error classes. Every error that the SDK throws, except an abort signal's reason, extends `RunstateError`.
 *
 * `TaskFailedError` refers to its job, so it is defined beside `Job`.
 */

// OPERATIONS_EXHAUSTED is omitted because it clears only at the start of the next month.
const RETRYABLE_CODES = new Set([
  'CLAIM_HELD',
  'CAPACITY_UNAVAILABLE',
  'BACKLOG_FULL',
  'RATE_LIMITED',
  'SERVICE_RATE_LIMITED',
  'ALLOWANCE_EXHAUSTED',
  'ALLOWANCE_COOLDOWN',
  'CONCURRENCY_LIMITED',
  'RESOURCE_EXHAUSTED',
]);

/** The optional fields of a `RunstateError`. */
export interface ErrorFields {
  code?: string;
  status?: number;
  requestId?: string;
  retryAfter?: number;
  details?: Readonly<Record<string, unknown>>;
  outcomeUnknown?: boolean;
  cause?: unknown;
}

/** The base class of all SDK errors. */
export class RunstateError extends Error {
  // Each class states its name, because minifiers rename classes.
  protected static readonly defaults = { name: 'RunstateError', code: 'ERROR' };

  /** A stable identifier: a server error code, or a client code such as `CONFIG_ERROR`. */
  readonly code: string;
  /** The HTTP status. It is 0 for most errors that the client detects itself. */
  readonly status: number;
  /** The ID of the request in the node's log. */
  readonly requestId: string | undefined;
  /** The seconds to wait before retrying, if the server said. */
  readonly retryAfter: number | undefined;
  /** Machine-readable facts from the server, such as the holder of a claim. */
  readonly details: Readonly<Record<string, unknown>>;
  /** Whether the request may have been applied despite the error. If so, check the state before you retry. */
  readonly outcomeUnknown: boolean;

  constructor(message: string, fields: ErrorFields = {}) {
    super(message, fields.cause === undefined ? undefined : { cause: fields.cause });
    Object.defineProperty(this, 'name', { value: new.target.defaults.name, writable: true, configurable: true });
    Error.captureStackTrace(this, new.target); // again, so that its first line has the name
    this.code = fields.code ?? new.target.defaults.code;
    this.status = fields.status ?? 0;
    this.requestId = fields.requestId;
    this.retryAfter = fields.retryAfter;
    this.details = fields.details ?? {};
    this.outcomeUnknown = fields.outcomeUnknown ?? false;
  }

  /** Whether the same call may succeed later without any change. */
  get retryable(): boolean {
    return RETRYABLE_CODES.has(this.code);
  }

  /** `retryAfter` in milliseconds. */
  get retryAfterMs(): number | undefined {
    return this.retryAfter === undefined ? undefined : Math.round(this.retryAfter * 1000);
  }
}

/** A setting or argument is missing or invalid. */
export class ConfigError extends RunstateError {
  protected static override readonly defaults = { name: 'ConfigError', code: 'CONFIG_ERROR' };
  declare name: 'ConfigError';
}

/** A value in the request is invalid. The message names the field and its valid range. */
export class ValidationError extends RunstateError {
  protected static override readonly defaults = { name: 'ValidationError', code: 'VALIDATION_FAILED' };
  declare name: 'ValidationError' | 'ResultTooLargeError';
}

/** A value exceeds 64 KiB. Configure a `payloadStore`, or store it elsewhere and pass a reference. */
export class ResultTooLargeError extends ValidationError {
  protected static override readonly defaults = { name: 'ResultTooLargeError', code: 'VALIDATION_FAILED' };
  declare name: 'ResultTooLargeError';
}

/** The API key is invalid, or the request is not permitted. */
export class AuthError extends RunstateError {
  protected static override readonly defaults = { name: 'AuthError', code: 'UNAUTHENTICATED' };
  declare name: 'AuthError';
}

/** The object does not exist. Check its name and space, or create it first. */
export class NotFoundError extends RunstateError {
  protected static override readonly defaults = { name: 'NotFoundError', code: 'NOT_FOUND' };
  declare name: 'NotFoundError';
}

/** The request conflicts with the object's settings or state. `code` and `details` give the cause. */
export class ConflictError extends RunstateError {
  protected static override readonly defaults = { name: 'ConflictError', code: 'CONFLICT' };
  declare name: 'ConflictError' | 'BudgetExceededError' | 'DeadlockError';
}

/** The budget does not cover the amount. Request less, wait for reservations to settle, or raise the limit. */
export class BudgetExceededError extends ConflictError {
  protected static override readonly defaults = { name: 'BudgetExceededError', code: 'INSUFFICIENT_BUDGET' };
  declare name: 'BudgetExceededError';

  /** The name of the budget. */
  readonly budget = this.details.name as string | undefined;
  /** The key that lacks the money, if the budget is split. */
  readonly key = this.details.key as string | undefined;
}

/** The work waits for itself, directly or through other work. The message names the cycle. */
export class DeadlockError extends ConflictError {
  protected static override readonly defaults = { name: 'DeadlockError', code: 'DEADLOCK' };
  declare name: 'DeadlockError';
}

/** The run has ended. Release any leases and start no new work. */
export class StoppedError extends RunstateError {
  protected static override readonly defaults = { name: 'StoppedError', code: 'STOPPED' };
  declare name: 'StoppedError' | 'ScopeCancelledError' | 'DeadlineExceededError' | 'BarrierCancelledError';
}

/** The run or one of its ancestors was cancelled or completed. */
export class ScopeCancelledError extends StoppedError {
  protected static override readonly defaults = { name: 'ScopeCancelledError', code: 'SCOPE_CANCELLED' };
  declare name: 'ScopeCancelledError';
}

/** The deadline of the run or one of its ancestors has passed. */
export class DeadlineExceededError extends StoppedError {
  protected static override readonly defaults = { name: 'DeadlineExceededError', code: 'DEADLINE_EXCEEDED' };
  declare name: 'DeadlineExceededError';
}

/** The barrier's run ended before all participants arrived. */
export class BarrierCancelledError extends StoppedError {
  protected static override readonly defaults = { name: 'BarrierCancelledError', code: 'BARRIER_CANCELLED' };
  declare name: 'BarrierCancelledError';
}

/** The lease was lost. Discard the result, because another worker may have the work. */
export class LeaseLostError extends RunstateError {
  protected static override readonly defaults = { name: 'LeaseLostError', code: 'STALE_CLAIM' };
  declare name: 'LeaseLostError';
}

/** The wait timed out. Nothing was acquired, so it is safe to retry. */
export class TimeoutError extends RunstateError {
  protected static override readonly defaults = { name: 'TimeoutError', code: 'TIMEOUT' };
  declare name: 'TimeoutError';
}

/** A rate limit or quota was reached. Retry after `retryAfter` seconds, or use a method that waits. */
export class RateLimitError extends RunstateError {
  protected static override readonly defaults = { name: 'RateLimitError', code: 'RATE_LIMITED' };
  declare name: 'RateLimitError' | 'OperationsExhaustedError';
}

/** The plan's operations for this month are exhausted. */
export class OperationsExhaustedError extends RateLimitError {
  protected static override readonly defaults = { name: 'OperationsExhaustedError', code: 'OPERATIONS_EXHAUSTED' };
  declare name: 'OperationsExhaustedError';
}

/** The cluster has no capacity for new work. Reads, renewals and releases still succeed. */
export class ResourceExhaustedError extends RunstateError {
  protected static override readonly defaults = { name: 'ResourceExhaustedError', code: 'RESOURCE_EXHAUSTED' };
  declare name: 'ResourceExhaustedError';
}

/** The events after this cursor are no longer retained. Read the current state and restart without a cursor. */
export class CursorExpiredError extends RunstateError {
  protected static override readonly defaults = { name: 'CursorExpiredError', code: 'CURSOR_EXPIRED' };
  declare name: 'CursorExpiredError';
}

/** Throw this error or a subclass in a queue handler or a `once` function to fail the work without a retry. */
export class NonRetryableError extends RunstateError {
  protected static override readonly defaults = { name: 'NonRetryableError', code: 'NON_RETRYABLE' };
  // Subclasses may set any `name`, so this member tells the compiler that not every `RunstateError` is one of these.
  declare private readonly nonRetryable: true;
}

/** A durable job no longer repeats its history. The message names the record, what came instead, and the remedies. */
export class DivergedError extends NonRetryableError {
  protected static override readonly defaults = { name: 'DivergedError', code: 'DIVERGED' };
  declare name: 'DivergedError';
}

/** A `once` function used all its attempts. The message is its last error. Its `forget` method lets it run again. */
export class OnceFailedError extends RunstateError {
  protected static override readonly defaults = { name: 'OnceFailedError', code: 'ONCE_FAILED' };
  declare name: 'OnceFailedError';

  /** The number of failed attempts. */
  readonly attempts: number;

  constructor(message: string, attempts: number, fields?: ErrorFields) {
    super(message, fields);
    this.attempts = attempts;
  }
}

/** No node served the request in time, despite retries and failover. See `outcomeUnknown`. */
export class UnavailableError extends RunstateError {
  protected static override readonly defaults = { name: 'UnavailableError', code: 'UNAVAILABLE' };
  declare name: 'UnavailableError';
}

/** The server does not support this request. */
export class UnsupportedError extends RunstateError {
  protected static override readonly defaults = { name: 'UnsupportedError', code: 'METHOD_NOT_ALLOWED' };
  declare name: 'UnsupportedError';
}

/** The server had an internal error, and nothing was changed. Report the `requestId` to the operator. */
export class InternalError extends RunstateError {
  protected static override readonly defaults = { name: 'InternalError', code: 'INTERNAL' };
  declare name: 'InternalError';
}

export { AuthError as AuthenticationError, TimeoutError as WaitTimeoutError };

/** Returns whether `error` is a `RunstateError`. */
export function isRunstateError(error: unknown): error is RunstateError {
  return error instanceof RunstateError;
}
