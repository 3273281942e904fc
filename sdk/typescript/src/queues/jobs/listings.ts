/** Lists the jobs of a queue that wait for a message, in a run and its descendants. */

import { type Abortable, checkCount, checkOptions, show } from '../../config/arguments.js';
import type { Space } from '../../core/session/space.js';
import type { Task } from '../../core/waits/tasks.js';
import { ConfigError } from '../../errors.js';
import type { RunEvent } from '../../runs/events.js';
import type { Source } from './failed-jobs.js';
import { Job } from './job.js';
import { jobStatus } from './job-status.js';
import type { AnswerOptions } from './question-rows.js';

const PAGE_SIZE = 500;

export interface WaitingOptions extends Abortable {
  /** The maximum number of jobs. By default, all are returned. */
  limit?: number | undefined;
}

export interface AnswerWaitOptions extends AnswerOptions {
  /** Selects the wait and its topic, if there are several. */
  topic?: string | undefined;
}

/** A job that waits for a message. */
export interface WaitingJob<R = unknown> {
  /** The handle. */
  job: Job<R>;
  /** The job's label, or a short form of its input. */
  label: string;
  /** The topics of all its open waits. */
  topics: string[];
  /** When the oldest of those waits began. */
  since: Date;
  /** Their earliest deadline. */
  until: Date | null;
  /** The latest event that its handler passed to `emit`. */
  event: RunEvent | null;
  /**
   * Sends a message that only the listed wait can receive.
   *
   * Unlike with `job.send`, a late or repeated answer cannot reach the job's next wait on the same topic.
   *
   * @param data Any JSON except `null`. Over 64 KiB, it needs a payload store.
   * @throws ConfigError The job has several waits or topics, and `topic` does not select one.
   * @throws ConflictError The wait is no longer open.
   */
  answer(data: unknown, options?: AnswerWaitOptions): Promise<void>;
}

export async function listWaiting(queue: Source, options: WaitingOptions): Promise<WaitingJob[]> {
  const { limit, signal } = checkOptions(options, ['limit', 'signal'], 'waiting');
  const wanted = limit === undefined ? Infinity : checkCount(limit, 'limit');
  const space = queue.run.space.pin();
  const { scopeId, mailboxId } = await queue.address(queue.runOfJobs(), signal);
  const selection = { scopeId, mailboxId, includeDescendants: true, waitsFor: 'message' } as const;
  const found: WaitingJob[] = [];
  let cursor: string | undefined;
  do {
    const query = { ...selection, limit: Math.min(wanted - found.length, PAGE_SIZE), cursor };
    const page = await space.call('GET /tasks', { query, signal });
    found.push(...page.tasks.map((task) => waitingJob(space, task)));
    cursor = page.nextCursor ?? undefined;
  } while (cursor !== undefined && found.length < wanted);
  return found;
}

function waitingJob(space: Space, task: Task): WaitingJob {
  const { waitsFor, event } = jobStatus(task);
  const { topics, until } = waitsFor!;
  const job = new Job(space, task.id, { id: task.mailboxId });
  const waits = task.waitsFor!.messages;
  const answer: WaitingJob['answer'] = async (data, options = {}) => {
    const { topic, ...others } = checkOptions(options, ['topic', 'by', 'signal'], 'answer');
    const choices = waits
      .flatMap((wait) => wait.topics.map((each) => ({ topic: each, step: wait.step })))
      .filter((choice) => topic === undefined || choice.topic === topic);
    if (choices.length === 1) return Job.answer(job, choices[0]!.topic, choices[0]!.step, data, others);
    const onTopic = topic === undefined ? '' : ` on topic ${show(topic)}`;
    throw new ConfigError(
      `answer: job ${job.id} was listed with ${choices.length} waits or topics${onTopic}, and an answer needs exactly ` +
        `one. Pass topic with one of '${topics.join("', '")}', or use \`runstate.ask\` in its handler and \`questions()\` here.`,
    );
  };
  const item = { job, label: task.label!, topics, since: new Date(waits[0]!.since), until, event };
  // The method is not enumerable, because programs copy and compare these objects.
  return Object.defineProperty(item, 'answer', { value: answer }) as WaitingJob;
}
