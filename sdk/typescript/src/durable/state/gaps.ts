/**
 * Fills the *gaps* of an upcast history: the waits for other jobs that have returned without a record.
 *
 * Such a wait reads its job during the replay, because the next recorded call may need the ending, and is recorded in that
 * place. After one complete pass, the routine has no gaps.
 */

import type { HistoryRecord, Replay } from '../history/rules.js';
import type { Store } from '../history/store.js';
import { afterReopening } from '../history/upcast.js';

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

/** Those of one pass through a routine. */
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
