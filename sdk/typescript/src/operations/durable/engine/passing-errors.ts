/**
 * Runs a failed call again after its routine has thrown the error, even if a parallel branch has started a step since.
 *
 * That is safe only if no later call depends on the error, as an undo in a `catch` block does. The next pass finds out:
 * it withholds the error. If it repeats all other records, none has needed it. If it is stuck, stuck.ts keeps the error.
 */

import { causesOf } from '../../consuming/verdicts.js';
import type { Routine } from '../state/routines.js';
import { HANDLER } from '../history/rules.js';
import { repairAdvice } from '../warnings/divergence.js';

/** Notes the failures that may be the cause of a routine's error. */
export function doubt(routine: Routine, error: unknown): void {
  const { job, store } = routine.execution;
  // Without branches, every later call depends on the error.
  if (!routine.hasBranches) return;
  const outcomes = causesOf(error).flatMap((cause) => routine.errors.get(cause) ?? []);
  // A provider's client makes its own error of a response.
  const failures = outcomes.length > 0 ? outcomes : [store.history.uncuredFailure(routine.number) ?? []].flat();
  const kept = store.history.listedIn(routine.number, 'keeps');
  const doubts = failures.map(({ number }) => number).filter((number) => !kept.has(number));
  if (doubts.length > 0) store.appendNote(routine.number, { doubts });
  else if (failures.length > 0 && routine.number === HANDLER) {
    const first = Math.min(...failures.map(({ ends, number }) => ends || number));
    job.remedy = `This error is final, because a later call depends on it. ${repairAdvice(job.taskId!, first)}`;
  }
}

/** Call this before a new call, when the replay has ended without those failures. */
export function discardDoubted({ replay, execution: { store } }: Routine): void {
  for (const failure of replay.doubted.splice(0)) {
    store.discard([failure]);
    if (failure.ends) store.discardTails(store.history.toDiscard(failure.ends));
  }
}
