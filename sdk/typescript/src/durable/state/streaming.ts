/** Opens the stream of a durable job, takes over what earlier attempts have left in it, and adds the job's result. */

import type { Wire } from '../../core/transport/routes.js';
import type { Choice } from '../../streams/choices.js';
import { hashText, JobStream } from '../../streams/job-streams.js';
import { Outbox } from '../../streams/outbox.js';
import { HANDLER } from '../history/rules.js';
import type { Execution } from './routines.js';

/** Call this before the history's first write, because one without a stream marks the stream as incomplete. */
export function attachStream({ job, store }: Execution, choice: Choice): void {
  job.streams = true;
  store.stream = new JobStream(new Outbox(job.delivery, store.keepMs), choice);
  job.delivery.beforeOutcome = () => store.sendPieces();
}

/** Resets the parts whose calls will be repeated. Call this after the history has been read. */
export async function resumeStream(execution: Execution): Promise<void> {
  const { stream, history } = execution.store;
  if (stream === undefined) return;
  stream.showsEveryCall = execution.store.origin.streamsEveryCall;
  const pieces = await readOwn(execution); // a job that a shutdown has returned looks like a new one
  const recorded = new Map(history.recordsWith('streamPart').map(({ body, failed }) => [body.streamPart, failed]));
  const routines = new Set([HANDLER, ...history.recordsWith('key').map(({ number }) => number)]);
  stream.resume(pieces, recorded, routines);
  if (pieces.length === 0 || execution.job.delivery.message.retryOf) stream.outbox.open();
}

/**
 * Shows a handler's result if it is the withheld text of a response, which an earlier attempt may have received.
 *
 * No record names this part, so if the job does not succeed after all, its next attempt resets it.
 */
export function showResult({ store: { stream, history }, check }: Execution, result: unknown): void {
  if (stream === undefined || check || typeof result !== 'string') return;
  const digest = hashText(result);
  const call = history.recordsWith('withheldText').find(({ body }) => body.withheldText === digest);
  if (call === undefined) return;
  const step = history.recordsWith('key').find(({ number }) => number === call.parent)?.name ?? '';
  stream.newCall(step, call.parent).add('model').set(result);
}

/** Returns the job's own pieces. An imported job has none, and its page has an error instead. */
async function readOwn({ job, store }: Execution): Promise<Wire<'PieceView'>[]> {
  const position: Wire<'StreamPosition'> = { taskId: job.taskId!, own: true, include: ['reasoning', 'tools', 'ends'] };
  const read: Wire<'PieceView'>[][] = [];
  for (;;) {
    const { pages } = await store.retry(() => job.space.read('POST /streams/read', { body: { streams: [position] } }));
    const [page] = pages;
    read.push(page?.pieces ?? []);
    if (!page?.more) return read.flat();
    position.after = page.cursor;
  }
}
