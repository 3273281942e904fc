/** Runs a durable job's handler from its first line, and ends its attempt. */

import { onAbort } from '../core/runtime/signals.js';
import type { Task } from '../core/waits/tasks.js';
import { RetryLater } from '../core/work/delays.js';
import { Region, regions } from '../core/work/regions.js';
import { followsFailedJob } from '../core/work/verdicts.js';
import { DivergedError, LeaseLostError } from '../errors.js';
import { findUnread, forgetRestart, restartAfter } from './engine/failures.js';
import { HANDLER, type HistoryRecord, isStart } from './history/rules.js';
import { reportOpenWaits } from './other-jobs/job-waits.js';
import { Pauser } from './other-jobs/pauses.js';
import { type HandlerEnd, Phase } from './state/attempt-end.js';
import { findFailedSteps, showFailedSteps } from './state/failed-steps.js';
import { nextTry, reportTry } from './state/identity.js';
import { limitRestart, Restart } from './state/restarts.js';
import { type Execution, Routine, runningAttempts, THROWN } from './state/routines.js';
import { showResult } from './state/streaming.js';
import { afterError, endsAttempt, isFinal, runFunction, verdictOn } from './tries.js';
import { warnOfIdleMeters } from './warnings/idle-meters.js';
import { watchForLostSlot } from './warnings/lost-slots.js';

const ENDED = 'the attempt has ended, and the next one resumes from the history';

/** Runs a handler from its first line. Returns its result, or throws what the attempt ends with. */
export async function runHandler(execution: Execution, handler: () => Promise<unknown>): Promise<unknown> {
  const { job, store, settings, end } = execution;
  const routine = new Routine(execution);
  const region = new Region(job.signal, execution.end.closed, settings.stallMs);
  execution.region = region;
  const cancelWarning = warnIfHeldUp(execution);
  const pauser = new Pauser(routine, region);
  job.resources = []; // a pause releases those of the queue
  watchForLostSlot(execution, region);
  runningAttempts.add(execution);
  onAbort(execution.end.closed, () => runningAttempts.delete(execution));
  const [outcome] = await Promise.allSettled([regions.run(region, () => runFunction(routine, handler))]);
  const error: unknown = outcome.status === 'rejected' ? outcome.reason : undefined;
  const how = endOf(routine, outcome);
  if (how === 'returned' && end.phase === Phase.OPEN && !execution.check) writeLastNotes(routine);
  if (routine.pauses.length > 0 && how !== 'failed') forgetRestart(routine);
  const unread = how === 'failed' && !isFinal(execution, error) && findUnread(routine);
  execution.hasLeftCalls = region.runningCount > 0;
  end.noteHandlerEnd(how);
  await region.drain();
  cancelWarning();
  pauser.stop();
  reportOpenWaits(execution);
  if (!job.signal.aborted) await store.flushed;
  if (outcome.status === 'fulfilled' && end.hasSucceeded) {
    warnOfIdleMeters(execution);
    showResult(execution, outcome.value);
    return outcome.value;
  }
  job.signal.throwIfAborted();
  if (execution.conclude() === undefined && outcome.status === 'rejected') {
    // The handler's error is not recorded, so it needs a restart only if another version may follow.
    if (unread && nextTry(execution)) {
      await regions.run(region, () => restartAfter(routine, error, unread)).catch(() => {});
    }
    if (end.interrupt === undefined) afterError(routine, error);
    await store.flushed;
    if (end.interrupt === undefined) {
      const failed = findFailedSteps(store.history);
      await noteFailure(routine, error);
      if (!(endsAttempt(error) || execution.check)) {
        showFailedSteps(routine, error, verdictOn(execution, error).blamed, failed);
        await store.flushed;
      }
      throw error;
    }
  }
  throw await finalInterrupt(execution).finally(() => job.abort(new LeaseLostError(ENDED), ['BY_WORKER', ENDED]));
}

