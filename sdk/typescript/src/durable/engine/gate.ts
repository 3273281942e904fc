/**
 * The gate that every new step, try, wait, question and model call passes.
 *
 * A call counts as running from the gate until its outcome is written, so an attempt that ends waits for it. Otherwise a
 * sibling's error could discard the reply that the call depends on, or the work could run without being recorded.
 */

import { setImmediate } from 'node:timers/promises';
import { now, sleep, timings } from '../../core/runtime/clock.js';
import { whenAborted } from '../../core/runtime/signals.js';
import { regions } from '../../core/work/regions.js';
import { RetryLater } from '../../core/work/verdicts.js';
import { describe } from '../history/divergence.js';
import { HANDLER, type HistoryRecord } from '../history/rules.js';
import { Phase } from '../state/attempt-end.js';
import { LEFT_BEHIND, Restart } from '../state/restarts.js';
import { deferredSlots, type NotedCall, OTHER_JOBS, type Routine, THROWN } from '../state/routines.js';
import { discardDoubted } from './failures.js';
import { openStart, stopChecking, waitForTurn } from './turns.js';

const SPREAD_MS = 100; // that an error may take to end its routine

/** Runs new work once it may start. A check enters only a step whose `start` has records, and an offline replay none. */
export async function live<T>(
  routine: Routine,
  call: NotedCall,
  work: () => Promise<T>,
  start?: HistoryRecord,
): Promise<T> {
  const { store, check, end, job } = routine.execution;
  await waitForTurn(routine, undefined, call, undefined, openStart(routine, start));
  // A job that has succeeded has left such a step behind, and does so again.
  const { endState } = store.history;
  const hasSucceeded = check === 'result' && (endState === undefined || endState === 'SUCCEEDED');
  if (hasSucceeded && start) await sleep(routine.execution.settings.stallMs, end.closed).catch(() => {});
  if (check && !(start && store.history.hasCalls(start.number) && !endState)) throw stopChecking(routine, call);
  for (const request of deferredSlots.getStore() ?? []) await Promise.race([request(), whenAborted(end.closed)]);
  // Otherwise a crash could lose the reply that asked for the work.
  if (call.kind !== 'model') await waitForResponses(routine);
  // It counts as running, or a wait in another branch would leave this one behind.
  if (routine.errorAt !== undefined) await regions.getStore()!.track(letErrorSpread(routine));
  if (job.delivery.lease.isInGrace) await confirm(routine);
  refuseIfEnded(routine, call, start);
  if (routine.phase >= Phase.CLOSED) {
    warnIfLeftBehind(routine, call);
    throw routine.interrupt();
  }
  checkAttempt(routine);
  discardDoubted(routine);
  if (call.kind !== 'model') routine.prepareStart();
  return routine.during(regions.getStore()!.track(routine.replay.awaited ? runAhead(routine, work) : work()));
}

/** The replay is not stuck while a step that has overtaken may yet free its permit. */
function runAhead<T>(routine: Routine, work: () => Promise<T>): Promise<T> {
  routine.runningAhead++;
  return work().finally(() => {
    routine.runningAhead--;
    routine.execution.noteProgress();
  });
}

/**
 * Waits until an error has had time to end the routine.
 *
 * Otherwise the branch that gets the failed one's permit would start a step, which makes the error final. A branch could
 * also start one while the error is being written. A replay gets that error at once, and may abort the branch before it
 * comes to the step.
 */
async function letErrorSpread(routine: Routine): Promise<void> {
  for (let at = routine.errorAt; at !== undefined && routine.phase < Phase.CLOSED; at = routine.errorAt) {
    const ms = routine.unwrittenErrors > 0 ? SPREAD_MS : Math.max(at + SPREAD_MS - now(), 0);
    await sleep(ms, routine.execution.end.closed).catch(() => {});
    await setImmediate();
    if (routine.errorAt === at && routine.unwrittenErrors === 0) routine.errorAt = undefined;
  }
}

