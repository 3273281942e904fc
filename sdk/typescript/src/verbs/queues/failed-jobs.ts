/** Lists and retries the failed jobs of a queue, in a run and its descendants. */

import { retryWhileBusy } from '../../operations/batch.js';
import type { Space } from '../../session/space.js';
import { type Address, jobError, TaskFailedError } from './jobs.js';

const PAGE_SIZE = 32; // also the number of concurrent reads

export async function listFailed(
  space: Space,
  { scopeId, mailboxId }: Address,
  signal: AbortSignal | undefined,
): Promise<TaskFailedError[]> {
  await space.requireLevel(2, 'listing failed jobs', signal);
  const errors: Error[] = [];
  let cursor: string | undefined;
  do {
    const query = { scopeId, mailboxId, limit: PAGE_SIZE, cursor };
    const page = await space.call('GET /failed-tasks', { query, signal });
    const reads = page.tasks.map(({ id }) => space.call('GET /tasks/{taskId}', { params: { taskId: id }, signal }));
    errors.push(...(await Promise.all(reads)).map((task) => jobError(space, task)));
    cursor = page.nextCursor ?? undefined;
  } while (cursor !== undefined);
  return errors.filter((error) => error instanceof TaskFailedError);
}

/** Returns the number of jobs that were retried. */
export async function retryFailed(
  space: Space,
  { scopeId, mailboxId }: Address,
  signal: AbortSignal | undefined,
): Promise<number> {
  await space.requireLevel(2, 'retrying failed jobs', signal);
  let retried = 0;
  let cursor: string | undefined;
  do {
    const body = { scopeId, mailboxId, cursor };
    const page = await retryWhileBusy(
      space,
      (options) => space.call('POST /failed-tasks/retry', { body, ...options }),
      signal,
    );
    retried += page.changed;
    cursor = page.nextCursor ?? undefined;
  } while (cursor !== undefined);
  return retried;
}
