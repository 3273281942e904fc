/** Wrapped functions and queue handlers call `context()` to get their run, attempt, key and abort signal. */

import { AsyncLocalStorage } from 'node:async_hooks';

/** The identity of a run. For a child run, `name` is only a label. */
export interface RunInfo {
  readonly id: string;
  readonly name: string;
}

/** The context of a wrapped function or a queue handler. */
export interface RunContext {
  readonly run: RunInfo;
  /** Aborts when the run ends, the work loses a lease, or the caller aborts. Pass it on to long operations. */
  readonly signal: AbortSignal;
  /** The attempt number, starting at 1. */
  readonly attempt: number;
  /** The deduplication key, under `once` or in a queue handler. */
  readonly key: string | undefined;
  /** Throws `LeaseLostError` if the work has lost a lease. Unlike `signal`, this works in code that blocks. */
  readonly throwIfLost: () => void;
}

export const contexts = new AsyncLocalStorage<RunContext>();

/** Returns the context of the current wrapped function or queue handler, or `undefined` outside one. */
export function context(): RunContext | undefined {
  return contexts.getStore();
}

/** Returns whether a caller has its own way to end a wait. Passing on the context's signal is not one. */
export function isOwnSignal(signal: AbortSignal | undefined): boolean {
  return signal !== undefined && signal !== context()?.signal;
}
