/**
 * Opens a job's history, and finds the version and the ID under which the job began.
 *
 * Its calls may depend on both, so each record repeats them.
 */

import type { Wire } from '../../core/transport/routes.js';
import type { Task } from '../../core/waits/tasks.js';
import type { JobContext } from '../../core/work/job-context.js';
import { RetryLater } from '../../core/work/verdicts.js';
import { NotFoundError } from '../../errors.js';
import { JobStream } from '../../streams/job-streams.js';
import { Outbox } from '../../streams/outbox.js';
import { type Body, HANDLER } from '../history/rules.js';
import type { Store } from '../history/store.js';
import { takeRestartCount } from './restarts.js';
import type { Execution } from './routines.js';

const LATER_VERSION_SECONDS = 5; // for which a worker first postpones a job that it cannot run
const LATER_VERSION_SECONDS_MAX = 300;
const POSTPONED_JOBS_MAX = 10_000; // whose delays a process remembers
const CONSECUTIVE_TRIALS_MAX = 10; // each can take `replayTimeout`, and versions may be dates

const nextDelays = new Map<string, number>(); // in seconds, by client and job, because IDs repeat across clusters

/** Reads the history, and sets the job's version and ID. Throws `RetryLater` for a job of a later version. */
export async function openHistory(execution: Execution): Promise<void> {
  const { job, store, settings } = execution;
  if (settings.stream) {
    // This precedes the history's first write, because one without a stream marks the stream as incomplete.
    job.streams = true;
    store.stream = new JobStream(new Outbox(job.delivery, store.keepMs), settings.stream);
    job.delivery.beforeOutcome = () => store.sendPieces();
  }
  const { emptyHistoryId } = job.delivery.message;
  // A wait reads the messages that have arrived since the admission.
  if (emptyHistoryId) store.id = emptyHistoryId;
  else await store.load();
  job.origin = store.origin;
  const needed = chooseVersion(job, store, settings.version);
  if (needed > settings.version) {
    job.space.session.warnOnce(
      `job ${job.taskId} has run under version ${needed}, so it waits for a worker with at least that version. This ` +
        `one has ${settings.version}. To undo a change for good, deploy the old behaviour as a new version.`,
      `later version ${job.delivery.mailboxId}`,
    );
    throw new RetryLater(backOff(`${job.space.session.id} ${job.taskId}`));
  }
  job.jobId = store.jobId = await findJobId(job, store);
  await resumeStream(execution);
  await store.updateKeepMs();
  execution.idleRestarts = takeRestartCount(store);
}

/**
 * Returns the delay of a job of a later version, and doubles it for the next time.
 *
 * A postponed job keeps its position, so at a constant delay a few of them could take every start of their queue.
 */
export function backOff(job: string, delays = nextDelays): number {
  if (!delays.has(job) && delays.size >= POSTPONED_JOBS_MAX) return LATER_VERSION_SECONDS_MAX;
  const seconds = delays.get(job) ?? LATER_VERSION_SECONDS;
  delays.set(job, Math.min(2 * seconds, LATER_VERSION_SECONDS_MAX));
  return seconds;
}

/** Sets the store's `version`, and returns the lowest that a worker needs. */
export function chooseVersion(job: JobContext, store: Store, workerVersion: number): number {
  store.version = store.history.versions(job.taskId!, workerVersion).runs;
  return Math.max(store.version, store.history.neededWorker());
}

/** Returns the ID that the handler must see. */
export async function findJobId(job: JobContext, store: Store): Promise<string> {
  const taskId = job.taskId!;
  const isRetry = Boolean(job.delivery.message.retryOf);
  const newest = store.history.newestCall();
  // An import invalidates the recorded IDs, and the copies in a fork have the original's.
  if (!newest || store.imported.has(newest.number) || newest.number <= store.inherited) {
    return isRetry ? (await traceBack(job, store, 1)).id : taskId;
  }
  if (newest.body.job !== undefined || !isRetry) return newest.body.job ?? taskId;
  // SDK 0.2.0 gave each generation its own ID, so only the last one that recorded a call can have passed it to one.
  const generation = newest.generation!;
  const task = await traceBack(job, store, generation);
  if (task.generation! <= generation || !task.retryOf) return task.id;
  return generation === 1 ? job.originId! : task.retryOf;
}

/** Returns the task of a generation, or else the oldest that can be reached. */
async function traceBack(job: JobContext, store: Store, generation: number): Promise<Task> {
  const read = (taskId: string): Promise<Task> =>
    store.retry(() => job.space.call('GET /tasks/{taskId}', { params: { taskId } }));
  let task = await read(job.taskId!);
  try {
    while (task.generation! > generation && task.retryOf) task = await read(task.retryOf);
  } catch (error) {
    if (!(error instanceof NotFoundError)) throw error;
  }
  return task;
}

/** Resets the parts whose calls will be repeated. Call this after the history has been read. */
async function resumeStream(execution: Execution): Promise<void> {
  const { stream, history } = execution.store;
  if (stream === undefined) return;
  stream.showsEveryCall = execution.store.origin.streamsEveryCall;
  const pieces = await readOwnPieces(execution); // a job that a shutdown has returned looks like a new one
  const recorded = new Map(history.recordsWith('streamPart').map(({ body, failed }) => [body.streamPart, failed]));
  const routines = new Set([HANDLER, ...history.recordsWith('key').map(({ number }) => number)]);
  stream.resume(pieces, recorded, routines);
  if (pieces.length === 0 || execution.job.delivery.message.retryOf) stream.outbox.open();
}

/** Returns the job's own pieces. An imported job has none, and its page has an error instead. */
async function readOwnPieces({ job, store }: Execution): Promise<Wire<'PieceView'>[]> {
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

// ------------------------------------------------------------------ trying other versions

/**
 * Returns the note with which a diverged job starts again, or `undefined` if it must fail.
 *
 * If a later worker has added calls, as before a rollback, the job waits for one. Otherwise it tries the later
 * versions, because a change may have been deployed before the version was raised. The whole history must still
 * match. If none does, the job returns to its own version, so that its error describes the code that it began with.
 */
export function nextTry({ job, store, settings, hasReadVersion, check }: Execution): Body | undefined {
  if (check === 'result') return undefined;
  const [triedBy, { history, version }] = [job.taskId!, store];
  const { own } = history.versions(triedBy, settings.version);
  const worker = history.newestCall()?.body.worker ?? 0;
  if (worker > settings.version) return { needsWorker: worker };
  if (store.hasAppended || (version === own && history.versionTrial(triedBy))) return undefined;
  if (version < settings.version && hasReadVersion) {
    const next = version < own + CONSECUTIVE_TRIALS_MAX ? version + 1 : settings.version;
    return { version: next, triedBy };
  }
  return version === own ? undefined : { version: own, triedBy };
}

/** Warns if a note of `nextTry` moves the job to a later version. */
export function reportTry({ job, store }: Execution, { version = 0 }: Body): void {
  if (version <= store.version) return;
  job.space.session.warn(`job ${job.taskId} has diverged under version ${store.version}, and tries version ${version}`);
}
