/**
 * Keeps the async context of a call, such as its run and its leases, out of the things that outlive the call.
 *
 * A timer, socket or thread inherits the context in which it was created. It would keep that run in memory, and run its
 * callbacks in it.
 */

import { AsyncLocalStorage } from 'node:async_hooks';

const storages: AsyncLocalStorage<unknown>[] = [];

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
