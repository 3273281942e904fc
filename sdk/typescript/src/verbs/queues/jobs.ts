/**
 * Handles for jobs that were sent to a queue, and the errors of jobs that end without a result.
 *
 * A retry creates a new task, the job's next generation, and links the failed one to it. A handle follows those links.
 */

import { type Abortable, checkOptions } from '../../arguments.js';
import { type Duration, timeoutMs } from '../../durations.js';
import { type ErrorFields, NotFoundError, RunstateError, StoppedError, TimeoutError } from '../../errors.js';
import { retryWhileBusy } from '../../operations/batch.js';
import { waiting } from '../../operations/deadlocks/tracking.js';
import { waitingForQueue } from '../../operations/queues/deliveries.js';
import type { Wait } from '../../operations/long-poll.js';
import { isReference, unpack } from '../../operations/payloads.js';
import { isUnfinished, type Task, waitForTask } from '../../operations/queues/tasks.js';
import { now } from '../../runtime/clock.js';
import type { Space } from '../../session/space.js';
import type { Wire } from '../../transport/routes.js';
import { isOwnSignal } from '../context.js';

/** The destination of a queue's jobs, and the resources that each requires. */
export interface Address {
  scopeId: string;
  mailboxId: string;
  requirements: Wire<'Requirements'> | undefined;
  /** Whether the queue has its own `retryDelaySeconds`. */
  hasRetryDelay: boolean;
  /** Whether an update of the queue has replaced the requirements that this program declares. */
  requirementsReplaced: boolean;
  /** Set if the jobs are sent under `use`, so that their handlers work in this run. */
  useRun: true | undefined;
}

/** The key, input and label of a job. */
export interface JobRequest {
  taskKey: string;
  input: unknown;
  label: string | undefined;
}

/** Returns the request fields of a job. Feature level 1 has no labels. */
export function jobFields(
  job: JobRequest,
  { requirements, useRun }: Address,
  featureLevel: number,
): JobRequest & Pick<Address, 'requirements' | 'useRun'> {
  return { ...job, label: featureLevel >= 2 ? job.label : undefined, requirements, useRun };
}

export interface ResultOptions extends Abortable {
  /** The maximum wait. By default, there is no limit. */
  timeout?: Duration | undefined;
}

/** A job that was sent to a queue. Producers that send the same input in the same run get the same job. */
export class Job<R = unknown> {
  /** The ID of the job's task. It changes when the handle finds that the job was retried. */
  id: string;
  readonly #space: Space;
  readonly #mailboxId: string;

  /** @internal */
  constructor(space: Space, id: string, mailboxId: string) {
    this.#space = space;
    this.id = id;
    this.#mailboxId = mailboxId;
  }

