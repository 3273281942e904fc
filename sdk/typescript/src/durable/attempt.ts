/** One attempt at a durable job: runs its handler from its first line, and ends the attempt. */

import { now, timings } from '../core/runtime/clock.js';
import { onAbort } from '../core/runtime/signals.js';
import type { Task } from '../core/waits/tasks.js';
import { Region, regions } from '../core/work/regions.js';
import { causesOf, followsFailedJob, RetryLater } from '../core/work/verdicts.js';
import { DivergedError, LeaseLostError } from '../errors.js';
import { hashText } from '../streams/job-streams.js';
import {
  afterError,
  endsAttempt,
  findUnread,
  forgetRestart,
  isFinal,
  restartAfter,
  verdictOn,
} from './engine/failures.js';
import { HANDLER, type History, type HistoryRecord, isStart } from './history/rules.js';
import { Pauser, reportOpenWaits } from './other-jobs/job-waits.js';
import { type HandlerEnd, Phase } from './state/attempt-end.js';
import { nextTry, reportTry } from './state/identity.js';
import { limitRestart, Restart } from './state/restarts.js';
import { type Execution, Routine, runningAttempts, THROWN } from './state/routines.js';
import { runFunction } from './step.js';
import { binders } from './through.js';

const ENDED = 'the attempt has ended, and the next one resumes from the history';

/** The labels of the meters that instrument this process, until any meter sees a call. */
export const idleMeters = new Set<string>();

let hasUnsettledCall = false;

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
        showFailedSteps(routine, error, failed);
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

// ------------------------------------------------------------------ the handler has returned

/** Writes the notes on which a handler's result depends, or else interrupts the attempt. */
function writeLastNotes(routine: Routine): void {
  try {
    routine.results.write();
  } catch (full) {
    routine.execution.end.stop(full);
  }
  try {
    if (routine.execution.store.keepMs) routine.facts.write();
  } catch {
    // Only an offline replay needs them, so they fail no job.
  }
}

/**
 * Warns if a job has succeeded although the meter that instruments its process has never seen a model call.
 *
 * That is the only sign of a call that no hook can see, such as one in a subprocess or over gRPC. A job that has waited
 * for other jobs may have left its model calls to them.
 */
function warnOfIdleMeters({ job, store: { history }, check, settings }: Execution): void {
  if (idleMeters.size === 0 || check || settings.isHook) return; // a hook rarely calls a model
  const hasModelCall = history.recordsWith('key').some(({ kind }) => kind === 'model');
  if (hasModelCall || history.recordsWith('child').length > 0) return;
  for (const label of idleMeters) {
    job.space.session.warn(
      `${label}: job ${job.taskId} has succeeded, but no model call of this process has reached a meter. If the job ` +
        'calls a model in a subprocess, over gRPC or through a library with its own HTTP code, that is neither ' +
        'limited nor charged. Use meter.endpoint or meter.call for it.',
    );
  }
  idleMeters.clear();
}

/**
 * Shows a handler's result if it is the withheld text of a response, which an earlier attempt may have received.
 *
 * No record names this part, so if the job does not succeed after all, its next attempt resets it.
 */
function showResult({ store: { stream, history }, check }: Execution, result: unknown): void {
  if (stream === undefined || check || typeof result !== 'string') return;
  const digest = hashText(result);
  const call = history.recordsWith('withheldText').find(({ body }) => body.withheldText === digest);
  if (call === undefined) return;
  const step = history.recordsWith('key').find(({ number }) => number === call.parent)?.name ?? '';
  stream.newCall(step, call.parent).add('model').set(result);
}

// ------------------------------------------------------------------ the handler has thrown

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

type FailedStep = [start: HistoryRecord, outcome: HistoryRecord];

function findFailedSteps(history: History): FailedStep[] {
  return history.recordsWith('key').flatMap((start): FailedStep[] => {
    const outcome = history.outcomeOf(start);
    return start.kind === 'step' && outcome?.failed ? [[start, outcome]] : [];
  });
}

/**
 * Shows which steps have failed an attempt, although their errors are discarded so that they run again.
 *
 * It copies those of the `failed` outcomes that are gone. For a hook, it names the step that caused `error`.
 */
function showFailedSteps(handler: Routine, error: unknown, failed: FailedStep[]): void {
  const { job, store } = handler.execution;
  for (const [start, { body }] of failed) {
    // An outcome would withdraw the questions that the step's next run must find open.
    if (store.history.outcomeOf(start) || hasOpenWait(store.history, start)) continue;
    const { name, number: ends, parent } = start;
    store.appendForReaders({ kind: 'outcome', parent: parent || undefined, name, ends, failed: true }, body);
  }
  const { blamed } = verdictOn(handler.execution, error);
  const name = [blamed, ...causesOf(error)].map((each) => handler.errors.get(each)?.name).find(Boolean);
  if (job.delivery.message.hasHook && name) store.appendForReaders({ kind: 'note', name }, {});
}

function hasOpenWait(history: History, start: HistoryRecord): boolean {
  if (history.outcomeOf(start)) return false;
  const nested = history.recordsIn(start.number).filter(isStart);
  return start.kind === 'wait' || nested.some((each) => hasOpenWait(history, each));
}

// ------------------------------------------------------------------ the attempt is interrupted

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

// ------------------------------------------------------------------ lost slots
//
// A job may wait forever for a limiter, because the interrupted model call of another job has its slot. The SDK cannot
// see such a limiter. It only sees that it has left a call unsettled, and that a later job stands still.

/** Notes a model call that will never settle. Bound work returns its slot by itself. */
export function noteUnsettledCall(): void {
  hasUnsettledCall ||= binders.getStore() === undefined;
}

/** Watches a handler, which runs in `region`. This ends when its attempt is closed. */
function watchForLostSlot(execution: Execution, region: Region): void {
  const { job, jobWaits, end } = execution;
  const ms = timings.idleHandlerMs;
  const check = (): void => {
    const isWaiting = region.runningCount > 0 || jobWaits.size > 0 || job.otherWaits > 0 || job.holdsResources;
    if (!hasUnsettledCall || isWaiting || now() < region.activeAt + ms) return;
    if (execution.now() < execution.progressAt + ms) return; // an outage keeps a stuck replay from ending
    job.space.session.warnOnce(
      `job ${job.taskId} has made no call for ${ms / 1000} s. If it waits for a queue or a limiter that jobs share, such ` +
        'as p-limit, an interrupted model call may have kept the slot. Pass work to that limiter with ' +
        '`runstate.callThrough`, and restart the worker.',
      `lost slot ${job.delivery.mailboxId}`,
    );
  };
  const timer = setInterval(check, ms).unref();
  onAbort(end.closed, () => clearInterval(timer));
}
