/** Makes up for what an upcast history lacks of its waits for other jobs. */

import { type HistoryRecord, placeOf, type Replay } from '../history/rules.js';
import type { Store } from '../history/store.js';
import { afterReopening } from '../history/upcast.js';
import { Restart } from './restarts.js';

// ------------------------------------------------------------------ gaps
//
// A *gap* is a wait for another job that has returned without a record.
//
// Such a wait reads its job during the replay, because the next recorded call may need the ending, and is recorded in
// that place. After one complete pass, the routine has no gaps.

/** What orders a wait among the others. An ending with a note comes first, because a worker wrote that at once. */
export interface Rank {
  /** When its job has ended, if the wait has read that from the cluster, or 0. */
  endedAt: number;
  /** The number of the note that answers it, or 0. */
  note: number;
}

/** Unlike `PromiseWithResolvers`, this compiles in a program with an older `lib`. */
interface Latch {
  promise: Promise<void>;
  resolve(): void;
}

/** A wait whose order among the parallel ones was never recorded. */
export class Contender {
  rank: Rank | undefined;
  /** Resolves once it has a rank, or has left. */
  readonly ranked: Latch = Promise.withResolvers<void>();
  /** Resolves once it no longer holds up the others. */
  readonly left: Latch = Promise.withResolvers<void>();

  /** @param job The name of its job. */
  constructor(readonly job: string) {}
}

/** The gaps of one pass through a routine. */
export class Gaps {
  /** Whether the routine may have any. */
  exist: boolean;
  readonly #notBefore: Map<string, number>;
  readonly #afterReopening: HistoryRecord | undefined;
  readonly #contenders = new Set<Contender>();

  constructor(
    private readonly store: Store,
    private readonly routine: number,
    private readonly replay: Replay,
  ) {
    const records = store.history.recordsIn(routine);
    const isOld = records.some(({ number }) => number <= store.origin.lastOldRecord);
    this.exist = isOld && !records.some(({ body }) => 'upcast' in body);
    this.#notBefore = new Map(records.flatMap(({ body }) => Object.entries(body.notBefore ?? {})));
    this.#afterReopening = afterReopening(store.history, routine, replay);
  }

  /** Returns the record in whose turn a wait may read its job, or `undefined` for the end of the replay. */
  liveFrom(job: string): HistoryRecord | undefined {
    return this.exist ? this.replay.dueAfter(this.#notBefore.get(job) ?? 0) : this.#afterReopening;
  }

  /** Notes that there are none any more, if this pass has been through all old records. */
  close(): void {
    if (!this.exist || this.replay.awaited) return;
    this.store.appendNote(this.routine, { upcast: true });
    this.exist = false;
  }

  enter(job: string): Contender {
    const contender = new Contender(job);
    this.#contenders.add(contender);
    return contender;
  }

  leave(contender: Contender): void {
    this.#contenders.delete(contender);
    contender.ranked.resolve();
    contender.left.resolve();
  }

  /** Returns what a wait with this rank must wait for, because another one may come first. */
  aheadOf({ endedAt, note }: Rank): Promise<void> | undefined {
    for (const { rank, ranked, left } of this.#contenders) {
      if (rank === undefined) return ranked.promise;
      if ((rank.endedAt - endedAt || rank.note - note) < 0) return left.promise;
    }
    return undefined;
  }

  /** Returns whether only the times at which their jobs have ended order a wait and another, before a record. */
  isGuess({ job, rank }: Contender): boolean {
    const hasRival = this.#contenders.values().some((other) => other.rank?.endedAt && other.job !== job);
    return Boolean(rank?.endedAt) && hasRival && this.replay.awaited !== undefined;
  }
}

// ------------------------------------------------------------------ polls
//
// A job that began in a plain queue can poll another, by throwing `RetryLater` after a step has followed a miss.
//
// The next pass reads the job again, and a *late ending* takes the place of the miss. But the error may have had
// another cause, and a recorded call may depend on the miss. So the miss stays, and counts again if the history does
// not fit the ending.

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
