/**
 * Returns a routine's records in their first order, and ends an attempt whose replay is stuck.
 *
 * An unexpected call does not fail the job at once. It may come from a parallel branch that left no record, while a
 * slower branch has yet to make the recorded call.
 */

import { setImmediate } from 'node:timers/promises';
import { DELAY_MS_MAX } from '../../config/arguments.js';
import { now, sleep } from '../../core/runtime/clock.js';
import { abortable } from '../../core/runtime/signals.js';
import type { Interrupted } from '../../core/work/regions.js';
import { DivergedError } from '../../errors.js';
import { CHANGED_QUESTION, describe, explain, HELD_PERMITS, NO_MODEL_CALL } from '../history/divergence.js';
import { type HistoryRecord, isError, isStart, placeOf } from '../history/rules.js';
import { otherBuilds } from '../state/builds.js';
import { Restart } from '../state/restarts.js';
import { type Execution, type NotedCall, type Routine, THROWN, TICK_MS } from '../state/routines.js';
import { undoPolls } from '../state/upcast-waits.js';

/** By which a caller's timeout may fire later than it did the first time. */
export const TIMEOUT_MARGIN_MS = 1000;
const SIBLING_STALL_MS = 1000; // for which a wait lets the replay of another step stand still
const POLL_MS = 10;

/** For which the order is kept if the history explains why it cannot be. */
const BRIEF_MS = 1000;

const NEEDS_OLD_CODE =
  'restore it and retry the job, which keeps its answers. With RUNSTATE_BUILD, a job waits for its old code instead ' +
  'of failing: see "Deploying changes" in the manual';
const STARTS_OVER =
  "The queue's hook will undo the job's steps, so a retry starts over. If the job's code has changed, give each " +
  'version its own RUNSTATE_BUILD, so that such jobs wait for their old code instead: see "Deploying changes" in the ' +
  'manual. Otherwise the job may depend on a value that no step returned: see "Replayable handlers" in the manual.';
const NEEDS_OWN_BUILD = 'give that code a RUNSTATE_BUILD of its own, and retry the job, which keeps its answers';

/** Returns a record in its turn. */
export async function play(routine: Routine, record: HistoryRecord, call: NotedCall): Promise<void> {
  await routine.during(takeTurn(routine, record, call));
  routine.noteReturned(record);
  if (record.failed) routine.noteError();
  if (!isStart(record)) stopAtLastResult(routine, call);
}

/** Waits until a record may return to its caller. The caller then passes the turn on. */
export async function takeTurn(routine: Routine, record: HistoryRecord, call: NotedCall): Promise<void> {
  await waitForTurn(routine, record, call, undefined, record);
  // A replayed error returns at once, so it can abort other branches before they reach the calls that it has cut off.
  if (isError(record)) for (const each of routine.replay.abortedAfter(record.number)) routine.skip(each);
  await setImmediate(); // or this record could overtake the next call of the previous record's caller
}

/**
 * Waits until the earlier records of the routine have been returned. Without a record, that is all of them.
 *
 * With a record of its `own`, the call overtakes them if the replay stands still.
 */
export async function waitForTurn(
  routine: Routine,
  record: HistoryRecord | undefined,
  call?: NotedCall,
  signal?: AbortSignal,
  own?: HistoryRecord,
): Promise<void> {
  const { execution, replay } = routine;
  const { stallMs } = execution.settings;
  let since: number | undefined;
  while (!replay.isNext(record)) {
    // A step's next try makes the calls that its last one has left out.
    if (execution.end.closed.aborted || THROWN.has(routine.state)) throw routine.interrupt();
    since ??= execution.now();
    const idleMs = execution.now() - Math.max(since, execution.progressAt);
    let ms = stallMs - idleMs;
    if (own) {
      const leftMs = patienceMs(routine) - idleMs;
      if (leftMs <= 0 && (record || mayRunAhead(routine))) return overtake(routine, own, call);
      if (leftMs > 0) ms = Math.min(ms, leftMs, BRIEF_MS); // the next record may get less patience
    }
    if (idleMs >= stallMs) {
      if (routine.runningAhead === 0) throw routine.interrupt(endStuckReplay(routine, call));
      since = execution.now(); // a step that has overtaken may yet free its permit
    }
    await abortable(routine.sleepUntilTurn(record, Math.max(ms, TICK_MS)), signal);
  }
}

