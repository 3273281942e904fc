/**
 * Waits for tasks, on behalf of task handles and queues.
 *
 * A retry reaches the jobs that its handler waits for. They inherit its time, so it reaches any depth.
 */

import { ConflictError, NotFoundError } from '../../errors.js';
import { now, sleep } from '../runtime/clock.js';
import type { Space } from '../session/space.js';
import type { BodyOf, Wire } from '../transport/routes.js';
import { type Poll, pollWhile, retryTransient, type Wait } from './long-poll.js';

const UNDO_POLL_MS = 1000; // while a hook has no job yet

export type Task = Wire<'TaskView'>;

export function isUnfinished({ state }: Pick<Task, 'state'>): boolean {
  return state === 'PENDING' || state === 'RUNNING';
}

/** Waits until a task has ended, or with `started` until it has left `PENDING`. Returns its last state. */
export function waitForTask(space: Space, taskId: string, wait: Wait, started?: true): Promise<Task> {
  const poll: Poll<Task> = (waitMs, options) =>
    space.call('GET /tasks/{taskId}', { params: { taskId }, query: { waitMs, started }, ...options });
  return pollWhile(space, poll, started ? ({ state }) => state === 'PENDING' : isUnfinished, wait);
}

// --------------------------------------------------------------------- retries

/** Returns whether a job has failed, and was sent before the retry. A retry thus reopens each job only once. */
export function isOldFailure({ state, createdAt }: Task, retriedAt: string | undefined): boolean {
  return state === 'FAILED' && retriedAt !== undefined && Date.parse(createdAt) < Date.parse(retriedAt);
}

/** A failure hook that has yet to undo the steps of a job. It has no `hookId` until the cluster has submitted it. */
export interface Undo {
  hookId: string | undefined;
}

/** Returns the ID of the job's successor, or the hook to wait for first. With neither, the job cannot run again. */
export async function reopen(
  space: Space,
  taskId: string,
  body: BodyOf<'POST /tasks/{taskId}/reopen'>,
  wait: Wait,
): Promise<{ successorId?: string; undo?: Undo }> {
  const send = () => space.call('POST /tasks/{taskId}/reopen', { params: { taskId }, body, signal: wait.signal });
  try {
    return { successorId: (await retryTransient(space, send, wait)).taskId };
  } catch (error) {
    if (!(error instanceof ConflictError)) throw error;
    const { reason, hookId } = error.details;
    return reason === 'undoing' ? { undo: { hookId: hookId as string | undefined } } : {};
  }
}

/**
 * Reports that the calling job gets a task's failure. It may replace the task, so a bulk retry must leave that out from
 * now on. Returns the ID of the successor if a retry came first.
 */
export async function receiveFailure(space: Space, task: Task, { signal }: Wait): Promise<string | undefined> {
  if (task.state !== 'FAILED' || task.parentId === undefined) return undefined;
  const send = () => space.call('POST /tasks/{taskId}/receive-failure', { params: { taskId: task.id }, signal });
  return (await retryTransient(space, send, { signal })).retriedAs;
}

/** Resolves when `reopen` is worth repeating, or when the wait is over. */
export async function waitForUndo(space: Space, { hookId }: Undo, wait: Wait): Promise<void> {
  if (hookId === undefined) return sleep(Math.min(UNDO_POLL_MS, (wait.until ?? Infinity) - now()), wait.signal);
  await waitForTask(space, hookId, wait).catch((error: unknown) => {
    if (!(error instanceof NotFoundError)) throw error;
  });
}
