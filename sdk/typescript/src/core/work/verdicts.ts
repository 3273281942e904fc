/**
 * Decides what an error costs a job and a `once` key. sdk/fixtures/failures.json is the specification.
 *
 * An error keeps its meaning as the cause of another, and as a member of a group.
 */

import { causeChain, isTransient, refusalOf } from '../../codes.js';
import { delayMs, type Duration } from '../../config/arguments.js';
import * as errors from '../../errors.js';
import type { Wire } from '../transport/routes.js';

/** How providers say that a request exceeds the context window, the size of a body, or a whole limit on tokens. */
const OVERSIZED = [
  /context_length_exceeded|request_too_large|maximum context (length|limit)|exceeds? (the )?context (window|limit)/i,
  /(prompt|input) is too long|exceeds the (available context size|maximum number of tokens allowed)/i,
  /longer than the model's context length|request too large for/i,
];

/** Between a send and what its key or its queue has stored. */
const DIFFERENCES: unknown[] = ['input_differs', 'options_differ'];

const finalErrors = new WeakSet<object>();

interface Circumstances {
  /** A wrapper threw before the user's function was called. */
  unstarted?: boolean;
  /** The function's result cannot be stored, so another attempt would only repeat the work. */
  unstorable?: boolean;
  /** The `once` key is in another run than the request that calls it. */
  shared?: boolean;
  /** The job has had an earlier attempt. */
  retried?: boolean;
  /** The error has left the handler of a durable job. */
  durable?: boolean;
  /** Matches the errors that a queue lists as `nonRetryable`. */
  listed?: (error: unknown) => boolean;
}

export interface Verdict {
  /** `postpone` and `return` use no attempt. */
  job: 'retry' | 'fail' | 'postpone' | 'return';
  /** `release` uses no attempt and stores no error. */
  once: 'retry' | 'fail' | 'release';
  /** The error to report. It has decided the verdict, and may be inside a wrapper or a group. */
  blamed: unknown;
  /** The refusal of a budget or a full space, which the error may only wrap. */
  refusal: errors.RunstateError | undefined;
  /** What a budget's refusal was about. */
  cause: Wire<'FailureCauseView'> | undefined;
}

export function classify(error: unknown, circumstances: Circumstances = {}): Verdict {
  const { unstarted, unstorable, shared, retried, durable, listed } = circumstances;
  const refusal = findRefusal(error);
  const cause = refusal && causeOf(refusal);
  const causes = causesOf(error);
  const delays = causes.filter((each) => each instanceof RetryLater).sort((a, b) => a.delayMs - b.delayMs);
  const postponed = new Set(delays.flatMap(causesOf));
  const failures = causes.filter((each) => !postponed.has(each));
  // A mark comes last, because a step marks its wrapper.
  const final = failures.find((each) => isFinal(each, listed)) ?? failures.find(isMarkedFinal);
  // A failure takes precedence over a delay in another branch, or it would stay unreported.
  if (delays.length > 0 && final === undefined && failures.every((each) => causesOf(each).length > 1)) {
    return { job: 'postpone', once: 'release', blamed: delays[0], refusal, cause };
  }
  const member = failures.find((each) => !(each instanceof AggregateError)) ?? error;
  // These already quote their cause, and say what it has cost.
  const isSummary = unstorable || member instanceof errors.OnceFailedError;
  const blamed = refusal ?? (isSummary || final instanceof AggregateError ? member : (final ?? member));
  const verdict = (job: Verdict['job'], once: Verdict['once']): Verdict => ({ job, once, blamed, refusal, cause });
  if (unstorable) return verdict('fail', 'fail');
  // Retries would keep the job's callers, and their worker slots, from serving other customers.
  if (cause?.exhausted) return verdict('fail', 'release');
  if (refusal !== undefined && cause === undefined) return verdict('return', 'release');
  // One customer's trouble must neither pause a worker nor fail a key for the others.
  const ownTrouble =
    cause?.key !== undefined || (shared && failures.some((each) => each instanceof errors.StoppedError));
  const stopsBatch = refusal?.details.stopsBatch === true; // a returned job would hide the cap from it
  const isRefused = isShortage(error) || isMisconfiguration(error);
  if (unstarted && isRefused && !ownTrouble && !stopsBatch) return verdict('return', 'release');
  const isFutile =
    // Each further attempt would meet the same failure, for minutes at every level of a tree.
    (durable && followsFailedJob(error)) ||
    // One retry can help, because it asks again for the reply that may have filled the context.
    (retried && isOversizedRequest(error));
  const job = final !== undefined || isFutile ? 'fail' : 'retry';
  if (unstarted || ownTrouble) return verdict(job, 'release');
  return verdict(job, failures.some((each) => each instanceof errors.NonRetryableError) ? 'fail' : 'retry');
}

