/** The status of a job, which `Job.status`, `Job.wake` and `Job.cancel` return. */

import type { Task } from '../../core/waits/tasks.js';
import { runEvent, type RunEvent } from '../../runs/events.js';

const STATES = {
  PENDING: 'waiting',
  RUNNING: 'running',
  SUCCEEDED: 'succeeded',
  FAILED: 'failed',
  CANCELLED: 'cancelled',
  EXPIRED: 'expired',
} as const;

/** The messages and other jobs that a job waits for. */
export interface WaitsFor {
  /** The topics on which it waits for a message. */
  topics: string[];
  /** The earliest deadline of those waits. */
  until: Date | null;
  /** The number of unfinished jobs that it waits for, including those of its gathers. */
  jobs: number;
}

/**
 * The state of a job's latest generation.
 *
 * `runId` and `firstId` are not enumerable, so a copy lacks them, and so does the result of a step. `JSON.stringify`
 * writes the `firstId` of a retried job.
 */
export interface JobStatus {
  id: string;
  /** `delayed` covers a paused job, a backoff and the `delay` of `send`. A `waiting` job is ready for a worker. */
  state: 'waiting' | 'delayed' | 'running' | 'succeeded' | 'failed' | 'cancelled' | 'expired';
  /** The number of attempts that it has used, including a running one. */
  attempt: number;
  partition: string | null;
  delayedUntil: Date | null;
  /** Why the job ended without a result, or else the error of its last failed attempt. */
  error: string | null;
  /** The latest event that its handler passed to `emit`. */
  event: RunEvent | null;
  /** The first ID of the job whose handler sent it. */
  parentId?: string;
  /** Present while it waits for a message or for other jobs. Only `status` reports it. */
  waitsFor?: WaitsFor;
  /** The quota, pool or budget for which its handler is waiting. Only `status` reports it. */
  limitedBy?: string;
  /** The ID of the job's run. A job of a `gather` is in a child run that the call has created. */
  readonly runId?: string;
  /** The job's ID before any retry. It is missing if the cluster did not store it at the last retry. */
  readonly firstId?: string;
}

/** Returns why a failed job has failed. */
export function failureText({ outcomeReason = 'failed', lastError }: Task): string {
  if (outcomeReason === 'attempts_exhausted' && lastError) return `no attempts are left; last error: ${lastError}`;
  return outcomeReason.replace(/^(handler_error|budget_refused): /, '');
}

export function jobStatus(task: Task): JobStatus {
  const { id, state, attempt, partition = null, delayedUntil, lastError, outcomeReason, lastEvent } = task;
  const status: JobStatus = {
    id,
    state: delayedUntil === undefined ? STATES[state] : 'delayed',
    attempt,
    partition,
    delayedUntil: delayedUntil === undefined ? null : new Date(delayedUntil),
    error: state === 'FAILED' ? failureText(task) : (outcomeReason ?? lastError ?? null),
    event: lastEvent
      ? runEvent({ ...lastEvent, aggregate: { type: 'task', id }, payload: { data: lastEvent.data } })
      : null,
    ...(task.parentId !== undefined && { parentId: task.parentId }),
    ...(task.waitsFor && { waitsFor: parseWaits(task.waitsFor) }),
    ...(task.limitedBy !== undefined && { limitedBy: task.limitedBy }),
  };
  // Enumerable properties would change the key of a recorded step that has a status among its arguments.
  return Object.defineProperties(status, {
    runId: { value: task.scopeId },
    firstId: { value: task.originId ?? (task.retryOf === undefined ? id : undefined) },
    ...(task.originId !== undefined && { toJSON: { value: () => ({ ...status, firstId: task.originId }) } }),
  });
}

function parseWaits({ messages, tasks, groups }: NonNullable<Task['waitsFor']>): WaitsFor {
  const deadlines = messages.flatMap(({ until }) => (until === null ? [] : [Date.parse(until)]));
  return {
    topics: [...new Set(messages.flatMap(({ topics }) => topics))],
    until: deadlines.length === 0 ? null : new Date(Math.min(...deadlines)),
    jobs: groups.reduce((sum, { pending }) => sum + pending, tasks.length),
  };
}
