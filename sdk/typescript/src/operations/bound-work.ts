/**
 * Keeps work in its job while it passes through a queue or a limiter that several jobs share.
 *
 * Such a queue causes two faults. It may start waiting work in the async context of the work that has just ended, so a
 * model call would go to another job's history, stream and bill. And an interrupted call never settles, so it would keep
 * its slot for the life of the process.
 */

import { AsyncResource } from 'node:async_hooks';
import { checkWork } from '../arguments.js';
import { callStorage } from '../runtime/call-state.js';
import { onAbort } from '../runtime/signals.js';
import { regions } from './durable/regions.js';

const INTERRUPTED = Symbol('interrupted');

/** Who has bound the innermost work around the caller. */
export const binders = callStorage<'langchain' | 'program'>();

/**
 * Returns a task that runs `work` in the caller's context, wherever it is called.
 *
 * The task also ends when a call in the work is interrupted. Pass its result to `unlessInterrupted`.
 */
export function bindWork(work: () => unknown, binder: 'langchain' | 'program'): () => Promise<unknown> {
  return AsyncResource.bind(() =>
    binders.run(binder, async () => {
      const region = regions.getStore()?.child();
      if (region === undefined) return work();
      const left = new Promise((resolve) => onAbort(region.left, () => resolve(INTERRUPTED)));
      return Promise.race([regions.run(region, work), left]);
    }),
  );
}

/** Passes on the result of a bound task. After an interrupt it never settles, like the call that was interrupted. */
export function unlessInterrupted(result: unknown): unknown {
  return result === INTERRUPTED ? new Promise(() => {}) : result;
}

/** See `Runstate.callThrough`. */
export function callThrough<T>(enqueue: (task: () => Promise<void>) => unknown, work: () => T): Promise<Awaited<T>> {
  const outcome = new Promise((resolve, reject) => {
    checkWork(enqueue, 'callThrough');
    checkWork(work, 'callThrough');
    const task = bindWork(work, 'program');
    Promise.resolve(enqueue(() => task().then(resolve, reject))).catch(reject);
  });
  return outcome.then(unlessInterrupted) as Promise<Awaited<T>>;
}