/** Returns whether an error would keep every job of a queue from starting, until someone changes a setting. */
export function isMisconfiguration(error: unknown): boolean {
  if (error instanceof errors.ConflictError) return 'differs' in error.details;
  if (error instanceof errors.NotFoundError) return !('storedObject' in error.details); // only one job needs that
  return error instanceof errors.AuthError;
}

function isShortage(error: unknown): boolean {
  if (error instanceof errors.TimeoutError) return !('suspectedCycle' in error.details); // a deadlock would recur
  return error instanceof errors.BudgetExceededError || error instanceof errors.RateLimitError || isTransient(error);
}

/** Makes an error fail its job without a retry, even if a provider's client wraps it. Returns the error. */
export function markFinal<T extends Error>(error: T): T {
  finalErrors.add(error);
  return error;
}

function isFinal(error: unknown, listed: Circumstances['listed']): boolean {
  if (error instanceof errors.ConflictError && DIFFERENCES.includes(error.details.reason)) return true;
  return error instanceof errors.NonRetryableError || error instanceof errors.DeadlockError || listed?.(error) === true;
}

function isMarkedFinal(error: unknown): boolean {
  try {
    return finalErrors.has(error as object) || finalErrors.has(refusalOf(error) as object);
  } catch {
    return false; // the getters of a thrown value can throw
  }
}

/** Clients and frameworks have their own classes of errors, but all quote the provider. */
function isOversizedRequest(error: unknown): boolean {
  try {
    const texts = unwrap(error).flatMap((each: { code?: unknown; message?: unknown }) => [each.code, each.message]);
    return texts.some((text) => typeof text === 'string' && OVERSIZED.some((pattern) => pattern.test(text)));
  } catch {
    return false; // the getters of a thrown value can throw
  }
}

/** Returns whether an error is, or wraps, the failure of another job. */
export function followsFailedJob(error: unknown): boolean {
  return failedJobIds(error).length > 0;
}

/** Returns the IDs of the jobs whose failures an error is or wraps. The failure of a gather has `undefined`. */
export function failedJobIds(error: unknown): (string | undefined)[] {
  try {
    const failures = unwrap(error).filter((each) => errors.isRunstateError(each) && each.code === 'TASK_FAILED');
    return failures.map((each) => (each as { jobId?: string }).jobId);
  } catch {
    return []; // the getters of a thrown value can throw
  }
}

/** Returns a thrown value and all that it wraps. */
export function causesOf(error: unknown): unknown[] {
  try {
    return [...new Set([error, ...unwrap(error)])];
  } catch {
    return [error]; // the getters of a thrown value can throw
  }
}

/** Returns an error, its causes and the members of its groups. */
function unwrap(error: unknown): object[] {
  const all = new Set(causeChain(error));
  for (const each of all) {
    if (each instanceof AggregateError) each.errors.flatMap(causeChain).forEach((member) => all.add(member));
    if (each instanceof SuppressedError) causeChain(each.suppressed).forEach((member) => all.add(member));
  }
  return [...all];
}

/** Of several refusals, returns the one that decides: a spent key, a full space, another key, or any budget. */
function findRefusal(error: unknown): errors.RunstateError | undefined {
  try {
    const found = unwrap(error).map((each) => (errors.isRunstateError(each) ? each : refusalOf(each)));
    return (
      found.find((each) => causeOf(each)?.exhausted) ??
      found.find((each) => each?.details.spaceFull === true) ??
      found.find((each) => causeOf(each)?.key) ??
      found.find(causeOf)
    );
  } catch {
    return undefined; // the getters of a thrown value can throw
  }
}

function causeOf(error: errors.RunstateError | undefined): Verdict['cause'] {
  if (error === undefined) return undefined;
  const { code, details } = error;
  if (code === 'TASK_FAILED') return 'code' in details ? (details as Verdict['cause']) : undefined;
  const lacksTag = code === 'VALIDATION_FAILED' && 'tag' in details;
  const timedOut = error instanceof errors.TimeoutError && details.kind === 'budget';
  if (!(error instanceof errors.BudgetExceededError || lacksTag || timedOut)) return undefined;
  const [budget, key] = [details.name, details.key] as (string | undefined)[];
  return { code, budget, key, exhausted: lacksTag || details.exhausted === true };
}

/**
 * Throw this in a handler to pause its job for a while, without using an attempt.
 *
 * The handler runs again from its start after the delay, or after `job.wake()`.
 */
export class RetryLater extends Error {
  override readonly name: string = 'RetryLater';
  readonly delayMs: number;

  /** @param delay How long to wait, up to 365 days. */
  constructor(delay: Duration) {
    const ms = Math.ceil(delayMs(delay, 'RetryLater'));
    super(`retry in ${ms / 1000} s; only a queue handler can pause its job this way`);
    this.delayMs = ms;
  }
}
