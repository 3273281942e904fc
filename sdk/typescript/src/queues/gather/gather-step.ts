/**
 * In a durable job, `gather` is a step, so a replay sends no job again.
 *
 * Its outcome has the results. If they do not fit in the history, it has a reference to their group instead.
 */

import { hashArguments } from '../../core/identity/keys.js';
import type { Space } from '../../core/session/space.js';
import { unpack } from '../../core/values/payloads.js';
import { retryTransient } from '../../core/waits/long-poll.js';
import type { Task } from '../../core/waits/tasks.js';
import { interruptible, regions } from '../../core/work/regions.js';
import { describe, type Description, rebuild } from '../../durable/history/exceptions.js';
import { isStart } from '../../durable/history/rules.js';
import { withJobWait } from '../../durable/other-jobs/job-waits.js';
import { type JobWait, type Routine, routines } from '../../durable/state/routines.js';
import { runStep, type Step } from '../../durable/step.js';
import { NonRetryableError, NotFoundError } from '../../errors.js';
import { place, type Placement } from '../../runs/implicit-steps.js';
import type { Run } from '../../runs/run.js';
import { Job, TaskFailedError } from '../jobs/job.js';
import { PAGE_SIZE } from './gather-group.js';

type Item = { result: unknown } | { error: Description };

interface Reference {
  name: string;
  groupId: string;
  items: ({ input: number } | { error: Description })[];
}

/** The value of a call, with the index of the input of each item. */
export interface Collected {
  results: unknown[];
  positions: number[];
  groupId: string;
}

export interface GatherCall {
  space: Space;
  /** The caller's current run. */
  run: Run;
  signal: AbortSignal | undefined;
  queue: string;
  /** The task key of each input. */
  keys: readonly string[];
  identity: unknown[];
  timeoutMs: number;
  /** Whether it runs `accept` or `progress`. */
  hasCallbacks: boolean;
  /** In a step, this gets the default name of the group. */
  collect(run: Run, name?: string, wait?: JobWait): Promise<Collected>;
  /** Returns the ID of the named group, without sending a job. */
  rejoin(run: Run, name: string): Promise<string>;
}

export async function gatherAsStep(call: GatherCall): Promise<unknown[]> {
  const { space, queue, timeoutMs, hasCallbacks } = call;
  const routine = routines.getStore();
  if (routine === undefined) return (await call.collect(call.run)).results;
  const identity = hashArguments(['gather', call.identity]);
  const placement = place(routine, call.run, identity, call.signal);
  const errors = [TaskFailedError];
  let isImported = false;
  let reference: Reference | undefined;
  const encode = (item: unknown): Item =>
    item instanceof TaskFailedError ? { error: describe(item, errors) } : { result: item };
  const decode = (item: Item): unknown => {
    if ('result' in item) return item.result;
    const error = rebuild(item.error, errors) as TaskFailedError;
    const jobId = isImported ? undefined : error.jobId;
    return Object.assign(error, { jobId, job: jobId && new Job(space, jobId, { name: queue }) });
  };
  const step: Step = {
    name: `gather:${queue}`,
    identity,
    errors,
    async run(name) {
      const options = { space, name: 'gather', timeoutMs, canYield: !hasCallbacks, hasCallbacks };
      const { results, positions, groupId } = await placement.send((run) =>
        withJobWait(routines.getStore()!, options, (wait) => call.collect(run, name, wait)),
      );
      const items = results.map(encode);
      reference = {
        name,
        groupId,
        items: items.map((item, at) => ('error' in item ? item : { input: positions[at]! })),
      };
      return items;
    },
    refer: () => reference,
    afterImport(recorded) {
      isImported = true;
      return recorded;
    },
  };
  return interruptible(async () => {
    const recorded = (await runStep(routine, step)) as Item[] | Reference;
    if (Array.isArray(recorded)) return recorded.map(decode);
    const items = resolve(routine, call, placement, recorded, isImported);
    return (await regions.getStore()!.track(items)).map(decode);
  });
}

/** Returns whether the callbacks have recorded calls left to repeat, of which none can still wait for something. */
export function isReplaying({ routine }: JobWait): boolean {
  if (routine.replay.awaited === undefined) return false;
  const { history } = routine.execution.store;
  return history.recordsIn(routine.number).every((record) => !isStart(record) || history.outcomeOf(record));
}

/** Returns when the callbacks of a resumed call made their last recorded call before its first pause, or `-Infinity`. */
export async function lastCallBeforePause({ routine, name }: JobWait, signal: AbortSignal): Promise<number> {
  const { job, store } = routine.execution;
  const records = store.history.recordsIn(routine.number);
  const pause = records.findIndex(({ body }) => body.deadline === name);
  const call = records.findLast(({ body }, index) => index < pause && body.key !== undefined);
  if (call === undefined) return -Infinity;
  const request = { params: { taskId: job.taskId! }, query: { number: call.number }, signal };
  const page = await retryTransient(job.space, () => job.space.call('GET /tasks/{taskId}/steps', request), { signal });
  return Date.parse(page.records[0]!.at);
}

async function resolve(
  routine: Routine,
  call: GatherCall,
  placement: Placement,
  reference: Reference,
  isImported: boolean,
): Promise<Item[]> {
  const { job, end } = routine.execution;
  const groupId = isImported ? await call.rejoin(await placement.find(), reference.name) : reference.groupId;
  end.keepGroup(groupId);
  const keys = new Set(reference.items.flatMap((item) => ('input' in item ? [call.keys[item.input]!] : [])));
  const jobs = await readResults(call.space, groupId, keys, job.signal).catch((error: unknown) => {
    if (!(error instanceof NotFoundError)) throw routine.interrupt(error);
  });
  if (!jobs || jobs.size < keys.size) {
    const message =
      `failed to replay the gather of queue '${call.queue}': its results were too large for the job's history, and ` +
      'have been purged since. To run its jobs again, retry this job with --from-step.';
    throw routine.interrupt(new NonRetryableError(message));
  }
  const wait = { signal: job.signal, waitsOutOutage: true };
  const items = reference.items.map(async (item) =>
    'input' in item ? { result: await unpack(call.space, jobs.get(call.keys[item.input]!)!.outcome, wait) } : item,
  );
  return routine.guard(Promise.all(items));
}

/** Returns the generation that has succeeded of each member with one of the keys. */
async function readResults(
  space: Space,
  groupId: string,
  keys: Set<string>,
  signal: AbortSignal,
): Promise<Map<string, Task>> {
  const read = <T>(send: () => Promise<T>): Promise<T> => retryTransient(space, send, { signal });
  const { scopeId } = await read(() => space.call('GET /task-groups/{groupId}', { params: { groupId }, signal }));
  const jobs = new Map<string, Task>();
  let cursor: string | undefined;
  do {
    const page = await read(() => space.call('GET /tasks', { query: { scopeId, limit: PAGE_SIZE, cursor }, signal }));
    for (let task of page.tasks.filter(({ taskKey }) => keys.has(taskKey))) {
      while (task.retriedAs !== undefined) {
        const params = { taskId: task.retriedAs };
        task = await read(() => space.call('GET /tasks/{taskId}', { params, signal }));
      }
      if (task.state === 'SUCCEEDED') jobs.set(task.taskKey, task);
    }
    cursor = page.nextCursor ?? undefined;
  } while (cursor !== undefined);
  return jobs;
}
