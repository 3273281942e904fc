/** The life cycle of a wait for other jobs: its deadline, its long polls, and what it leaves for a postponement. */

import { now } from '../../core/runtime/clock.js';
import { LinkedController } from '../../core/runtime/signals.js';
import type { Space } from '../../core/session/space.js';
import type { Task } from '../../core/waits/tasks.js';
import { callingJob } from '../../core/work/job-context.js';
import { regions } from '../../core/work/regions.js';
import { HANDLER } from '../history/rules.js';
import { Phase, type Target, TARGETS_MAX } from '../state/attempt-end.js';
import type { Execution, JobWait, Routine } from '../state/routines.js';

interface WaitOptions {
  space: Space;
  name: string;
  timeoutMs: number;
  canYield?: boolean;
  hasCallbacks?: boolean;
}

/** Runs the live part of a call, which must abort with `released`. `name` is unique in its routine. */
export async function withJobWait<T>(
  routine: Routine,
  { space, name, timeoutMs, canYield = false, hasCallbacks = false }: WaitOptions,
  work: (wait: JobWait) => Promise<T>,
): Promise<T> {
  const { job, store, jobWaits } = routine.execution;
  const wait: JobWait = {
    routine,
    name: `${job.taskId} ${job.delivery.message.attempt} ${name}`, // a failed attempt gets a new timeout
    isLocal: callingJob(space) !== undefined,
    canYield,
    since: now(),
    expiresAt: Infinity,
    until: Infinity,
    isResumed: false,
    isOverdue: false,
    targets: [],
    isBlocked: false,
    evaluations: 0,
    isCleared: false,
    released: new LinkedController(),
  };
  if (timeoutMs < Infinity) {
    const clusterMs = await regions.getStore()!.track(space.connection.transport.clusterTime());
    const note = store.history.notesIn(routine.number, 'deadline').find(({ body }) => body.deadline === wait.name);
    wait.isResumed = note !== undefined;
    wait.until = note ? (note.body.until as number) : (clusterMs + timeoutMs) / 1000;
    wait.isOverdue = hasCallbacks && wait.isResumed && 1000 * wait.until <= clusterMs;
    wait.expiresAt = now() + 1000 * wait.until - clusterMs;
  }
  // Nobody awaits what a step has left behind.
  if (routine.state === 'running' || routine.number === HANDLER) jobWaits.add(wait);
  try {
    return await work(wait);
  } catch (error) {
    throw wait.released.signal.aborted ? routine.interrupt() : error;
  } finally {
    // Even a wait that has ended must wake the job if its caller can no longer act on that.
    const isUnneeded = routine.isOrphaned && routine.pauses.length === 0;
    if (isUnneeded || (routine.phase < Phase.CLOSED && !wait.released.signal.aborted)) {
      jobWaits.delete(wait);
      routine.execution.end.noteJobEnded();
    }
  }
}

/** Keeps the job from pausing for a gather. The work does not count as running, because `accept` may never return. */
export function evaluating<T>(wait: JobWait | undefined, work: Promise<T>): Promise<T> {
  if (wait === undefined) return work;
  wait.evaluations++;
  return work.finally(() => {
    wait.routine.execution.noteProgress();
    wait.evaluations--;
  });
}

/** Returns whether a job has ended only after a deadline that passed during a pause. */
export function isLate(wait: JobWait | undefined, { endedAt }: Task): boolean {
  return wait?.isResumed === true && endedAt !== undefined && Date.parse(endedAt) / 1000 > wait.until;
}

/** Passes on a long poll. Only meanwhile can the job pause for the wait. */
export async function block<T>(wait: JobWait, targets: readonly Target[], poll: Promise<T>): Promise<T> {
  wait.targets = targets;
  wait.isBlocked = true;
  try {
    const found = await poll;
    wait.released.signal.throwIfAborted(); // or the caller would go on as if there were no pause
    return found;
  } finally {
    wait.isBlocked = false;
  }
}

/** Tells the attempt's end what the open waits wait for, and notes what they need in order to resume. */
export function reportOpenWaits({ job, jobWaits, end }: Execution): void {
  const awaited = [...jobWaits].flatMap(({ isLocal, targets }) => (isLocal ? targets : []));
  end.noteAwaited(awaited);
  if (!end.isPausing) return;
  try {
    jobWaits.forEach(noteDeadline);
  } catch (full) {
    end.stop(full);
  }
  const count = awaited.length + end.keptCount;
  if (count <= TARGETS_MAX) return;
  job.space.session.warnOnce(
    `job ${job.taskId} pauses while it waits for ${count} jobs, of which only the first ${TARGETS_MAX} can ` +
      'wake it. Use `gather` for so many.',
    `too many targets ${job.delivery.mailboxId}`,
  );
}

function noteDeadline(wait: JobWait): void {
  const { routine, name, until } = wait;
  const { execution } = routine;
  if (execution.check) return;
  if (execution.settings.pauseMs === undefined && !wait.released.signal.aborted) {
    return warnOfLostTimeout(wait, "It starts again at each wake, unless you set the queue's pauseAfter.");
  }
  routine.results.write();
  if (until === Infinity) return;
  // If its `accept` waits for a message, a wake would change nothing.
  if (wait.isOverdue && routine.topics.length > 0) {
    return warnOfLostTimeout(wait, 'It fires only after `accept` has its message. Give that `receive` a timeout.');
  }
  execution.end.noteDeadline(wait, wait.expiresAt);
  if (!wait.isResumed) execution.store.appendNote(routine.number, { deadline: name, until });
}

function warnOfLostTimeout({ routine, until, targets }: JobWait, remedy: string): void {
  const { job } = routine.execution;
  if (until === Infinity || targets.length === 0) return;
  job.space.session.warnOnce(
    `job ${job.taskId} pauses for a message, so the timeout of its wait for another job does not fire. ${remedy}`,
    `lost timeout ${job.delivery.mailboxId}`,
  );
}
