/** Helpers for `AbortSignal`. */

import { attach } from './call-state.js';

type Callback = (reason: unknown) => void;

// One listener per signal, because Node warns about more than ten, and thousands of calls may share a signal.
const callbacks = new WeakMap<AbortSignal, Set<Callback>>();

function dispatch(this: AbortSignal): void {
  callbacks.get(this)?.forEach((callback) => callback(this.reason));
}

/** Calls `callback` when the signal aborts, or now if it has. Returns a function that removes the callback. */
export function onAbort(signal: AbortSignal | undefined, callback: Callback): () => void {
  if (signal?.aborted) callback(signal.reason);
  if (signal === undefined || signal.aborted) return () => {};
  const known = callbacks.getOrInsertComputed(signal, () => new Set()).add(callback);
  if (known.size === 1) signal.addEventListener('abort', dispatch, { once: true });
  return () => {
    // Node never collects a signal from `AbortSignal.any` while it has a listener.
    if (known.delete(callback) && known.size === 0) signal.removeEventListener('abort', dispatch);
  };
}

/** An `AbortController` that also aborts with any of its sources. Unlike `AbortSignal.any`, it can be unlinked. */
export class LinkedController {
  readonly #controller = new AbortController();
  readonly #removals: (() => void)[];

  constructor(sources: readonly (AbortSignal | undefined)[] = []) {
    this.#removals = sources.map((source) => onAbort(source, (reason) => this.abort(reason)));
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  abort(reason?: unknown): void {
    attach(() => this.#controller.abort(reason));
  }

  unlink(): void {
    this.#removals.forEach((remove) => remove());
  }
}

/** Runs `task` with a controller that is linked to the sources until the task ends. */
export async function withController<T>(
  sources: readonly (AbortSignal | undefined)[],
  task: (controller: LinkedController) => Promise<T>,
): Promise<T> {
  const controller = new LinkedController(sources);
  try {
    return await task(controller);
  } finally {
    controller.unlink();
  }
}

/** Waits for a promise, or rejects as soon as the signal aborts. The work behind the promise continues. */
export function abortable<T>(promise: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  if (signal === undefined) return promise;
  return new Promise((resolve, reject) => {
    void promise.then(resolve, reject).finally(onAbort(signal, reject));
  });
}

/** Resolves when the signal aborts. */
export function whenAborted(signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => onAbort(signal, () => resolve()));
}
