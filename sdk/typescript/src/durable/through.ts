/**
 * Keeps work in its job while it takes its turn in a queue or a limiter that several jobs share.
 *
 * Such a queue causes three faults. It may start waiting work in the async context of the work that has just ended, so a
 * model call would go to another job's history, stream and bill. An interrupted call never settles, so it would keep its
 * slot for the life of the process. And a replayed call waits for earlier records, whose calls may need its slot.
 */

import { AsyncResource } from 'node:async_hooks';
import { checkWork } from '../config/arguments.js';
import { callStorage } from '../core/runtime/call-state.js';
import { onAbort } from '../core/runtime/signals.js';
import { regions } from '../core/work/regions.js';
import { deferredSlots, keepingBusy, routines } from './state/routines.js';

const INTERRUPTED = Symbol('interrupted');

/** Set in the work of `bindWork`. */
export const binders = callStorage<true>();

/**
 * Returns a task that runs `work` in the caller's context, wherever it is called.
 *
 * The task also ends when a call in the work is interrupted. Pass its result to `unlessInterrupted`.
 */
export function bindWork(work: () => unknown): () => Promise<unknown> {
  return AsyncResource.bind(() =>
    binders.run(true, async () => {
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

/** See `Runstate.callThrough`. The queue's task only holds the slot, until the work has ended or is interrupted. */
export async function callThrough(
  enqueue: (task: () => Promise<void>) => unknown,
  work: () => unknown,
): Promise<unknown> {
  checkWork(enqueue, 'callThrough');
  checkWork(work, 'callThrough');
  const { promise: released, resolve: release } = Promise.withResolvers<void>();
  const takeSlot = (): Promise<void> =>
    new Promise((grant, refuse) => {
      const holdSlot = (): Promise<void> => {
        grant();
        return released;
      };
      Promise.resolve(enqueue(holdSlot)).catch(refuse);
    });
  let granted: Promise<void> | undefined;
  const request = (): Promise<void> => (granted ??= keepingBusy('a wait for a limiter', takeSlot()));
  const run = async (): Promise<unknown> => {
    if (!routines.getStore()?.replay.awaited) await request();
    return deferredSlots.run([...(deferredSlots.getStore() ?? []), request], () => bindWork(work)());
  };
  return run().finally(release).then(unlessInterrupted);
}
