/** Limits the restarts that the SDK decides itself. They use no attempt, so nothing else would end a loop of them. */

import type { JobContext } from '../../core/work/job-context.js';
import { RetryLater } from '../../core/work/verdicts.js';
import { HANDLER } from '../history/rules.js';
import type { Store } from '../history/store.js';

/** Before each consecutive restart that has added nothing to the history. A correct job needs only the first few. */
const DELAYS_MS = [0, 0, 0, 1000, 2000, 4000];
export const LEFT_BEHIND = 'a pause had left one of its branches behind';

/** Ends an attempt so that its job starts again. */
export class Restart extends RetryLater {
  /** @param reason Completes the sentence "The job restarts because". */
  constructor(
    readonly reason: string,
    ms = 0,
  ) {
    super(`${Math.ceil(ms)}ms`);
  }
}

/** Returns the number of idle restarts before this attempt. Its note is discarded, so any other ending resets it. */
export function takeRestartCount(store: Store): number {
  const notes = store.history.notesIn(HANDLER, 'idleRestarts');
  if (notes.length > 0) store.discard(notes);
  return Math.max(0, ...notes.map(({ body }) => body.idleRestarts as number));
}

/** Returns what an attempt ends with in place of a restart, after `count` idle ones. The caller flushes the store. */
export function limitRestart(store: Store, job: JobContext, restart: Restart, count: number): Error {
  if (store.history.hasAdvancedSince(store.lastLoaded)) return restart;
  const problem = `has restarted ${count} times without adding to its history, most recently because ${restart.reason}`;
  const remedy = `Make its handler repeat the same calls at every replay. \`runstate explain ${job.taskId}\` shows them.`;
  const ms = DELAYS_MS[count];
  if (ms === undefined) return new Error(`the job ${problem}. ${remedy}`);
  store.appendNote(HANDLER, { idleRestarts: count + 1 });
  if (ms > 0) {
    job.space.session.warn(`job ${job.taskId} ${problem}. It now backs off, and will soon use an attempt. ${remedy}`);
  }
  return new RetryLater(`${Math.max(restart.delayMs, ms)}ms`);
}
