/**
 * Runs a failed call again after its routine has thrown the error, even if a parallel branch has started a step since.
 *
 * That is safe only if no later call depends on the error, as an undo in a `catch` block does. The next pass finds out:
 * it withholds the error. If it repeats all other records, none has needed it. If it is stuck, stuck.ts keeps the error.
 */

import { causesOf, followsFailedJob } from '../../core/work/verdicts.js';
import { HANDLER, type HistoryRecord } from '../history/rules.js';
import type { Routine } from '../state/routines.js';
import { ONE_PERMIT, repairAdvice } from '../warnings/divergence.js';

/** Returns the failed steps and model calls that may be the cause of an error. Without branches, only final ones. */
export function findCauses(routine: Routine, error: unknown): HistoryRecord[] {
  const outcomes = causesOf(error).flatMap((cause) => routine.errors.get(cause) ?? []);
  const { history } = routine.execution.store;
  // Calls under a limiter of one never overlap, so they too need the remedy.
  if (!routine.hasBranches) return outcomes.filter(({ number }) => number < history.lastStart(routine.number));
  if (outcomes.length > 0 || followsFailedJob(error)) return outcomes;
  // A provider's client makes its own error of a response.
  const call = history.uncuredFailure(routine.number);
  return call ? [call] : [];
}

/** Notes the failures that a routine has thrown. Without branches, every later call depends on them. */
export function doubt(routine: Routine, failures: readonly HistoryRecord[]): void {
  const { job, store } = routine.execution;
  const kept = store.history.listedIn(routine.number, 'keeps');
  const doubts = failures.map(({ number }) => number);
  // Only the error that was thrown last is withheld alone, so another one may have been kept without need.
  const isFinal = kept.isSupersetOf(new Set(doubts)) && doubts.at(-1) === store.history.thrownIn(routine.number).at(-1);
  if (doubts.length > 0 && routine.hasBranches && !isFinal) store.appendNote(routine.number, { doubts });
  else if (failures.length > 0 && routine.number === HANDLER) {
    const first = Math.min(...failures.map(({ ends, number }) => ends || number));
    const advice = repairAdvice(job.taskId!, first);
    job.remedy = `This error is final, because a later call depends on it. ${advice} ${ONE_PERMIT}`;
  }
}

/**
 * Returns whether a routine that has failed before has made progress, and has thrown only errors from back then.
 *
 * A handler that collects errors may throw one at a time. Each would otherwise use an attempt for the same outage.
 */
export function areLeftOver({ number, replay, execution }: Routine, failures: readonly HistoryRecord[]): boolean {
  const { history } = execution.store;
  const added = history.recordsIn(number).filter((record) => record.number > replay.newest);
  const hasAdvanced = added.some(({ kind }) => kind !== 'note') && !added.some(({ failed }) => failed);
  return hasAdvanced && failures.length > 0 && history.notesIn(number, 'doubts').length > 0;
}

/** Lets the next pass withhold the error that stuck.ts has kept last, now that another one is gone. */
export function releaseLastKept({ number, execution: { store } }: Routine): void {
  store.discard(store.history.notesIn(number, 'keeps').slice(-1));
}

/** Call this before a live call. If the replay has ended without those failures, nothing needs them. */
export function discardDoubted({ number, replay, execution: { store } }: Routine): void {
  if (replay.awaited) return;
  for (const failure of replay.doubted.splice(0)) {
    const voids = [failure.number];
    // A note still stands in for its job, if that has been deleted. A full history fails at its next call.
    if (failure.kind !== 'note') store.discard([failure]);
    else if (store.hasRoomFor({ voids })) store.appendNote(number, { voids });
    if (failure.ends) store.discardTails(store.history.toDiscard(failure.ends));
  }
}
