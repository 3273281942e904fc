/** How a retry reaches the jobs that its handler waits for. They inherit its time, so it reaches any depth. */

import { hasCode } from '../codes.js';
import type { Space } from '../session/space.js';
import type { BodyOf } from '../transport/routes.js';
import { retryTransient, type Wait } from './long-poll.js';
import type { Task } from './tasks.js';

/** Returns whether a job has failed, and was sent before the retry. A retry thus reopens each job only once. */
export function isOldFailure({ state, createdAt }: Task, retriedAt: string | undefined): boolean {
  return state === 'FAILED' && retriedAt !== undefined && Date.parse(createdAt) < Date.parse(retriedAt);
}

/** Returns the ID of the job's successor, or `undefined` if the job cannot run again. */
export async function reopen(
  space: Space,
  taskId: string,
  body: BodyOf<'POST /tasks/{taskId}/reopen'>,
  wait: Wait,
): Promise<string | undefined> {
  const send = () => space.call('POST /tasks/{taskId}/reopen', { params: { taskId }, body, signal: wait.signal });
  try {
    return (await retryTransient(space, send, wait)).taskId;
  } catch (error) {
    if (hasCode(error, 'CONFLICT')) return undefined;
    throw error;
  }
}
