/**
 * Lets recorded calls go ahead in a replay that stands still.
 *
 * A call that waits for its turn may hold a limiter's permit, which the caller of an earlier record needs. A new call
 * never overtakes, because it may be a changed one. Nor does one whose error is withheld.
 */

import { type HistoryRecord, placeOf } from '../history/rules.js';
import { otherBuilds } from '../state/builds.js';
import type { NotedCall, Routine } from '../state/routines.js';
import { describe, explain } from '../warnings/divergence.js';

/** For which the order is kept if the history explains why it cannot be. */
export const BRIEF_MS = 1000;

/** Returns the start of a step that may run ahead. A wait must not, or a diverged job would take its message. */
export function openStart({ execution }: Routine, start: HistoryRecord | undefined): HistoryRecord | undefined {
  return start?.kind === 'step' && !execution.check && !execution.store.history.outcomeOf(start) ? start : undefined;
}

/** Returns the time without progress after which a call overtakes the awaited record. */
export function patienceMs({ replay, results, execution }: Routine): number {
  if (results.gaps.exist) return Infinity; // a wait without a record may be reading its job
  if (replay.isUnordered) return -Infinity;
  const awaited = replay.awaited!;
  const followsError = replay.doubted.some((error) => placeOf(error) < placeOf(awaited));
  const isExplained = followsError || replay.overtaken.has(awaited.number);
  return Math.min(execution.settings.stallMs / 2, isExplained ? BRIEF_MS : Infinity);
}

/** Code that may not fit the history must run no step, or the code that fits could no longer replay the job. */
export function mayRunAhead({ execution: { store, job } }: Routine): boolean {
  return otherBuilds(store.history).length === 0 && !store.history.versionTrial(job.taskId!);
}

/** Lets a call go ahead with its own record, and all others that have one, until the order is restored. */
export function overtake(routine: Routine, own: HistoryRecord, call: NotedCall | undefined): void {
  const { replay } = routine;
  const awaited = replay.awaited!;
  if (!replay.isUnordered) {
    routine.stallCauses.set(awaited, explain(awaited, routine.unmatched, call));
    routine.wakeAll();
    if (!replay.overtaken.has(awaited.number)) record(routine, awaited);
  }
  replay.noteOvertaking(own, awaited);
  routine.execution.noteProgress();
}

function record({ number, replay, execution: { store, job } }: Routine, awaited: HistoryRecord): void {
  const note = { overtaken: [awaited.number], build: store.history.build };
  replay.overtaken.add(awaited.number);
  if (store.hasRoomFor(note)) store.appendNote(number, note); // a full history fails at its next call
  if (replay.doubted.length > 0 || replay.toDiscardIfStuck().length > 0) return; // no step depends on a tail's order
  job.space.session.warn(
    `job ${job.taskId} has not repeated ${describe(awaited)} yet, so it now gets its results in another order than ` +
      'the first time. If its branches share a limiter, take the permit inside the step.',
  );
}
