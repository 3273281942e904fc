/** The status of a job, which `Job.status`, `Job.wake` and `Job.cancel` return. */

import type { Task } from '../operations/tasks.js';
import { runEvent, type RunEvent } from './events.js';

const STATES = {
  PENDING: 'waiting',
  RUNNING: 'running',
  SUCCEEDED: 'succeeded',
  FAILED: 'failed',
  CANCELLED: 'cancelled',
  EXPIRED: 'expired',
} as const;

/** The state of a job's latest generation. */
export interface JobStatus {
  id: string;
  /** A job is `delayed` by the `delay` of `send`, by its backoff or by `RetryLater`. */
  state: 'waiting' | 'delayed' | 'running' | 'succeeded' | 'failed' | 'cancelled' | 'expired';
  /** The number of attempts that it has used, including a running one. */
  attempt: number;
  partition: string | null;
  delayedUntil: Date | null;
  /** Why the job ended without a result, or else the error of its last failed attempt. */
  error: string | null;
  /** The latest event that its handler passed to `emit`. */
  event: RunEvent | null;
}

/** Returns why a failed job has failed. */
export function failureText({ outcomeReason = 'failed', lastError }: Task): string {
  if (outcomeReason === 'attempts_exhausted' && lastError) return `no attempts are left; last error: ${lastError}`;
  return outcomeReason.replace(/^(handler_error|budget_refused): /, '');
}

export function jobStatus(task: Task): JobStatus {
  const { id, state, attempt, partition = null, delayedUntil, lastError, outcomeReason, lastEvent } = task;
  return {
    id,
    state: delayedUntil === undefined ? STATES[state] : 'delayed',
    attempt,
    partition,
    delayedUntil: delayedUntil === undefined ? null : new Date(delayedUntil),
    error: state === 'FAILED' ? failureText(task) : (outcomeReason ?? lastError ?? null),
    event: lastEvent
      ? runEvent({ ...lastEvent, aggregate: { type: 'task', id }, payload: { data: lastEvent.data } })
      : null,
  };
}
