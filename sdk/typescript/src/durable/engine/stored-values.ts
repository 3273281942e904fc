/**
 * Keeps a durable job's large results and messages in the payload store. Their outcomes have a reference in `stored`.
 *
 * An attempt reads them before its handler starts. A read during the replay could reorder parallel branches, and a slow
 * one would look like a divergence. Every use of the store waits through an outage, and no error reaches the handler.
 */

import { withController } from '../../core/runtime/signals.js';
import type { Space } from '../../core/session/space.js';
import {
  hasStore,
  MARKER,
  needsUpload,
  PAYLOAD_BYTES,
  readObject,
  type Reference,
  referenceInMessage,
  upload,
  writeObject,
} from '../../core/values/payloads.js';
import type { Task } from '../../core/waits/tasks.js';
import type { Body, HistoryRecord } from '../history/rules.js';
import { LEFT_BEHIND, Restart } from '../state/restarts.js';
import { type Execution, type Routine, routines } from '../state/routines.js';

/** Reads the values that a replay can reach. Throws the errors of `readObject`. */
export async function loadRecorded(execution: Execution): Promise<void> {
  const { store, job } = execution;
  const outcomes = store.history.recordsWith('stored');
  const finished = new Set([...outcomes, ...store.history.recordsWith('value')].map(({ ends }) => ends));
  for (const { parent, body } of outcomes) {
    if (!finished.has(parent)) await load(execution, job.space, body.stored);
  }
  for (const { parent, body } of store.history.recordsWith('task')) {
    // Its job may belong to a client with another store, so the wait for that job decides about an error.
    if (!finished.has(parent)) await load(execution, job.space, (body.task as Task).outcome).catch(() => {});
  }
  execution.noteProgress();
}

/** If data is a reference, makes it known to `Store.storedValue`. */
export async function load(execution: Execution, space: Space, data: unknown): Promise<void> {
  const { store, job, check, dates } = execution;
  if (!store.needsRead(data)) return;
  const reference = data as Reference;
  // A check has no lease to end its wait.
  const text = await readObject(space, reference[MARKER], { signal: job.signal, waitsOutOutage: !check });
  store.remember(reference, text);
  dates.noteSource(text);
  // A pause has given up on this branch, and nothing else would wake the job for it.
  if (execution.end.isPausing && execution.end.closed.aborted) execution.end.noteRestart(new Restart(LEFT_BEHIND));
}

/** Records the receipt of a wait's next message, if it has one. A message stays pending until it has been read. */
export async function receiveNext(
  routine: Routine,
  start: HistoryRecord,
  topics: readonly string[],
  sentBy: number,
): Promise<HistoryRecord | undefined> {
  const { store, job } = routine.execution;
  const message = store.nextMessage(start, topics, sentBy);
  if (message === undefined) return undefined;
  const stored = referenceInMessage(message.data);
  if (store.needsRead(stored)) {
    await routine.guard(load(routine.execution, job.space, stored));
    return receiveNext(routine, start, topics, sentBy);
  }
  const receives = store.takeMessage(message);
  return routine.append({ kind: 'outcome', name: start.name, ends: start.number, receives }, stored ? { stored } : {});
}

/** Returns whether the result in the body of a step's outcome belongs in the store. */
export function belongsInStore({ job }: Execution, { value }: Body): boolean {
  return hasStore(job.space) && Buffer.byteLength(value as string) > PAYLOAD_BYTES;
}

/** Writes that result, and returns the body to record instead. */
export async function storeResult(routine: Routine, name: string, { value, types }: Body): Promise<Body> {
  const { store, job, dates } = routine.execution;
  const text = value as string;
  const wait = { signal: job.signal, waitsOutOutage: true };
  const digest = await routine.guard(writeObject(job.space, Buffer.from(text), `the result of step '${name}'`, wait));
  const stored = { [MARKER]: digest };
  store.remember(stored, text);
  dates.noteSource(text);
  return { stored, types };
}

/** Writes an input or a message if it is large. A step waits through an outage, or it would record that. */
export async function writePrepared(space: Space, sent: unknown, caller: AbortSignal | undefined): Promise<void> {
  if (!needsUpload(sent)) return;
  const job = routines.getStore()?.execution.job;
  await withController([caller, job?.signal], ({ signal }) =>
    upload(space, sent, { signal, waitsOutOutage: job !== undefined }),
  );
}
