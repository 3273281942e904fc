/**
 * Lets a job that began in a plain queue poll another, by throwing `RetryLater` after a step has followed a miss.
 *
 * The next pass reads the job again, and a *late ending* takes the place of the miss. But the error may have had another
 * cause, and a recorded call may depend on the miss. So the miss stays, and counts again if the history does not fit the
 * ending.
 */

import { type HistoryRecord, placeOf } from '../history/rules.js';
import type { Store } from '../history/store.js';
import { Restart } from './restarts.js';

/** Call this with a routine that has thrown `RetryLater`, and those around it. */
export function beginPolls(store: Store, routines: readonly number[]): void {
  if (!store.origin.mayPoll || store.hasAppended) return;
  for (const routine of routines) {
    const hasMiss = store.history.notesIn(routine, 'misses').some((miss) => isRevocable(store, miss));
    if (hasMiss && !isPolling(store, routine)) store.appendNote(routine, { polls: true });
  }
}

/** Returns whether a wait that has missed its job reads it again. */
export function isPolled(store: Store, miss: HistoryRecord): boolean {
  return store.origin.mayPoll && isPolling(store, miss.parent) && isRevocable(store, miss);
}

/** Returns to the misses whose late endings no record has followed. If there are any, returns the attempt's end. */
export function undoPolls(store: Store, routines: readonly number[]): Error | undefined {
  const { history } = store;
  let restart: Restart | undefined;
  for (const routine of routines) {
    const unfit = history.notesIn(routine, 'late').filter(({ number }) => !history.hasAdvancedSince(number));
    if (unfit.length === 0) continue;
    store.discard(unfit);
    try {
      store.appendNote(routine, { polls: false });
    } catch (full) {
      return full as Error;
    }
    restart = new Restart('a late result did not fit its history');
  }
  return restart;
}

function isPolling({ history }: Store, routine: number): boolean {
  const note = history.notesIn(routine, 'polls').at(-1);
  return note?.body.polls === true && !history.hasAdvancedSince(note.number);
}

/** A miss is final once a message has followed it, which may be an approval, or once `undoPolls` has returned to it. */
function isRevocable({ history }: Store, miss: HistoryRecord): boolean {
  const undone = history.notesIn(miss.parent, 'polls').findLast(({ body }) => !body.polls);
  return placeOf(miss) > Math.max(history.lastReceipt(), undone?.number ?? 0);
}
