/**
 * Keeps how the jobs that a handler waits for have ended, because the cluster may delete them first.
 *
 * Each ending is a note. No replay waits for a note, so a history resumes whether or not its worker kept them.
 */

import { setImmediate } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';
import { NotFoundError } from '../../errors.js';
import type { Task } from '../tasks.js';
import type { Routine } from './routines.js';

const OF_SUCCESS = ['id', 'state', 'outcome'];
const OF_FAILURE = 'id state mailboxId outcomeReason lastError cause label attempt traceback input'.split(' ');

/** Returns the ending of a job: the recorded one if that is final or the job is gone, and otherwise that of `wait`. */
export async function endingOf(routine: Routine, jobId: string, wait: () => Promise<Task>): Promise<Task> {
  const { task, isFinal } = recall(routine, jobId);
  if (task && isFinal) return setImmediate(task); // as the live wait did, or parallel calls would run in another order
  try {
    const ended = await wait();
    keep(routine, jobId, ended);
    return ended;
  } catch (error) {
    if (task && error instanceof NotFoundError) return task;
    throw error;
  }
}

/**
 * A failure is final once a step has followed it, or a replay that saw a later success would skip that step.
 *
 * It is not final for a retry of the caller, or after the replay has passed those steps, which may have retried the job.
 */
function recall({ execution: { store, job }, replay }: Routine, jobId: string): { task?: Task; isFinal?: boolean } {
  const [notes, next] = [store.children.get(jobId) ?? [], replay.nextStart(0)?.number ?? Infinity];
  const note = notes.findLast(({ number, body }) => number < next && body.seenBy === job.taskId) ?? notes.at(-1);
  if (note === undefined) return {};
  const task = structuredClone(note.body.task as Task);
  const isFollowed = note.body.seenBy === job.taskId && replay.nextStart(note.number) !== undefined;
  return { task, isFinal: task.state === 'SUCCEEDED' || isFollowed };
}

/** The next record is written after this one and fails with it, so the caller need not wait. */
function keep(routine: Routine, jobId: string, ended: Task): void {
  const [{ store, job, closed }, names] = [routine.execution, ended.state === 'SUCCEEDED' ? OF_SUCCESS : OF_FAILURE];
  const task = structuredClone(Object.fromEntries(Object.entries(ended).filter(([name]) => names.includes(name))));
  const body = { child: jobId, task, seenBy: job.taskId };
  if (store.isHalfFull || closed.signal.aborted || isDeepStrictEqual(store.children.get(jobId)?.at(-1)?.body, body))
    return;
  store.append({ kind: 'note', parent: routine.number || undefined }, body).catch(() => {});
}

/** Lets an ending from before an import answer for the ID that its job has now. */
export function rename({ execution: { store } }: Routine, oldId: string, id: string, mailboxId: string): void {
  const note = store.importedChildren.get(oldId)?.at(-1);
  if (note === undefined || store.children.has(id)) return;
  store.children.set(id, [{ ...note, body: { task: { ...(note.body.task as Task), id, mailboxId } } }]);
}
