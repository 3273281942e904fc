/** Finds the jobs of a queue in a run and its descendants, lists the waiting and the failed ones, and retries the latter. */

import {
  type Abortable,
  checkCount,
  checkOptions,
  type Duration,
  durationMs,
  isTemporal,
  type Moment,
  show,
  timestamp,
} from '../../config/arguments.js';
import { retryWhileBusy } from '../../core/session/batch.js';
import type { Space } from '../../core/session/space.js';
import type { RequestParts } from '../../core/transport/routes.js';
import type { Task } from '../../core/waits/tasks.js';
import { ConfigError } from '../../errors.js';
import type { RunEvent } from '../../runs/events.js';
import type { Run } from '../../runs/run.js';
import type { Address } from '../sending.js';
import { Job, jobError, TaskFailedError } from './job.js';
import { jobStatus, type JobStatus } from './job-status.js';
import type { AnswerOptions } from './question-rows.js';

const PAGE_SIZE = 500;
const FAILED_PAGE_SIZE = 128; // the IDs of a page must fit one URL
const PAYLOAD_READS = 32; // concurrent reads from the payload store

const TASK_STATES = {
  waiting: 'PENDING',
  delayed: 'PENDING',
  running: 'RUNNING',
  succeeded: 'SUCCEEDED',
  failed: 'FAILED',
  cancelled: 'CANCELLED',
  expired: 'EXPIRED',
} as const;

type Filters = RequestParts<'GET /tasks'>['query'];

/** What these functions need from a queue. */
interface Source {
  run: Run;
  runOfJobs(): Run;
  address(run: Run, signal: AbortSignal | undefined): Promise<Address>;
}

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
  checkOptions(options, ['limit', 'signal'], 'waiting');
  const space = queue.run.space.pin();
  return (await listTasks(space, queue, options, { waitsFor: 'message' })).map((task) => waitingJob(space, task));
}

/** Returns the first `limit` matching tasks of a queue in a run and its descendants. */
async function listTasks(
  space: Space,
  queue: Source,
  { limit, signal }: WaitingOptions,
  filters: Filters,
  matches: (task: Task) => boolean = () => true,
): Promise<Task[]> {
  const wanted = limit === undefined ? Infinity : checkCount(limit, 'limit');
  const { scopeId, mailboxId } = await queue.address(queue.runOfJobs(), signal);
  const selection = { ...filters, scopeId, mailboxId, includeDescendants: true };
  const found: Task[] = [];
  let cursor: string | undefined;
  do {
    const query = { ...selection, limit: Math.min(wanted - found.length, PAGE_SIZE), cursor };
    const page = await space.call('GET /tasks', { query, signal });
    found.push(...page.tasks.filter(matches));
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

export interface JobsOptions extends WaitingOptions {
  /** Selects the jobs in this state. */
  state?: JobStatus['state'] | undefined;
  /** Selects those that were sent or last retried at this time or later. A duration counts back from now. */
  since?: Duration | Moment | undefined;
  /** Selects those from before this time. */
  until?: Duration | Moment | undefined;
  /** Selects those whose label or key contains this text, in any case. */
  search?: string | undefined;
  /** Selects those whose last attempt ran on this build. */
  build?: string | undefined;
}

/** A job that `jobs` has found. */
export interface FoundJob<R = unknown> {
  /** The handle. */
  job: Job<R>;
  /** The job's label, or a short form of its input. */
  label: string;
  state: JobStatus['state'];
  /** When it was sent or last retried. */
  createdAt: Date;
  endedAt: Date | null;
  /** The build of the worker that ran its last attempt. */
  build: string | null;
  /** The ID of the job that it is a fork of. */
  forkOf: string | null;
}

/** Returns the latest generations of the matching jobs, newest first. */
export async function findJobs(queue: Source, options: JobsOptions): Promise<FoundJob[]> {
  const names = ['state', 'since', 'until', 'search', 'build', 'limit', 'signal'] as const;
  const { state, since, until, search, build, signal } = checkOptions(options, names, 'jobs');
  if (state !== undefined && !Object.hasOwn(TASK_STATES, state)) {
    throw new ConfigError(`state: must be one of ${Object.keys(TASK_STATES).join(', ')}, not ${show(state)}`);
  }
  const space = queue.run.space.pin();
  const filters: Filters = {
    state: state && TASK_STATES[state],
    createdAfter: await timeOrAge(space, since, 'since', signal),
    createdBefore: await timeOrAge(space, until, 'until', signal),
    search: search === '' ? undefined : search,
    build,
    includeEnded: true,
    order: 'newest',
  };
  const matches = (task: Task): boolean => !task.retriedAs && (!state || jobStatus(task).state === state);
  return (await listTasks(space, queue, options, filters, matches)).map((task) => ({
    job: new Job(space, task.id, { id: task.mailboxId }),
    label: task.label!,
    state: jobStatus(task).state,
    createdAt: new Date(task.createdAt),
    endedAt: task.endedAt === undefined ? null : new Date(task.endedAt),
    build: task.build ?? null,
    forkOf: task.forkOf ?? null,
  }));
}

async function timeOrAge(
  space: Space,
  given: Duration | Moment | undefined,
  what: string,
  signal: AbortSignal | undefined,
): Promise<string | undefined> {
  if (!isDuration(given)) return timestamp(given, what);
  return space.timestampAfter(-durationMs(given, what), signal);
}

function isDuration(given: Duration | Moment | undefined): given is Duration {
  return typeof given === 'string'
    ? !/^\d{4}-/.test(given)
    : typeof given === 'number' || isTemporal(given, 'Duration');
}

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

export async function listFailed(queue: Source, options: FailedOptions): Promise<TaskFailedError[]> {
  const space = queue.run.space.pin();
  const selection = await select(queue, checkOptions(options, ['tag', 'signal'], 'failed'), 'failed');
  const { signal } = options;
  const errors: Error[] = [];
  let cursor: string | undefined;
  do {
    const query = { ...selection, limit: FAILED_PAGE_SIZE, cursor };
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
