/** Handles for jobs that were sent to a queue, and the errors of jobs that end without a result. */

import { type Abortable, checkOptions, type Duration, timeoutMs } from '../arguments.js';
import { StoppedError, TaskFailedError, TimeoutError } from '../errors.js';
import { isUnfinished, type Task, waitForTask } from '../operations/tasks.js';
import { now } from '../runtime/clock.js';
import type { Space } from '../session/space.js';
import type { Wire } from '../transport/routes.js';

/** The destination of a queue's jobs, and the resources that each requires. */
export interface Address {
  scopeId: string;
  mailboxId: string;
  requirements: Wire<'Requirements'> | undefined;
}

/** The key and input of a job. */
export interface JobRequest {
  taskKey: string;
  input: unknown;
}

export interface ResultOptions extends Abortable {
  /** The maximum wait. By default, there is no limit. */
  timeout?: Duration | undefined;
}

/** A job that was sent to a queue. Producers that send the same input in the same run get the same job. */
export class Job<R = unknown> {
  /** The ID of the job's task. */
  readonly id: string;
  readonly #space: Space;

  /** @internal */
  constructor(space: Space, id: string) {
    this.#space = space;
    this.id = id;
  }

  /**
   * Waits for the job to end, and returns its handler's result. A timeout or an abort does not cancel the job.
   *
   * @throws TaskFailedError The job failed, expired or was cancelled.
   * @throws StoppedError The run ended before the job did.
   * @throws TimeoutError The job did not end within `timeout`.
   */
  async result(options: ResultOptions = {}): Promise<R> {
    const { timeout, signal } = checkOptions(options, ['timeout', 'signal'], 'result');
    const ms = timeoutMs(timeout);
    const task = await waitForTask(this.#space, this.id, { until: now() + ms, signal });
    if (isUnfinished(task)) {
      throw new TimeoutError(
        `job ${this.id} has not ended within ${ms / 1000} s and was not cancelled. ` +
          'Check that a worker serves its queue, then wait again or raise timeout.',
      );
    }
    if (task.state !== 'SUCCEEDED') throw jobError(task);
    return task.outcome as R;
  }
}

/** Returns the error for a job that ended without a result. */
export function jobError({ id: jobId, state, outcomeReason }: Task): StoppedError | TaskFailedError {
  const reason = outcomeReason ?? state.toLowerCase();
  if (reason === 'scope_cancelled') {
    return new StoppedError(`job ${jobId} was cancelled because its run ended; send it again in a new run`);
  }
  const message = state === 'FAILED' ? reason.replace(/^handler_error: /, '') : `job ${jobId} is ${state}: ${reason}`;
  return new TaskFailedError(message, { jobId, reason });
}