function endOf({ state }: Routine, outcome: PromiseSettledResult<unknown>): HandlerEnd {
  if (outcome.status === 'fulfilled') return 'returned';
  if (!THROWN.has(state)) return 'interrupted';
  return endsAttempt(outcome.reason) ? 'raised' : 'failed';
}

/** Writes the notes on which a handler's result depends, or else interrupts the attempt. */
function writeLastNotes(routine: Routine): void {
  try {
    routine.results.write();
  } catch (full) {
    routine.execution.end.stop(full);
  }
}

/** Returns what an interrupted attempt ends with. */
async function finalInterrupt(execution: Execution): Promise<Error> {
  const { job, store } = execution;
  let ending = execution.end.interrupt as Error;
  const note = ending instanceof DivergedError && nextTry(execution);
  if (note) reportTry(execution, note);
  const isNoted = note && (await store.append({ kind: 'note' }, note).catch(() => {}));
  if (isNoted) ending = new Restart('it tries another version');
  if (!(ending instanceof Restart) || execution.check) return ending;
  ending = limitRestart(store, job, ending, execution.idleRestarts);
  await store.flushed;
  return ending;
}

/** Discards the tails. Warns if the attempt changed nothing, because the next one may then end the same way. */
async function noteFailure(routine: Routine, error: unknown): Promise<void> {
  const { job, store } = routine.execution;
  const isFailure = !endsAttempt(error);
  const changed = isFailure && ((await routine.discardTails()) || store.history.doubtedIn(HANDLER).length > 0);
  // A stall may have had another cause, so the next attempt withholds the errors again.
  if (isFailure) store.discard(store.history.recordsWith('keeps'));
  const records = store.history.recordsIn(HANDLER);
  if (changed || store.hasAppended || !records.some(({ kind }) => kind === 'step')) return;
  const replayed = records.filter(({ number }) => number < (routine.replay.awaited?.number ?? Infinity));
  const isTypo = error instanceof ReferenceError;
  const hasFinalChild = !followsFailedJob(error) && hasHandledFailedJob(records);
  if (isFailure && !isTypo && (hasFinalChild || replayed.some(({ kind, failed }) => kind === 'model' || failed))) {
    job.space.session.warn(
      `job ${job.taskId} failed after it had only replayed its history. A response or an error that a step follows is ` +
        `final. If one is the cause, find it with \`runstate explain ${job.taskId} --content\`, and retry with ` +
        "--from-step, from the first step that the job has undone if there is one. If the handler's code is the " +
        'cause, fix it and retry without that option.',
    );
  } else if (error instanceof RetryLater) {
    job.space.session.warnOnce(
      `job ${job.taskId} threw RetryLater after it had only replayed its history. A finished step returns the same ` +
        'result every time. To poll one, throw RetryLater inside it, or call it in a loop with ' +
        '`receive(topic, { timeout })`.',
      `only replayed ${job.delivery.mailboxId}`,
    );
  }
}

function hasHandledFailedJob(records: readonly HistoryRecord[]): boolean {
  const followed = records.slice(0, records.findLastIndex(isStart));
  return followed.some(({ body }) => 'task' in body && (body.task as Task).state !== 'SUCCEEDED');
}

/** Warns of a step that may await an interrupted call forever. Ending it could repeat a step that is only slow. */
function warnIfHeldUp(execution: Execution): () => void {
  const { job, end, jobWaits } = execution;
  const { stallMs } = execution.settings;
  const warning =
    `job ${job.taskId} has waited ${stallMs / 1000} s for its running steps and model calls, to end its attempt. A ` +
    'step never finishes if it needs a lock or a promise of code that has paused, such as a caller of receive().';
  const warn = (): unknown =>
    job.signal.aborted ||
    [...jobWaits].some(({ isBlocked, routine }) => isBlocked && routine.parent) ||
    job.space.session.warn(warning);
  let cancel = (): void => {};
  onAbort(end.closed, () => {
    const deadline = execution.now() + stallMs;
    cancel = execution.watchDeadline(() => deadline, warn);
  });
  return () => cancel();
}
