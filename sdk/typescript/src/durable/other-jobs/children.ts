/** A job that a routine waits for, and the form in which a history keeps its ending. */

import { toJson } from '../../core/runtime/json.js';
import type { Space } from '../../core/session/space.js';
import type { Task } from '../../core/waits/tasks.js';
import { regions } from '../../core/work/regions.js';
import { NonRetryableError, NotFoundError } from '../../errors.js';
import { load } from '../engine/stored-values.js';
import type { Body, HistoryRecord } from '../history/rules.js';
import type { Store } from '../history/store.js';
import type { JobWait, Routine } from '../state/routines.js';

const SMALL_RESULT_CHARACTERS = 1000; // which a half-full history still keeps by value
const OF_REFERENCE = ['id', 'state'];
const OF_SUCCESS = [...OF_REFERENCE, 'outcome'];
const OF_FAILURE = 'id state mailboxId outcomeReason lastError cause label attempt traceback input'.split(' ');

/** A job that a routine waits for. `read` and `poll` return its latest generation. */
export interface Child {
  space: Space;
  /** The ID with which its handle was made. A later one can come from a step that a replay skips. */
  id: string;
  /** The handle's present ID. */
  latestId: string;
  /** That of its queue, if the handle knows it. */
  mailboxId: string | undefined;
  /** Returns at once. */
  read(signal: AbortSignal | undefined): Promise<Task>;
  /** Returns when the job has ended, or at the deadline of the wait. */
  poll(wait: JobWait, signal: AbortSignal): Promise<Task>;
  /** Throws `NotFoundError` if the caller's handle may not see a recorded ending, which can be another handle's. */
  check?: (() => Promise<void>) | undefined;
}

/** Returns whether a history has no room for a job's result, so that it only refers to that. */
function needsReference({ isHalfFull }: Store, { state, outcome }: Task): boolean {
  return isHalfFull && state === 'SUCCEEDED' && toJson(outcome ?? null).length > SMALL_RESULT_CHARACTERS;
}

/** Returns the fields of a note that has a job's ending, or that refers to its result. */
export function endingFields(store: Store, jobId: string, ended: Task): Body {
  const isReference = needsReference(store, ended);
  const ofSuccess = isReference ? OF_REFERENCE : OF_SUCCESS;
  const names = ended.state === 'SUCCEEDED' ? ofSuccess : OF_FAILURE;
  const task = structuredClone(Object.fromEntries(Object.entries(ended).filter(([name]) => names.includes(name))));
  return { child: jobId, task, ...(isReference && { isReference }) };
}

/** Call this before a note answers a call. Throws `NotFoundError` if the caller's handle may not see the job. */
export async function checkAccess(routine: Routine, check: () => Promise<void>): Promise<void> {
  try {
    await regions.getStore()!.track(routine.execution.store.retry(check));
  } catch (error) {
    // The first run met no outage here, so the handler must not get one.
    throw error instanceof NotFoundError ? error : routine.interrupt(error);
  }
}

/** Reads a result from the payload store, which must precede the turn of its ending. */
export function loadResult(routine: Routine, { space }: Child, { outcome }: Task): Promise<void> {
  return regions.getStore()!.track(routine.guard(load(routine.execution, space, outcome)));
}

/** Returns the task that a note has or refers to, after its result has been read. */
export async function taskOf(routine: Routine, child: Child, { body }: HistoryRecord, id?: string): Promise<Task> {
  const noted = body.task as Task;
  const task = body.isReference
    ? await regions.getStore()!.track(readAgain(routine, child, id ?? noted.id))
    : structuredClone(noted);
  if (routine.execution.store.needsRead(task.outcome)) await loadResult(routine, child, task);
  return task;
}

/** Returns the job that a note refers to. The first run met no error here, so the handler must not get one. */
async function readAgain(routine: Routine, child: Child, id: string): Promise<Task> {
  const read = (taskId: string): Promise<Task> =>
    routine.execution.store.retry(() => child.space.call('GET /tasks/{taskId}', { params: { taskId } }));
  try {
    let task = await read(id);
    while (task.retriedAs !== undefined) task = await read(task.retriedAs); // an import may give an earlier generation
    if (task.state === 'SUCCEEDED') return task;
  } catch (error) {
    if (!(error instanceof NotFoundError)) throw routine.interrupt(error);
  }
  const message =
    `failed to replay the result of job ${child.id}: this job's history was more than half full, so it only refers ` +
    "to that job, which has been deleted since. Raise the ttl of that job's queue. To send it again, retry this job " +
    'with --from-step.';
  throw routine.interrupt(new NonRetryableError(message));
}
