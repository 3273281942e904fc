/** Wrapped functions and queue handlers call `context()` to get their run, attempt, key and abort signal. */

import { callStorage } from '../runtime/call-state.js';
import type { CallTracker } from './call-tracking.js';
import { type Refusal, Refusals, routineRefusals } from './refusals.js';

/** The identity of a run. For a child run, `name` is only a label. */
export interface RunInfo {
  readonly id: string;
  readonly name: string;
  /** The key of a child run that has one. */
  readonly key: string | undefined;
  /** The run's tags, including those that it inherits. */
  readonly tags: Readonly<Record<string, string>>;
}

/** The context of a wrapped function or a queue handler. */
export interface RunContext {
  readonly run: RunInfo;
  /** Aborts when the run ends, the work loses a lease, or the caller aborts. Pass it on to long operations. */
  readonly signal: AbortSignal;
  /** The attempt number, starting at 1. */
  readonly attempt: number;
  /** The deduplication key under `once` or in a queue handler, and the idempotency key in a step that either calls. */
  readonly key: string | undefined;
  /**
   * The ID of the job, in a queue handler and the functions that it calls. `queue.job(id)` gives its handle. A durable
   * job keeps it when it is retried.
   */
  readonly jobId: string | undefined;
  /** Throws `LeaseLostError` if the work has lost a lease. Unlike `signal`, this works in code that blocks. */
  readonly throwIfLost: () => void;
}

/** The context of one wrapper, its call, and the wrapper around it. */
interface Frame {
  context: RunContext;
  call: CallTracker;
  outer: Frame | undefined;
}

export const contexts = callStorage<Frame>();

/** Returns the context of the current wrapped function or queue handler, or `undefined` outside one. */
export function context(): RunContext | undefined {
  return contexts.getStore()?.context;
}

/** Notes a budget's refusal for the job, the routine and the `once` calls around the caller. */
export function noteRefusal(error: Refusal, { isCap }: { isCap: boolean }): void {
  for (let frame = contexts.getStore(); frame !== undefined; frame = frame.outer) {
    frame.call.refusals ??= new Refusals();
    frame.call.refusals.add(error, isCap);
  }
  routineRefusals.getStore()?.add(error, isCap);
}

/** Returns whether a caller has its own way to end a wait. Passing on the context's signal is not one. */
export function isOwnSignal(signal: AbortSignal | undefined): boolean {
  return signal !== undefined && signal !== context()?.signal;
}
