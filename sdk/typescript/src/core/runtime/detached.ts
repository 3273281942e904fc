/**
 * Marks work that no caller awaits, such as polls and retries in the background.
 *
 * The timers and sockets of detached work are unreferenced, so it does not keep the process alive.
 */

import { AsyncLocalStorage } from 'node:async_hooks';
import { outsideCalls } from './call-state.js';

const detached = new AsyncLocalStorage<boolean>();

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
