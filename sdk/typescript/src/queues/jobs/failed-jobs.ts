/** Lists and retries the failed jobs of a queue, in a run and its descendants. */

import { type Abortable, checkOptions, show } from '../../config/arguments.js';
import { retryWhileBusy } from '../../core/session/batch.js';
import type { Space } from '../../core/session/space.js';
import type { Task } from '../../core/waits/tasks.js';
import { ConfigError } from '../../errors.js';
import type { Run } from '../../runs/run.js';
import { type Address, jobError, TaskFailedError } from './job.js';

const PAGE_SIZE = 128; // the IDs of a page must fit one URL
const PAYLOAD_READS = 32; // concurrent reads from the payload store

export interface FailedOptions extends Abortable {
  /** Selects the jobs whose run has or inherits this tag, such as `'customer=acme'`. */
  tag?: string | undefined;
}

export interface RetryFailedOptions extends FailedOptions {
  /**
   * By default, a job is left out if a lead has received its failure. That lead may have replaced it, and its own retry
   * reopens the jobs that it needs. `false` retries those too. `true` leaves out every job that another job has sent.
   */
  skipSubAgents?: boolean | undefined;
}

/** What these functions need from a queue. */
export interface Source {
  run: Run;
  runOfJobs(): Run;
  address(run: Run, signal: AbortSignal | undefined): Promise<Address>;
}

/** Returns the request fields that select the jobs. */
async function select(
  queue: Source,
  options: FailedOptions,
  method: string,
): Promise<{ scopeId: string; mailboxId: string; tag: string | undefined }> {
  const { tag, signal } = options;
  if (tag !== undefined && !(typeof tag === 'string' && tag.includes('='))) {
    throw new ConfigError(`${method}: tag must have the form 'name=value', such as 'customer=acme', not ${show(tag)}`);
  }
  const { scopeId, mailboxId } = await queue.address(queue.runOfJobs(), signal);
  return { scopeId, mailboxId, tag };
}

/** Returns those of the tasks that exist, with their inputs and tracebacks. */
async function readTasks(space: Space, ids: string[], signal: AbortSignal | undefined): Promise<Task[]> {
  const tasks: Task[] = [];
  let cursor: string | undefined;
  do {
    const page = await space.call('GET /tasks', { query: { ids: ids.join(','), cursor }, signal });
    tasks.push(...page.tasks);
    cursor = page.nextCursor ?? undefined;
  } while (cursor !== undefined);
  return tasks;
}

export async function listFailed(queue: Source, options: FailedOptions): Promise<TaskFailedError[]> {
  const space = queue.run.space.pin();
  const selection = await select(queue, checkOptions(options, ['tag', 'signal'], 'failed'), 'failed');
  const { signal } = options;
  const errors: Error[] = [];
  let cursor: string | undefined;
  do {
    const query = { ...selection, limit: PAGE_SIZE, cursor };
    const page = await space.call('GET /failed-tasks', { query, signal });
    const ids = page.tasks.map(({ id }) => id);
    const tasks = ids.length > 0 ? await readTasks(space, ids, signal) : [];
    while (tasks.length > 0) {
      errors.push(...(await Promise.all(tasks.splice(0, PAYLOAD_READS).map((task) => jobError(space, task, signal)))));
    }
    cursor = page.nextCursor ?? undefined;
  } while (cursor !== undefined);
  return errors.filter((error) => error instanceof TaskFailedError);
}

/** Returns the number of jobs that were retried. */
export async function retryFailed(queue: Source, options: RetryFailedOptions): Promise<number> {
  const { skipSubAgents } = checkOptions(options, ['tag', 'skipSubAgents', 'signal'], 'retryFailed');
  const space = queue.run.space.pin();
  const selection = await select(queue, options, 'retryFailed');
  let retried = 0;
  let leftOut = 0;
  let skipped = 0;
  let cursor: string | undefined;
  do {
    const body = { ...selection, cursor, skipSubAgents };
    const page = await retryWhileBusy(
      space,
      (sending) => space.call('POST /failed-tasks/retry', { body, ...sending }),
      options.signal,
    );
    retried += page.changed;
    leftOut += page.leftOut ?? 0;
    skipped += page.skipped;
    cursor = page.nextCursor ?? undefined;
  } while (cursor !== undefined);
  space.session.info(
    `retryFailed: retried ${retried}, left out ${leftOut} that a lead may have replaced, and skipped ${skipped} that ` +
      'cannot be retried',
    true,
  );
  return retried;
}