  /**
   * Waits for the job to end, and returns its handler's result. After a retry, it waits for the new generation.
   *
   * A timeout or an abort does not cancel the job.
   *
   * @throws TaskFailedError The job failed, expired or was cancelled.
   * @throws StoppedError The run ended before the job did.
   * @throws TimeoutError The job did not end within `timeout`.
   * @throws NotFoundError The job has been purged. A `ttl` purges it 15 minutes after it has passed.
   */
  async result(options: ResultOptions = {}): Promise<R> {
    const { timeout, signal } = checkOptions(options, ['timeout', 'signal'], 'result');
    const ms = timeoutMs(timeout);
    const until = now() + ms;
    const wait = { target: () => ({ taskId: this.id }), until, signal, abortable: isOwnSignal(signal) };
    const untilEnded = async (signal: AbortSignal | undefined): Promise<Task> => {
      const task = await this.#latest({ until, signal });
      if (!isUnfinished(task)) return task;
      throw new TimeoutError(
        `job ${this.id} has not ended within ${ms / 1000} s and was not cancelled. ` +
          'Check that a worker serves its queue in its run or an ancestor, then wait again or raise timeout.',
      );
    };
    const task = await waitingForQueue(this.#mailboxId, () => waiting(this.#space, wait, untilEnded));
    if (task.state !== 'SUCCEEDED') throw jobError(this.#space, task);
    return jobResult(task) as R;
  }

  /**
   * Runs a failed job again, as a new generation with all its attempts, and returns this handle.
   *
   * Nothing changes if the job is waiting or running, for example because another process has retried it. A job of a
   * `gather` call runs again in the run that made the call.
   *
   * @throws ConflictError The job succeeded, expired or was cancelled, or its run has ended.
   * @throws ConfigError The cluster is at feature level 1.
   */
  async retry(options: Abortable = {}): Promise<this> {
    const [space, { signal }] = [this.#space, checkOptions(options, ['signal'], 'retry')];
    await space.requireLevel(2, 'retrying a job', signal);
    const task = await this.#latest({ until: now(), busyUntil: Infinity, signal });
    if (isUnfinished(task)) return this;
    const params = { taskId: task.id };
    const retried = await retryWhileBusy(
      space,
      (options) => space.call('POST /tasks/{taskId}/retry', { params, ...options }),
      signal,
    );
    this.id = retried.taskId;
    return this;
  }

  /** Returns the latest generation when it has ended, or when the wait is over. */
  async #latest(wait: Wait): Promise<Task> {
    for (;;) {
      const task = await waitForTask(this.#space, this.id, wait).catch((error: unknown) => {
        if (!(error instanceof NotFoundError)) throw error;
        throw new NotFoundError(
          `failed to read job ${this.id}: it has been purged, after its ttl or retention period or with its run; ` +
            "read results sooner or raise the queue's ttl, or send the input again to run it again",
          error,
        );
      });
      if (task.retriedAs === undefined) return task;
      this.id = task.retriedAs;
    }
  }
}

/** The optional fields of a `TaskFailedError`. */
export interface TaskFailedFields<I = unknown, R = unknown> extends ErrorFields {
  jobId?: string;
  reason?: string;
  job?: Job<R>;
  input?: I;
  label?: string;
  attempts?: number;
  traceback?: string;
}

/** A job failed, or a `gather` cannot get enough results. */
export class TaskFailedError<I = unknown, R = unknown> extends RunstateError {
  protected static override readonly defaults = { name: 'TaskFailedError', code: 'TASK_FAILED' };
  declare name: 'TaskFailedError';

  /** The ID of the failed job, if the error is about one. */
  readonly jobId: string | undefined;
  /** Why it failed. */
  readonly reason: string;
  /** The job, whose `retry` method runs it again. */
  readonly job: Job<R> | undefined;
  /** The job's input, if the cluster has kept it. */
  readonly input: I | undefined;
  /** A short, readable form of the input. */
  readonly label: string | undefined;
  /** The number of attempts that the job used. */
  readonly attempts: number;
  /** The worker's stack trace of the last error. */
  readonly traceback: string | undefined;

  constructor(message: string, fields: TaskFailedFields<I, R> = {}) {
    super(message, fields);
    this.jobId = fields.jobId;
    this.reason = fields.reason ?? message;
    this.job = fields.job;
    this.input = fields.input;
    this.label = fields.label;
    this.attempts = fields.attempts ?? 0;
    this.traceback = fields.traceback;
  }
}

export function jobResult({ id, outcome }: Task): unknown {
  return unpack(outcome, `the result of job ${id}`);
}

function keptInput({ input }: Task): unknown {
  return isReference(input) ? undefined : unpack(input, 'the input');
}

/** Returns the error for a job that ended without a result. */
export function jobError(space: Space, task: Task, input = keptInput(task)): StoppedError | TaskFailedError {
  const { id: jobId, state, outcomeReason, label, attempt: attempts, traceback, lastError } = task;
  const reason = outcomeReason ?? state.toLowerCase();
  if (reason === 'scope_cancelled') {
    return new StoppedError(`job ${jobId} was cancelled because its run ended; send it again in a new run`);
  }
  let message = state === 'FAILED' ? reason.replace(/^handler_error: /, '') : `job ${jobId} is ${state}: ${reason}`;
  if (state === 'FAILED' && reason === 'attempts_exhausted' && lastError) {
    message = `no attempts are left; last error: ${lastError}`;
  }
  const job = new Job(space, jobId, task.mailboxId);
  return new TaskFailedError(message, { jobId, reason, job, input, label, attempts, traceback });
}
