/** A task has one stored result, however many attempts it takes. A ticket is a handle for reading that result. */

import { type Abortable, type Moment, show, timestamp } from '../config/arguments.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { copyPayload } from '../core/values/payloads.js';
import { waiting } from '../core/waits/deadlocks.js';
import { type WaitOptions, startWait } from '../core/waits/long-poll.js';
import { isUnfinished, type Task, waitForTask } from '../core/waits/tasks.js';
import { ConfigError, TimeoutError } from '../errors.js';

export type TaskStatus = Task;
/** The pools, quotas and budgets that admission acquires atomically with a task. */
export type TaskRequirements = Wire<'Requirements'>;

/** The final state of a task: the payload that the worker recorded, or the reason why there is none. */
export type TaskResult<R = unknown> =
  | { state: 'SUCCEEDED'; outcome: R; reason: null }
  | { state: 'FAILED' | 'CANCELLED' | 'EXPIRED'; outcome: null; reason: string | null };

export interface TaskOptions extends Abortable {
  /** Identifies the task in its run. Submitting the same key again returns the existing task, even if it has ended. */
  key: string;
  /** When the task expires. */
  deadline?: Moment | undefined;
  /** The resources that `admit` acquires before the task starts. Defaults to those of the queue. */
  requirements?: TaskRequirements | undefined;
  /** The name of a work limit in this run or an ancestor. */
  workLimit?: string | undefined;
  /** Higher priorities are delivered first. Defaults to 0. */
  priority?: number | undefined;
  /** The delay before the task can be delivered. */
  delaySeconds?: number | undefined;
}

export const TASK_OPTIONS = [
  'key',
  'deadline',
  'requirements',
  'workLimit',
  'priority',
  'delaySeconds',
  'signal',
] as const;

/** Returns the request fields of a task. */
export function taskFields(input: unknown, options: TaskOptions): Wire<'GroupsSubmitRequest'> {
  const { key, requirements, workLimit, priority, delaySeconds } = options;
  if (typeof key !== 'string')
    throw new ConfigError(`key: must be a string that identifies the task, not ${show(key)}`);
  const deadline = timestamp(options.deadline, 'deadline');
  return {
    taskKey: key,
    input: copyPayload(input, 'input'),
    deadline,
    requirements,
    workLimit,
    priority,
    delaySeconds,
  };
}

/** One task. `run.task(id)` recreates the ticket after a restart or in another process. */
export class TaskTicket<R = unknown> {
  readonly id: string;
  readonly #space: Space;

  /** @internal */
  constructor(space: Space, id: string) {
    this.#space = space;
    this.id = id;
  }

  status(): Promise<TaskStatus> {
    return this.#space.call('GET /tasks/{taskId}', { params: { taskId: this.id } });
  }

  /**
   * Waits until the task ends, and returns its final state. A failed task is returned, not thrown.
   *
   * @throws TimeoutError The task did not end within `timeoutMs`. It is not cancelled.
   */
  async result(options: WaitOptions = {}): Promise<TaskResult<R>> {
    const wait = startWait(options, 'result');
    const task = await waiting(this.#space, { ...wait, target: () => ({ taskId: this.id }) }, async (signal) => {
      const found = await waitForTask(this.#space, this.id, { ...wait, signal });
      if (isUnfinished(found)) throw this.#timeout('ended', wait.timeoutMs);
      return found;
    });
    return { state: task.state, outcome: task.outcome ?? null, reason: task.outcomeReason ?? null } as TaskResult<R>;
  }

  /** Waits until a worker starts the task or it ends. Throws `TimeoutError` after `timeoutMs`. */
  async awaitAdmission(options: WaitOptions = {}): Promise<TaskStatus> {
    const wait = startWait(options, 'awaitAdmission');
    const task = await waitForTask(this.#space, this.id, wait, true);
    if (task.state === 'PENDING') throw this.#timeout('started', wait.timeoutMs);
    return task;
  }

  /** Cancels the task, unless it has already ended. A worker that is running it loses its lease. */
  cancel(reason?: string): Promise<TaskStatus> {
    return this.#space.call('POST /tasks/{taskId}/cancel', { params: { taskId: this.id }, body: { reason } });
  }

  /** Ends the task's delay. If it is running, the delay that follows this attempt is skipped. */
  wake(): Promise<TaskStatus> {
    return this.#space.call('POST /tasks/{taskId}/wake', { params: { taskId: this.id } });
  }

  /** Subscribes to the task from the run `scopeId`. Joining again with the same `subscriberId` does not count twice. */
  join(subscriberId: string, scopeId: string): Promise<TaskStatus> {
    return this.#space.call('POST /tasks/{taskId}/join', {
      params: { taskId: this.id },
      body: { subscriberId, scopeId },
    });
  }

  /** Removes a subscriber. The task continues even without subscribers. */
  detach(subscriberId: string): Promise<TaskStatus> {
    return this.#space.call('POST /tasks/{taskId}/detach', { params: { taskId: this.id }, body: { subscriberId } });
  }

  #timeout(what: string, timeoutMs: number): TimeoutError {
    return new TimeoutError(
      `task ${this.id} has not ${what} within ${timeoutMs} ms. ` +
        'Check that a worker consumes its queue, then wait again or raise timeoutMs.',
      { code: 'WAIT_TIMEOUT' },
    );
  }
}