/**
 * Waits until other unfinished steps have replayed their records, unless they stall.
 *
 * Otherwise a step that sends reminders until this wait ends would stop before its last record, and diverge.
 */
export async function letReplaysFinish(execution: Execution): Promise<void> {
  const { replays, store, end } = execution;
  const isReplaying = (step: number): boolean => !replays.has(step) || !!replays.get(step)!.awaited;
  while (store.history.openSteps().some(isReplaying) && execution.now() < execution.progressAt + SIBLING_STALL_MS) {
    if (end.closed.aborted) return;
    await sleep(POLL_MS);
  }
}

// ------------------------------------------------------------------ overtaking
//
// Recorded calls go ahead in a replay that stands still.
//
// A call that waits for its turn may hold a limiter's permit, which the caller of an earlier record needs. A new call
// never overtakes, because it may be a changed one. Nor does one whose error is withheld. Overtaking as soon as a
// routine is idle would let any unrecorded sleep change a race.

/** Returns the start of a step that may run ahead. A wait must not, or a diverged job would take its message. */
export function openStart({ execution }: Routine, start: HistoryRecord | undefined): HistoryRecord | undefined {
  return start?.kind === 'step' && !execution.check && !execution.store.history.outcomeOf(start) ? start : undefined;
}

/** Returns the time without progress after which a call overtakes the awaited record. */
function patienceMs({ replay, results, execution }: Routine): number {
  if (results.gaps.exist) return Infinity; // a wait without a record may be reading its job
  if (replay.isUnordered) return -Infinity;
  const awaited = replay.awaited!;
  const followsError = replay.doubted.some((error) => placeOf(error) < placeOf(awaited));
  const isExplained = followsError || replay.overtaken.has(awaited.number);
  return Math.min(execution.settings.stallMs / 2, isExplained ? BRIEF_MS : Infinity);
}

/** Code that may not fit the history must run no step, or the code that fits could no longer replay the job. */
function mayRunAhead({ execution: { store, job } }: Routine): boolean {
  return otherBuilds(store).length === 0 && !store.history.versionTrial(job.taskId!);
}

/** Lets a call go ahead with its own record, and all others that have one, until the order is restored. */
function overtake(routine: Routine, own: HistoryRecord, call: NotedCall | undefined): void {
  const { replay } = routine;
  const awaited = replay.awaited!;
  if (!replay.isUnordered) {
    routine.stallCauses.set(awaited, explain(awaited, routine.unmatched, call));
    routine.wakeAll();
    if (!replay.overtaken.has(awaited.number)) recordOvertaking(routine, awaited);
  }
  replay.noteOvertaking(own, awaited);
  routine.execution.noteProgress();
}

function recordOvertaking({ number, replay, execution: { store, job } }: Routine, awaited: HistoryRecord): void {
  const note = { overtaken: [awaited.number], build: store.history.build };
  replay.overtaken.add(awaited.number);
  if (store.hasRoomFor(note)) store.appendNote(number, note); // a full history fails at its next call
  if (replay.doubted.length > 0 || replay.toDiscardIfStuck().length > 0) return; // no step depends on a tail's order
  job.space.session.warn(
    `job ${job.taskId} has not repeated ${describe(awaited)} yet, so it now gets its results in another order than ` +
      'the first time. If its branches share a limiter, take the permit inside the step.',
  );
}

// ------------------------------------------------------------------ a stuck replay

