/** Runs the function of a routine once, and notes how it has ended. The handler and each try of a step do that. */

import { RetryLater } from '../core/work/delays.js';
import { routineRefusals } from '../core/work/refusals.js';
import { Interrupted, type Region, regions } from '../core/work/regions.js';
import { classify, type Verdict } from '../core/work/verdicts.js';
import { findUnread } from './engine/failures.js';
import { areLeftOver, doubt, findCauses, releaseLastKept } from './engine/passing-errors.js';
import { waitForTurn } from './engine/turns.js';
import { failureText, shorten } from './history/content.js';
import { HANDLER } from './history/rules.js';
import { LOGGED_CHARACTERS } from './history/store.js';
import { Phase } from './state/attempt-end.js';
import { beginPolls, undoPolls } from './state/polls.js';
import { Restart } from './state/restarts.js';
import { type Execution, OTHER_JOBS, type Routine, routines } from './state/routines.js';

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

/** Runs the routine's function in the current region. It returns only after all its records have been replayed. */
export async function runFunction<T>(routine: Routine, fn: () => Promise<T>): Promise<T> {
  const { execution } = routine;
  const region = regions.getStore()!;
  try {
    const result = routines.run(routine, () => routineRefusals.run(routine.refusals, fn));
    void Promise.resolve(result).then(
      () => warnIfRaced(routine),
      () => {},
    );
    let value: T;
    try {
      value = await region.waitFor(result).finally(() => noteEnd(routine, region));
    } catch (error) {
      if (routine.replay.isUnordered && isPostponement(error)) await waitForOvertaken(routine);
      throw error;
    }
    routine.state = 'returned';
    routine.skipNotes();
    await waitForTurn(routine, undefined);
    // A client may end a stream at its timeout without reading the error, which is then not recorded yet.
    const aborted = [...routine.responses].flatMap(([ended, stream]) => (stream.isAborted() ? [ended] : []));
    await Promise.allSettled(aborted);
    if (!(isCutShort(routine, region) || routine.phase === Phase.UNWINDING)) throwIfModelHasFailed(routine);
    return value;
  } catch (error) {
    // After an abort, the function may still be running.
    if (!(error instanceof Interrupted || execution.job.signal.aborted)) {
      noteThrown(routine, error);
      undoPollsAfterEarlyError(routine);
      const { job, blamed } = verdictOn(execution, error);
      if (job === 'postpone') throw blamed; // so the engine meets no wrapped RetryLater
    }
    throw error;
  }
}

function isPostponement(error: unknown): boolean {
  return !(error instanceof Interrupted) && classify(error).job === 'postpone';
}

/** A postponement waits for the calls that were overtaken. Otherwise each pass could skip them in silence. */
function waitForOvertaken(routine: Routine): Promise<void> {
  routine.skipNotes();
  return waitForTurn(routine, routine.replay.firstInOrder());
}

/** Returns whether a call in a routine was interrupted, so that its result may be incomplete. */
export function isCutShort(routine: Routine, { state }: Region): boolean {
  return state !== 'running' || routine.pauses.length > 0;
}

/** If its function has ended by itself, nobody awaits the waits for jobs that it leaves open, and no part follows. */
function noteEnd(routine: Routine, region: Region): void {
  if (isCutShort(routine, region) || routine.phase >= Phase.CLOSED) return;
  forgetJobWaits(routine);
  routine.execution.store.stream?.endRoutine(routine.number, routine.streamParts);
}

function forgetJobWaits(routine: Routine): void {
  const { jobWaits, end } = routine.execution;
  for (const wait of [...jobWaits].filter((each) => each.routine === routine)) {
    jobWaits.delete(wait);
    end.noteJobEnded();
  }
}

/** A step's failure takes precedence over its waits, or it would stay hidden until somebody has answered them. */
function noteThrown(routine: Routine, error: unknown): void {
  const { execution } = routine;
  routine.state = 'threw';
  routine.wakeAll(); // their turns may never come
  if (routine.number === HANDLER || routine.phase === Phase.UNWINDING || execution.check || endsAttempt(error)) return;
  execution.end.withdraw(routine.pauses);
  forgetJobWaits(routine);
}

/** A late ending may be the cause of the error, which must then be neither recorded nor counted. */
function undoPollsAfterEarlyError(routine: Routine): void {
  const { execution } = routine;
  if (routine.phase === Phase.UNWINDING || !findUnread(routine)) return;
  const ending = undoPolls(execution.store, routine.numbers);
  if (ending) execution.end.stop(ending);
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
    const isLeftOver = areLeftOver(routine, failures) && !isFinal(routine.execution, error);
    if (isLeftOver) releaseLastKept(routine);
    doubt(routine, [...failures, ...routine.results.followedFailures(error)]);
    if (isLeftOver) end.stop(new Restart('another of its failed calls has yet to run again'));
    return isLeftOver;
  } catch (full) {
    end.stop(full);
    return true;
  }
}

/** Some clients end a stream without throwing its error, so that the routine returns an empty answer. */
function throwIfModelHasFailed(routine: Routine): void {
  const { store } = routine.execution;
  const failure = store.history.unhandledFailure(routine.number);
  // An open stream is a later call, although it has no record yet.
  if (failure === undefined || routine.responses.size > 0) return;
  const who = routine.number === HANDLER ? 'its handler' : 'a step';
  const text = shorten(failureText(failure.body), LOGGED_CHARACTERS);
  const problem = `${who} returned although its last call of model '${failure.name ?? ''}' had failed (${text})`;
  throw new Error(`${problem}. To go on without that answer, call another model or a step after it.`);
}

/** A wait that found no message never settles, so code that returns has not awaited it. */
function warnIfRaced({ pauses, execution: { job } }: Routine): void {
  const wait = pauses[0]?.name;
  if (wait === undefined) return;
  const remedy =
    wait === OTHER_JOBS
      ? 'With pauseAfter, put long work beside a wait for a job into a step.'
      : 'Use `receiveAny(topics, { timeout })` for the first of several messages.';
  job.space.session.warn(
    `job ${job.taskId} sleeps until its wait for '${wait}' ends, although the code around that wait has returned. ` +
      `Nothing wins a race against a wait. ${remedy}`,
  );
}
