/**
 * The async context of a call, such as its run and its leases, and how it is kept out of things that outlive the call.
 *
 * A timer, socket or thread inherits the context in which it was created. It would keep that run in memory, and run its
 * callbacks in it.
 *
 * Work that no caller awaits, such as polls and retries in the background, is *detached*. Its timers and sockets are
 * unreferenced, so it does not keep the process alive.
 */

import { AsyncLocalStorage } from 'node:async_hooks';

const storages: AsyncLocalStorage<unknown>[] = [];

const detached = new AsyncLocalStorage<boolean>();

/** Ends the check because of an action, such as `sends POST /claims`, and returns the error to throw in its place. */
export const refusals = callStorage<(action: string) => Error>();

/** Returns a new storage that `outsideCalls` clears. */
export function callStorage<T>(): AsyncLocalStorage<T> {
  const storage = new AsyncLocalStorage<T>();
  storages.push(storage);
  return storage;
}

/** Runs `task` without the SDK's context. The program's own storages, such as a tracer's, are unchanged. */
export function outsideCalls<T>(task: () => T): T {
  const set = storages.find((storage) => storage.getStore() !== undefined);
  return set === undefined ? task() : set.run(undefined, outsideCalls, task);
}

// --------------------------------------------------------------------- detached work

export function isDetached(): boolean {
  return detached.getStore() === true;
}

/** Runs `task`, and everything that it starts, as detached work, outside the call that starts it. */
export function detach<T>(task: () => T): T {
  return detached.run(true, outsideCalls, task);
}

/** Runs `task` as ordinary work. Detached work calls user code this way, since that may await requests of its own. */
export function attach<T>(task: () => T): T {
  return isDetached() ? detached.run(false, task) : task();
}

// --------------------------------------------------------------------- replay checks, which may only read

export function isChecking(): boolean {
  return refusals.getStore() !== undefined;
}

/** Throws in place of an action that a replay check must not take. */
export function refuseInCheck(action: string): void {
  const refuse = refusals.getStore();
  if (refuse !== undefined) throw refuse(action);
}