/** Returns a restart that can get further, or an error that says why none can. */
function endStuckReplay(routine: Routine, call: NotedCall | undefined): Error {
  const { replay } = routine;
  const { store, job, check } = routine.execution;
  const ending = undoPolls(store, routine.numbers);
  if (ending) return ending;
  if (replay.doubted.length > 0) {
    // Together they may hold all permits, so the last is tried alone.
    const kept = replay.doubted.length > 1 ? replay.doubted.slice(0, -1) : replay.doubted;
    try {
      for (const { number } of kept) store.appendNote(routine.number, { keeps: [number], build: store.history.build });
    } catch (full) {
      return full as Error;
    }
    return new Restart('one of its later calls depends on an error that it has thrown');
  }
  const awaited = replay.awaited!;
  const cause = routine.stallCauses.get(awaited) ?? explain(awaited, routine.unmatched, call);
  const tail = check === 'result' ? [] : replay.toDiscardIfStuck();
  if (tail[0] !== undefined) {
    store.discardTails(tail);
    const note = { unrepeated: true };
    const hasKept = store.history.notesIn(routine.number, 'keeps').length > 0;
    if (hasKept && store.hasRoomFor(note)) store.appendNote(routine.number, note); // a full history fails at its next call
    job.space.session.warn(
      `job ${job.taskId} restarts and pays again from ${describe(tail[0])} on, because its handler did not repeat ` +
        `that call. ${cause}`,
    );
    return new Restart(`it did not repeat ${describe(tail[0])}`);
  }
  const hasModelCall = store.history.recordsWith('key').some(({ kind }) => kind === 'model');
  const hint = hasModelCall || cause === CHANGED_QUESTION ? '' : ` ${NO_MODEL_CALL}`;
  const message = divergence(routine, awaited, cause) + hint;
  return new DivergedError(call && !check ? `${message} ${HELD_PERMITS}` : message);
}

function divergence({ replay, execution }: Routine, awaited: HistoryRecord, cause: string): string {
  const { store, job, check, settings } = execution;
  const then = replay.nextStart();
  const after = then ? `, and ${describe(then)} comes after it` : '';
  const problem = `the handler did not repeat ${describe(awaited)} within ${settings.stallMs / 1000} s${after}. ${cause}`;
  if (check) return problem;
  if (otherBuilds(store).length > 0) return `${problem} Another build has recorded the job.`;
  if (settings.hasUndo) return `${problem} ${STARTS_OVER}`;
  let remedy = store.history.build === undefined ? NEEDS_OLD_CODE : NEEDS_OWN_BUILD;
  if (settings.version > 1)
    remedy = `raise version, keep the old code for \`jobVersion() <= ${store.version}\`, and retry it`;
  return (
    `${problem} If the job's code has changed, ${remedy}. ` +
    "Otherwise it may depend on a value that no step returned, such as the time, a tool's result or a " +
    'session: see "Replayable handlers" in the manual. To repeat all work from ' +
    'there, including side effects and approvals, run ' +
    `\`runstate retry ${job.taskId} --from-step ${awaited.ends ?? awaited.number}\`. ` +
    'If it is only slow, set a longer replayTimeout.'
  );
}

// ------------------------------------------------------------------ replay checks

/** The check of an unfinished job withholds a routine's last result, as the code after it may never have run. */
export function stopAtLastResult(routine: Routine, call: NotedCall): void {
  if (routine.execution.check === 'history' && !routine.replay.awaited) throw stopChecking(routine, call);
}

/** Ends a branch of a check that has nothing left to replay. Like a wait, it lets the others continue. */
export function stopChecking(routine: Routine, call: NotedCall): Interrupted {
  const { execution } = routine;
  if (execution.end.closed.aborted) return routine.interrupt();
  if (execution.check === 'result') {
    return routine.interrupt(
      new DivergedError(`the handler comes to ${describe(call)}, which has no recorded result.`),
    );
  }
  routine.pause(call.kind, now() + DELAY_MS_MAX);
  return routine.interrupt();
}
