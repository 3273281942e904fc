/**
 * A task group is a set of tasks with a completion condition: enough results are accepted, or all tasks have ended.
 *
 * A group is finalized once, and the cluster then cancels its pending tasks. Each group has its own child run, so
 * workers in the parent run receive its tasks with `includeDescendants`.
 */

import { checkOptions, type Moment, timestamp } from '../config/arguments.js';
import { mailboxIdOf } from '../core/resources/lookup.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { waiting } from '../core/waits/deadlocks.js';
import { type Poll, pollWhile, startWait, type WaitOptions } from '../core/waits/long-poll.js';
import { TimeoutError } from '../errors.js';
import { TASK_OPTIONS, taskFields, type TaskOptions, TaskTicket } from './tasks.js';

export type GroupStatus = Wire<'GroupView'>;
/** `SUCCEEDED` or `FAILED`, because of `accepted`, `unreachable`, `all_terminal`, `deadline` or `scope_cancelled`. */
export type GroupDecision = Pick<GroupStatus, 'outcome' | 'outcomeReason'>;

export interface GroupOptions {
  /** The name of the queue that delivers the group's tasks. */
  mailbox: string;
  /** When the group is finalized: one result is accepted, `threshold` results are, or all tasks have ended. */
  condition: GroupStatus['condition'];
  threshold?: number | undefined;
  /** The number of tasks at which the group closes. Until it is closed, a group waits for more tasks. */
  expectedMembers?: number | undefined;
  /** When the group fails unless it is finalized. */
  deadline?: Moment | undefined;
  /** The parent of the group's run. Defaults to this run. */
  parentScopeId?: string | undefined;
}

/** Creates and looks up task groups. Available as `run.groups`. */
export class GroupsAPI {
  readonly #space: Space;
  readonly #scopeId: string;

  /** @internal */
  constructor(space: Space, scopeId: string) {
    this.#space = space;
    this.#scopeId = scopeId;
  }

  async create(options: GroupOptions): Promise<GroupHandle> {
    const known = ['mailbox', 'condition', 'threshold', 'expectedMembers', 'deadline', 'parentScopeId'] as const;
    const {
      mailbox,
      deadline,
      parentScopeId = this.#scopeId,
      ...fields
    } = checkOptions(options, known, 'groups.create');
    const mailboxId = await mailboxIdOf(this.#space, { name: mailbox });
    const body = { ...fields, mailboxId, parentScopeId, deadline: timestamp(deadline, 'deadline') };
    return this.byId((await this.#space.call('POST /task-groups', { body })).groupId);
  }

  /** Returns a handle for the group with this ID, without sending a request. */
  byId(groupId: string): GroupHandle {
    return new GroupHandle(this.#space, groupId);
  }
}

/** One task group. */
export class GroupHandle {
  readonly id: string;
  readonly #space: Space;

  /** @internal */
  constructor(space: Space, id: string) {
    this.#space = space;
    this.id = id;
  }

  /** Submits a task to the group. Throws `ConflictError` if the group is closed. */
  async submit<R = unknown>(input: unknown, options: TaskOptions): Promise<TaskTicket<R>> {
    const { signal } = checkOptions(options, TASK_OPTIONS, 'submit');
    const request = { params: { groupId: this.id }, body: taskFields(input, options), signal };
    return new TaskTicket(this.#space, (await this.#space.call('POST /task-groups/{groupId}/tasks', request)).taskId);
  }

  /** Counts a task's result towards the condition. Throws `ConflictError` if it has not succeeded, or was rejected. */
  accept(taskId: string): Promise<GroupStatus> {
    return this.#space.call('POST /task-groups/{groupId}/tasks/{taskId}/accept', {
      params: { groupId: this.id, taskId },
    });
  }

  /** Rejects a task's result. Throws `ConflictError` if the task has not ended, or was accepted. */
  reject(taskId: string): Promise<GroupStatus> {
    return this.#space.call('POST /task-groups/{groupId}/tasks/{taskId}/reject', {
      params: { groupId: this.id, taskId },
    });
  }

  /** Adds an existing task to the group. Finalizing the group does not cancel it. */
  joinTask(taskId: string): Promise<GroupStatus> {
    return this.#space.call('POST /task-groups/{groupId}/join-task', {
      params: { groupId: this.id },
      body: { taskId },
    });
  }

  /** Closes the group to new tasks. Does nothing if it is already closed or finalized. */
  close(): Promise<GroupStatus> {
    return this.#space.call('POST /task-groups/{groupId}/close', { params: { groupId: this.id } });
  }

  /** Like `close`, but throws `ConflictError` if the group is already finalized. */
  seal(): Promise<GroupStatus> {
    return this.#space.call('POST /task-groups/{groupId}/seal', { params: { groupId: this.id } });
  }

  status(): Promise<GroupStatus> {
    return this.#space.call('GET /task-groups/{groupId}', { params: { groupId: this.id } });
  }

  /** Waits until the group is finalized. Throws `TimeoutError` after `timeoutMs`, and the tasks then continue. */
  async wait(options: WaitOptions = {}): Promise<GroupDecision> {
    const wait = startWait(options, 'wait');
    return waiting(this.#space, { ...wait, target: () => ({ groupId: this.id }) }, async (signal) => {
      const request = { params: { groupId: this.id }, signal };
      const poll: Poll<GroupStatus> = (waitMs, options) =>
        this.#space.call('GET /task-groups/{groupId}', { ...request, query: { waitMs }, ...options });
      const isOpen = (group: GroupStatus): boolean => group.state !== 'FINALIZED';
      const group = await pollWhile(this.#space, poll, isOpen, { ...wait, signal });
      if (isOpen(group)) {
        const message = `group ${this.id} was not finalized within ${wait.timeoutMs} ms; wait again or raise timeoutMs`;
        throw new TimeoutError(message, { code: 'WAIT_TIMEOUT' });
      }
      return { outcome: group.outcome, outcomeReason: group.outcomeReason };
    });
  }
}
