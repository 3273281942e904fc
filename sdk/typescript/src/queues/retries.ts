/** The retry policy of a queue: the delay between attempts, the time limit of each, and which errors are final. */

import { checkOptions, delayMs, type Duration, isTemporal, show, timeoutMs } from '../config/arguments.js';
import { uniform } from '../core/runtime/clock.js';
import { ConfigError } from '../errors.js';

/** Exponential backoff between the attempts of a job. */
export interface Backoff {
  /** The delay after the first failed attempt. Defaults to 1 second. */
  initial?: Duration | undefined;
  /** The multiplier for each further attempt. Defaults to 2. Use 1 for a constant delay. */
  factor?: number | undefined;
  /** The longest delay. Defaults to 5 minutes, or to `initial` if that is longer. */
  max?: Duration | undefined;
  /** Whether to shorten each delay by up to half at random, so that jobs do not retry together. Defaults to true. */
  jitter?: boolean | undefined;
}

export type ErrorClass = abstract new (...args: never[]) => Error;

export interface RetryOptions {
  /** The delay between attempts. A duration sets `initial`, and 0 retries immediately. */
  backoff?: Backoff | Duration | undefined;
  /** The time limit of one attempt. After it, `context().signal` aborts and the attempt fails. By default, none. */
  timeout?: Duration | undefined;
  /** The errors that fail a job without a retry, besides `NonRetryableError`: their classes, or a predicate. */
  nonRetryable?: readonly ErrorClass[] | ((error: unknown) => boolean) | undefined;
}

export class RetryPolicy {
  readonly timeoutMs: number;
  /** Returns whether `nonRetryable` matches an error. Throws what the user's predicate throws. */
  readonly lists: (error: unknown) => boolean;
  readonly #backoff: ((attempt: number) => number) | undefined;

  constructor({ backoff, timeout, nonRetryable = [] }: RetryOptions) {
    this.timeoutMs = timeoutMs(timeout);
    if (this.timeoutMs === 0) throw new ConfigError('timeout: must be more than 0; omit it for no time limit');
    if (backoff !== undefined) this.#backoff = parseBackoff(backoff);
    this.lists = parseNonRetryable(nonRetryable);
  }

  /** Returns the delay after a failed attempt, or `undefined` to use the queue's `retryDelaySeconds`. */
  delayMs(attempt: number, queueHasDelay: boolean): number | undefined {
    return (this.#backoff ?? (queueHasDelay ? undefined : parseBackoff({})))?.(attempt);
  }
}

/** Returns a function that gives the delay after a failed attempt, in milliseconds. */
export function parseBackoff(given: Backoff | Duration): (attempt: number) => number {
  const backoff = (typeof given === 'object' && !isTemporal(given) ? given : { initial: given }) as Backoff;
  const {
    initial = 1,
    factor = 2,
    max,
    jitter = true,
  } = checkOptions(backoff, ['initial', 'factor', 'max', 'jitter'], 'backoff');
  if (!Number.isFinite(factor) || factor < 1) {
    throw new ConfigError(`backoff.factor: must be a number of at least 1, not ${show(factor)}`);
  }
  if (typeof jitter !== 'boolean') throw new ConfigError(`backoff.jitter: must be true or false, not ${show(jitter)}`);
  const firstMs = delayMs(initial, 'backoff');
  const maxMs = max === undefined ? Math.max(firstMs, 300_000) : delayMs(max, 'backoff.max');
  if (maxMs < firstMs) {
    throw new ConfigError(`backoff.max: ${show(max)} is shorter than the initial delay ${show(initial)}; raise it`);
  }
  return (attempt) => firstMs && Math.min(firstMs * factor ** (attempt - 1), maxMs) * (jitter ? uniform(0.5, 1) : 1);
}

export function isErrorClass(value: unknown): boolean {
  return typeof value === 'function' && (value === Error || value.prototype instanceof Error);
}

function parseNonRetryable(given: NonNullable<RetryOptions['nonRetryable']>): (error: unknown) => boolean {
  if (typeof given === 'function' && !isErrorClass(given)) {
    return (error) => {
      const verdict: unknown = given(error);
      if (verdict instanceof Promise) throw new ConfigError('nonRetryable: must return a boolean, not a promise');
      return Boolean(verdict);
    };
  }
  if (Array.isArray(given) && given.every(isErrorClass)) return (error) => given.some((kind) => error instanceof kind);
  throw new ConfigError(
    `nonRetryable: must be an array of error classes, such as [TypeError], or a predicate, not ${show(given)}`,
  );
}
