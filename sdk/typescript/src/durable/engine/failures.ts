/** Decides what the error of a routine means for its next pass: a restart, another run of a failed call, or nothing. */

import { describeError, redact } from '../../core/runtime/log.js';
import { causesOf, classify, followsFailedJob, RetryLater, type Verdict } from '../../core/work/verdicts.js';
import { DivergedError } from '../../errors.js';
import { shorten } from '../history/content.js';
import { describe, ONE_PERMIT, repairAdvice } from '../history/divergence.js';
import { HANDLER, type HistoryRecord } from '../history/rules.js';
import { LOGGED_CHARACTERS } from '../history/store.js';
import { Phase } from '../state/attempt-end.js';
import { declineFields } from '../state/builds.js';
import { nextTry, reportTry } from '../state/identity.js';
import { Restart } from '../state/restarts.js';
import type { Execution, Routine } from '../state/routines.js';
import { beginPolls, undoPolls } from '../state/upcast-waits.js';

/** Returns whether an error is a wait or a refusal. Recording it would make every replay throw it again. */
export function endsAttempt(error: unknown): boolean {
  const { job, cause } = classify(error);
  return job === 'postpone' || job === 'return' || cause !== undefined;
}

export function isFinal(execution: Execution, error: unknown): boolean {
  return verdictOn(execution, error).job === 'fail';
}

export function verdictOn({ settings }: Execution, error: unknown): Verdict {
  return classify(error, { listed: (each) => settings.isListed?.(each) ?? false });
}

/**
 * Notes what the next pass through a routine that has thrown may find out again.
 *
 * Returns whether that interrupts the attempt.
 */
export function afterError(routine: Routine, error: unknown): boolean {
  const { store, check, end } = routine.execution;
  if (check) return false;
  const isRefusal = endsAttempt(error) && !(error instanceof RetryLater);
  const isEarly = findUnread(routine) !== undefined;
  try {
    routine.results.afterError(error, { isRefusal, isEarly });
    if (error instanceof RetryLater && !isEarly) beginPolls(store, routine.numbers);
    const failures = endsAttempt(error) ? [] : findCauses(routine, error);
    const causes = [...failures, ...routine.results.followedFailures(error)];
    // An error that has been kept was due to run again, which a final one is after a retry.
    const wasDue = !endsAttempt(error) && areKept(routine, causes);
    const isDue = wasDue || (failures.length > 0 && !isFinal(routine.execution, error));
    const isLeftOver = isDue && hasAdvancedAfterFailure(routine);
    if (isLeftOver) releaseLastKept(routine);
    doubt(routine, causes);
    if (isLeftOver) end.stop(new Restart('another of its failed calls has yet to run again'));
    return isLeftOver;
  } catch (full) {
    end.stop(full);
    return true;
  }
}

// ------------------------------------------------------------------ early errors
//
// An *early error* is one that a routine throws before it is back where an earlier attempt left it.
//
// The same code has passed that point before, so the cause is a short outage, a deploy or a deliberate check. If the
// error became a step's outcome at once, a framework could catch it, and the job would succeed with its approval
// unread.

/** Returns the first step or wait of an earlier attempt that a routine would leave behind if it failed now. */
export function findUnread({ execution: { store }, number, replay }: Routine): HistoryRecord | undefined {
  const isOpenWait = (record: HistoryRecord): boolean => record.kind === 'wait' && !store.history.outcomeOf(record);
  const unread = replay.nextStart(0) ?? store.history.recordsIn(number).find(isOpenWait);
  return unread && unread.number <= store.lastLoaded ? unread : undefined;
}

/** A late ending may be the cause of the error, which must then be neither recorded nor counted. */
export function undoPollsAfterEarlyError(routine: Routine): void {
  const { execution } = routine;
  if (routine.phase === Phase.UNWINDING || !findUnread(routine)) return;
  const ending = undoPolls(execution.store, routine.numbers);
  if (ending) execution.end.stop(ending);
}

/**
 * Throws `Interrupted` to restart the job after an early error in a routine, unless nothing is left to try.
 *
 * The job's own version gets a second try first. Otherwise a single failed connection could move the job to a later
 * version whose code also fits its history.
 */
export async function restartAfter(routine: Routine, error: unknown, unread: HistoryRecord): Promise<void> {
  const { job, store, secrets, settings } = routine.execution;
  if (restartNotes(routine).length > 0 || store.history.versionTrial(job.taskId!)) return tryOtherVersion(routine);
  const text = shorten(redact(describeError(error), secrets), LOGGED_CHARACTERS);
  await routine.append({ kind: 'note' }, { restarted: true }); // which is refused if the error means that the job has ended
  job.space.session.warn(
    `job ${job.taskId} restarts once, because its replay failed before ${describe(unread)}: ${text}`,
  );
  throw routine.interrupt(new Restart('its replay failed', settings.backoffMs?.()));
}