/** Waits until a step, which still counts as running, may start another try. */
export async function admitNextTry(routine: Routine): Promise<void> {
  const { execution } = routine;
  const { lease } = execution.job.delivery;
  if (lease.isInGrace) await confirm(routine);
  // The step is a call in progress, so it may finish although the step around it has thrown.
  if (execution.end.closed.aborted || lease.isLost || routine.phase === Phase.UNWINDING) throw routine.interrupt();
  checkAttempt(routine);
}

/** Another worker may have the job if its lease has expired. Not every call begins with a write that finds out. */
function confirm(routine: Routine): Promise<void> {
  const { job } = routine.execution;
  return routine.guard(job.confirm(job.signal));
}

function checkAttempt(routine: Routine): void {
  const { settings, store } = routine.execution;
  throwIfCutShortByCap(routine);
  if (settings.isStopping?.()) throw routine.interrupt(new RetryLater(0));
  try {
    store.requireRoom();
  } catch (error) {
    throw routine.interrupt(error);
  }
}

/** Stops a branch that has outlived its step. If the step has returned, only the branch's waits are refused. */
export function refuseIfEnded(routine: Routine, call: NotedCall, start?: HistoryRecord): void {
  const { job } = routine.execution;
  const isWait = call.kind === 'wait' || call.kind === 'question';
  if (routine.number === HANDLER || !(THROWN.has(routine.state) || (isWait && routine.isOrphaned))) return;
  const hasNextTry = routine.lineage.some(({ state }) => state === 'threw');
  if (start === undefined && !hasNextTry) {
    job.space.session.warnOnce(
      `job ${job.taskId} has stopped a branch before ${describe(call)}, because the step that had started the branch ` +
        'has ended. To let all branches finish, await them in that step.',
      `leftover branch ${job.delivery.mailboxId}`,
    );
  }
  throw routine.interrupt();
}

/**
 * With `failAtCap`, records nothing more of a routine that has caught the refusal of a spent budget.
 *
 * A replay would not meet the refusal again, so the job would succeed with what the routine had made of it.
 */
export function throwIfCutShortByCap(routine: Routine): void {
  if (routine.execution.job.failsAtCap && routine.refusals.cap) throw routine.interrupt(routine.refusals.cap);
}

/** Waits until open streams are recorded, and warns of one that nobody reads meanwhile. */
async function waitForResponses({ responses, execution: { job } }: Routine): Promise<void> {
  const ms = timings.unreadStreamMs;
  const awaited = [...responses.keys()];
  const check = (): void => {
    if (!awaited.some((each) => responses.get(each)?.isUnreadFor(ms))) return;
    job.space.session.warnOnce(
      `job ${job.taskId} cannot start a step or a wait until a model's stream has ended, and nothing reads that ` +
        'stream meanwhile. Read it to its end or close it first, and call no step or `receive` inside its loop.',
      `unread stream ${job.delivery.mailboxId}`,
    );
  };
  const timer = awaited.length > 0 ? setInterval(check, ms).unref() : undefined;
  await Promise.allSettled(awaited);
  clearInterval(timer);
}

/** Reports a call that is refused only because it came too late after a wait. */
function warnIfLeftBehind(routine: Routine, { name }: NotedCall): void {
  const { job, settings, store, end } = routine.execution;
  if (!end.isPausing) return;
  if (end.restartsForLateCalls(store.hasAppended)) end.noteRestart(new Restart(LEFT_BEHIND));
  if (end.restart) return;
  const awaited = routine.lineage.at(-1)!.topics.length > 0 ? 'a message' : OTHER_JOBS;
  job.space.session.warn(
    `job ${job.taskId} pauses for ${awaited}, so its parallel call of '${name}' starts only at its next wake. After ` +
      `a wait, other branches continue only while they run steps, model calls or \`once\`, and for ${settings.stallMs / 1000} s. ` +
      'Put each tool and all other slow work into a step, or set a longer replayTimeout.',
  );
}
