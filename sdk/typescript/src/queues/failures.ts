/** What a failure hook gets, and the handler that reads it. The input of a hook's job is only an ID. */

import { unpack } from '../core/values/payloads.js';
import type { AnyFunction } from '../core/work/call-tracking.js';
import { routines } from '../durable/state/routines.js';
import { ConfigError, NonRetryableError, NotFoundError } from '../errors.js';
import { readStepsToUndo, type StepToUndo } from './jobs/job-steps.js';

/** The cluster submits the jobs of all hooks in the run of this name. */
export const HOOKS_RUN = 'runstate.hooks';

/** A job that has ended without success, as its queue's `onFailure` hook gets it. */
export interface Failure<I = unknown> {
  /** The ID that the job's handler saw in `context().jobId`. A retry keeps it. */
  jobId: string;
  state: 'failed' | 'cancelled' | 'expired';
  /**
   * The error of a failed job. Otherwise the reason, such as `'cancelled'`, `'scope_cancelled'` for a run that has ended,
   * `'group_finalized'` for a `gather` that no longer needs it, or `'deadline'`.
   */
  reason: string;
  /** The name of the budget that refused its last attempt. */
  budget: string | null;
  input: I;
  /** The tags of its run. */
  tags: Readonly<Record<string, string>>;
  /**
   * With `undo: true`, its steps at any depth, newest first. A step that has not succeeded may still have had its effect.
   * Without `undo`, the array is empty.
   */
  steps: StepToUndo[];
  /** The name of the step whose error has failed the job. For nested steps, it is the outermost. */
  step?: string;
}

/** Returns the handler of a hook's queue. A job that has ended cannot change, so reading it needs no step. */
export function hookHandler(hook: AnyFunction, undo: boolean): AnyFunction {
  const handler = async (): Promise<unknown> => (hook as (failure: Failure) => unknown)(await readFailure(undo));
  return Object.defineProperty(handler, 'name', { value: hook.name || 'onFailure' });
}

async function readFailure(undo: boolean): Promise<Failure> {
  const { job, store } = routines.getStore()!.execution;
  const { space, message, lease } = job.delivery;
  const { token } = lease.proof;
  const read = () =>
    space.call('GET /messages/{messageId}/failure', { params: { messageId: message.id }, query: { token } });
  const found = await store.retry(read).catch((error: unknown) => {
    throw error instanceof NotFoundError ? new NonRetryableError(error.message) : error;
  });
  // Its success would let the job start over, although nothing was undone.
  if (found.undo && !undo) {
    throw new ConfigError(
      `the hook must undo the steps of job ${found.taskId}, but this worker defines it without undo: true. ` +
        'Deploy the code that has that option',
    );
  }
  return {
    jobId: found.jobId,
    state: found.state.toLowerCase() as Failure['state'],
    reason: found.reason,
    budget: found.cause?.budget ?? null,
    input: await unpack(space, found.input, { signal: job.signal, waitsOutOutage: true }),
    tags: found.tags,
    steps: found.undo ? await store.retry(() => readStepsToUndo(space, found.taskId, token, job.signal)) : [],
    ...(found.step !== undefined && { step: found.step }),
  };
}
