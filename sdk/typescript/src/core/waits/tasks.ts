/** Task requests, shared by task handles and queues. */

import type { Space } from '../session/space.js';
import type { Wire } from '../transport/routes.js';
import { type Poll, pollWhile, type Wait } from './long-poll.js';

export type Task = Wire<'TaskView'>;

export function isUnfinished({ state }: Task): boolean {
  return state === 'PENDING' || state === 'RUNNING';
}

/** Waits until a task has ended, or with `started` until it has left `PENDING`. Returns its last state. */
export function waitForTask(space: Space, taskId: string, wait: Wait, started?: true): Promise<Task> {
  const poll: Poll<Task> = (waitMs, options) =>
    space.call('GET /tasks/{taskId}', { params: { taskId }, query: { waitMs, started }, ...options });
  return pollWhile(space, poll, started ? ({ state }) => state === 'PENDING' : isUnfinished, wait);
}