async function tryOtherVersion(routine: Routine): Promise<void> {
  const note = nextTry(routine.execution);
  if (note === undefined) return;
  // The interrupt comes first, because another branch's new call would end the trial.
  const interrupted = routine.interrupt(new Restart('it tries another version'));
  reportTry(routine.execution, note);
  await routine.append({ kind: 'note' }, note);
  throw interrupted;
}

/** Throws `Interrupted` if another build may get past an early error of a step, which its record would prevent. */
export function declineAfter(routine: Routine, start: HistoryRecord, error: unknown, unread: HistoryRecord): void {
  if (declineFields(routine.execution) === undefined) return;
  const text = shorten(redact(describeError(error), routine.execution.secrets), LOGGED_CHARACTERS);
  throw routine.interrupt(
    new DivergedError(`${describe(start)} fails before it is back at ${describe(unread)}: ${text}`),
  );
}

/** Warns that an early error has become the outcome of a step. */
export function reportUnread({ execution: { job } }: Routine, start: HistoryRecord, unread: HistoryRecord): void {
  job.space.session.warn(
    `job ${job.taskId}: ${describe(start)} has failed before it came back to ${describe(unread)}. It leaves its records ` +
      `from there on unread, and any answer that it waited for. \`runstate explain ${job.taskId}\` shows what it had ` +
      'done. If it fails there on purpose, move that check after its wait.',
  );
}

/** Allows another restart to a routine that pauses after its replay, because a chat can meet many outages. */
export function forgetRestart(routine: Routine): void {
  const { store, check } = routine.execution;
  if (!check && !routine.replay.awaited) store.discard(restartNotes(routine));
}

function restartNotes({ execution, number }: Routine): HistoryRecord[] {
  return execution.store.history.notesIn(number, 'restarted');
}

// ------------------------------------------------------------------ passing errors
//
// A failed call runs again after its routine has thrown the error, even if a parallel branch has started a step since.
//
// That is safe only if no later call depends on the error, as an undo in a `catch` block does. The next pass finds out:
// it withholds the error. If it repeats all other records, none has needed it. If it is stuck, turns.ts keeps the
// error.

/** Returns the failed steps and model calls that may be the cause of an error. Without branches, only final ones. */
function findCauses(routine: Routine, error: unknown): HistoryRecord[] {
  const outcomes = causesOf(error).flatMap((cause) => routine.errors.get(cause) ?? []);
  const { history } = routine.execution.store;
  // Calls under a limiter of one never overlap, so they too need the remedy.
  if (!routine.hasBranches) return outcomes.filter(({ number }) => number < history.lastStart(routine.number));
  if (outcomes.length > 0 || followsFailedJob(error)) return outcomes;
  // A provider's client makes its own error of a response.
  const call = history.uncuredFailure(routine.number);
  return call ? [call] : [];
}

/**
 * Returns whether a routine that has failed before has made progress, and has met no new failure.
 *
 * A handler that collects errors may throw one at a time. Each would otherwise use an attempt for the same outage.
 */
function hasAdvancedAfterFailure({ number, replay, execution }: Routine): boolean {
  const { history } = execution.store;
  const added = history.recordsIn(number).filter((record) => record.number > replay.newest);
  // A model call that differs in every pass would restart the job, and be paid for, without end.
  const idle = history.notesIn(number, 'unrepeated').length > 0 ? ['note', 'model'] : ['note'];
  const hasAdvanced = added.some(({ kind }) => !idle.includes(kind)) && !added.some(({ failed }) => failed);
  return hasAdvanced && history.notesIn(number, 'doubts').length > 0;
}

function areKept(routine: Routine, failures: readonly HistoryRecord[]): boolean {
  const kept = routine.execution.store.history.listedIn(routine.number, 'keeps');
  return failures.length > 0 && failures.every(({ number }) => kept.has(number));
}

/** Lets the next pass withhold the error that turns.ts has kept last, now that another one is gone. */
function releaseLastKept({ number, execution: { store } }: Routine): void {
  store.discard(store.history.notesIn(number, 'keeps').slice(-1));
}

/** Notes the failures that a routine has thrown. Without branches, every later call depends on them. */
function doubt(routine: Routine, failures: readonly HistoryRecord[]): void {
  const { job, store } = routine.execution;
  const doubts = failures.map(({ number }) => number);
  // Only the error that was thrown last is withheld alone, so another one may have been kept without need.
  const isFinal = areKept(routine, failures) && doubts.at(-1) === store.history.thrownIn(routine.number).at(-1);
  if (doubts.length > 0 && routine.hasBranches && !isFinal) store.appendNote(routine.number, { doubts });
  else if (failures.length > 0 && routine.number === HANDLER) {
    const first = Math.min(...failures.map(({ ends, number }) => ends || number));
    const advice = repairAdvice(job.taskId!, first);
    job.remedy = `This error is final, because a later call depends on it. ${advice} ${ONE_PERMIT}`;
  }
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
