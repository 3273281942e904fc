/** Lists the jobs of a queue that wait for a message, in a run and its descendants. */

import { type Abortable, checkCount, checkOptions } from '../../arguments.js';
import { ValidationError } from '../../errors.js';
import type { Task } from '../../operations/tasks.js';
import type { Space } from '../../session/space.js';
import { currentRun } from '../current-run.js';
import type { RunEvent } from '../events.js';
import { jobStatus } from '../job-status.js';
import { Job } from '../jobs.js';
import type { Source } from './failed-jobs.js';

const PAGE_SIZE = 500;

export interface WaitingOptions extends Abortable {
  /** The maximum number of jobs. By default, all are returned. */
  limit?: number | undefined;
}

/** A job that waits for a message. */
export interface WaitingJob<R = unknown> {
  /** The handle, whose `send` answers. */
  job: Job<R>;
  /** The job's label, or a short form of its input. */
  label: string;
  /** The topics of all its open waits. */
  topics: string[];
  /** When the oldest of those waits began. */
  since: Date;
  /** Their earliest deadline. */
  until: Date | null;
  /** The latest event that its handler passed to `emit`, such as the question. */
  event: RunEvent | null;
}

export async function listWaiting(queue: Source, options: WaitingOptions): Promise<WaitingJob[]> {
  const { limit, signal } = checkOptions(options, ['limit', 'signal'], 'waiting');
  const wanted = limit === undefined ? Infinity : checkCount(limit, 'limit');
  const space = queue.run.space.pin();
  const { scopeId, mailboxId } = await queue.address(currentRun(queue.run), signal);
  const selection = { scopeId, mailboxId, includeDescendants: true, waitsFor: 'message' } as const;
  const found: WaitingJob[] = [];
  let cursor: string | undefined;
  do {
    const query = { ...selection, limit: Math.min(wanted - found.length, PAGE_SIZE), cursor };
    const page = await space.call('GET /tasks', { query, signal }).catch(async (error: unknown) => {
      // A node of an earlier release lacks the filter.
      if (error instanceof ValidationError) await space.requireLevel(6, 'listing waiting jobs', signal);
      throw error;
    });
    found.push(...page.tasks.map((task) => waitingJob(space, task)));
    cursor = page.nextCursor ?? undefined;
  } while (cursor !== undefined && found.length < wanted);
  return found;
}

function waitingJob(space: Space, task: Task): WaitingJob {
  const { waitsFor, event } = jobStatus(task);
  const { topics, until } = waitsFor!;
  const job = new Job(space, task.id, { id: task.mailboxId });
  return { job, label: task.label!, topics, since: new Date(task.waitsFor!.messages[0]!.since), until, event };
}
