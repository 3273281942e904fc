/** Runs a durable job's handler, one of its steps, or one of its waits. */

import { DELAY_MS_MAX } from '../../durations.js';
import { DivergedError, LeaseLostError, NonRetryableError } from '../../errors.js';
import { NotJson, parse } from '../../json.js';
import { canonicalJson, hashArguments } from '../../keys.js';
import { sleep, startTimer } from '../../runtime/clock.js';
import { detach } from '../../runtime/detached.js';
import { describeError, redact } from '../../runtime/log.js';
import { onAbort } from '../../runtime/signals.js';
import { RetryLater } from '../consuming/delays.js';
import { classify, followsFailedJob } from '../consuming/verdicts.js';
import type { Task } from '../tasks.js';
import { Phase } from './attempt-end.js';
import { shorten } from './content.js';
import { describe as describeCall, type Made } from './warnings/divergence.js';
import { warnOfIdleMeters } from './warnings/idle-meters.js';
import { watchForLostSlot } from './warnings/lost-slots.js';
import { findUnread, forgetRestart, reportUnread, restartAfter } from './early-errors.js';
import { describe, type Description, listedErrors, rebuild, toJson } from './exceptions.js';
import { nextTry, reportTry } from './identity.js';
import { reportOpenWaits } from './other-jobs/job-waits.js';
import { Pauser } from './other-jobs/pauses.js';
import { afterError } from './other-jobs/polling.js';
import { Interrupted, Region, regions } from './regions.js';
import { limitRestart, Restart } from './restarts.js';
import { type Execution, type NotedCall, Routine, runningAttempts } from './routines.js';
import { type Body, type CallMatch, HANDLER, type HistoryRecord, isStart } from './rules.js';
import { keyFields, stepKey } from './step-keys.js';
import type { Fields, JobMessage } from './store.js';
import { belongsInStore, receiveNext, storeResult } from './stored-values.js';

const ENDED = 'the attempt has ended, and the next one resumes from the history';
const CLOCK_ERROR_SECONDS = 1; // the estimate of the cluster's time can be this far ahead
const [ARGUMENT_CHARACTERS, PREVIEW_CHARACTERS] = [100, 500]; // of one argument, and of all

/** Returns whether an error is a wait or a refusal. Recording it would make every replay throw it again. */
export function endsAttempt(error: unknown): boolean {
  const { job, cause } = classify(error);
  return job === 'postpone' || job === 'return' || cause !== undefined;
}

function isFinal({ settings }: Execution, error: unknown): boolean {
  return classify(error, { listed: (each) => settings.isListed?.(each) ?? false }).job === 'fail';
}

/** Runs a handler from its first line. Returns its result, or throws what the attempt ends with. */
export async function runHandler(execution: Execution, handler: () => Promise<unknown>): Promise<unknown> {
  const { job, store, settings, end } = execution;
  const routine = new Routine(execution, HANDLER);
  const region = new Region(job.signal, execution.end.closed, settings.stallMs);
  const cancelWarning = warnIfHeldUp(execution);
  const pauser = new Pauser(routine, region);
  job.resources = []; // a pause releases those of the queue
  watchForLostSlot(execution, region);
  runningAttempts.add(execution);
  onAbort(execution.end.closed, () => runningAttempts.delete(execution));
  const [outcome] = await Promise.allSettled([regions.run(region, () => routine.run(handler))]);
  const error: unknown = outcome.status === 'rejected' ? outcome.reason : undefined;
  routine.hasThrown = outcome.status === 'rejected' && !(region.isLeft || error instanceof Interrupted);
  const hasFailed = routine.hasThrown && !endsAttempt(error);
  if (outcome.status === 'fulfilled' && end.phase === Phase.OPEN && !execution.check) writeLastNotes(routine);
  if (region.wait && !hasFailed) forgetRestart(routine);
  const unread = hasFailed && !isFinal(execution, error) && findUnread(routine);
  if (outcome.status === 'fulfilled') end.noteHandlerEnd('returned');
  else end.noteHandlerEnd(hasFailed ? 'failed' : 'unwound');
  await region.drain();
  cancelWarning();
  pauser.stop();
  reportOpenWaits(execution);
  if (!job.signal.aborted) await store.flushed;
  if (outcome.status === 'fulfilled' && end.hasSucceeded) {
    warnOfIdleMeters(execution);
    return outcome.value;
  }
  job.signal.throwIfAborted();
  if (execution.conclude() === undefined && outcome.status === 'rejected') {
    // The handler's error is not recorded, so it needs a restart only if another version may follow.
    if (unread && !routine.results.hasDeviated && nextTry(execution)) {
      await regions.run(region, () => restartAfter(routine, error, unread)).catch(() => {});
    }
    if (end.interrupt === undefined) restartToPoll(routine, error);
    await store.flushed;
    if (end.interrupt === undefined) {
      await noteFailure(routine, error);
      throw error;
    }
  }
  throw await finalInterrupt(execution).finally(() => job.abort(new LeaseLostError(ENDED), ['BY_WORKER', ENDED]));
}

/** Writes the notes on which a handler's result depends, or else interrupts the attempt. */
function writeLastNotes(routine: Routine): void {
  try {
    routine.noteProgress();
    routine.writeChildNotes();
  } catch (full) {
    routine.execution.end.stop(full);
  }
}

/** Returns what an interrupted attempt ends with. */
async function finalInterrupt(execution: Execution): Promise<Error> {
  const { job, store } = execution;
  let ending = execution.end.interrupt as Error;
  const note = ending instanceof DivergedError && nextTry(execution);
  if (note) reportTry(execution, note);
  const isNoted = note && (await store.append({ kind: 'note' }, note).catch(() => {}));
  if (isNoted) ending = new Restart('it tries another version');
  if (!(ending instanceof Restart) || execution.check) return ending;
  ending = limitRestart(store, job, ending, execution.idleRestarts);
  await store.flushed;
  return ending;
}

/** Interrupts the attempt if a routine that has thrown must wait for its jobs again. Returns whether it must. */
function restartToPoll(routine: Routine, error: unknown): boolean {
  const isRefusal = endsAttempt(error) && !(error instanceof RetryLater);
  const restart = afterError(routine, error, isRefusal);
  if (restart) routine.execution.end.stop(restart);
  return restart !== undefined;
}

/** Discards the tails. Warns if the attempt changed nothing, because the next one may then end the same way. */
async function noteFailure(routine: Routine, error: unknown): Promise<void> {
  const { job, store } = routine.execution;
  const isFailure = !endsAttempt(error);
  const changed = isFailure && (await routine.discardTails());
  const records = store.history.recordsIn(HANDLER);
  if (changed || store.hasAppended || !records.some(({ kind }) => kind === 'step')) return;
  const replayed = records.filter(({ number }) => number < (routine.replay.awaited?.number ?? Infinity));
  const isTypo = error instanceof ReferenceError;
  const hasFinalChild = store.isAgent && !followsFailedJob(error) && hasHandledFailedJob(records);
  if (isFailure && !isTypo && (hasFinalChild || replayed.some(({ kind, failed }) => kind === 'model' || failed))) {
    job.space.session.warn(
      `job ${job.taskId} failed after it had only replayed its history. A response or an error that a step follows is ` +
        `final. If one is the cause, find it with \`runstate explain ${job.taskId} --content\`, and retry with ` +
        "--from-step. If the handler's code is the cause, fix it and retry without that option.",
    );
  } else if (error instanceof RetryLater) {
    job.space.session.warnOnce(
      `job ${job.taskId} threw RetryLater after it had only replayed its history. A finished step returns the same ` +
        'result every time. To poll one, throw RetryLater inside it, or call it in a loop with ' +
        '`receive(topic, { timeout })`.',
      `only replayed ${job.delivery.mailboxId}`,
    );
  }
}

function hasHandledFailedJob(records: readonly HistoryRecord[]): boolean {
  const followed = records.slice(0, records.findLastIndex(isStart));
  return followed.some(({ body }) => 'child' in body && (body.task as Task).state !== 'SUCCEEDED');
}

/** Warns of a step that may await an interrupted call forever. Ending it could repeat a step that is only slow. */
function warnIfHeldUp({ job, end, jobWaits, settings: { stallMs } }: Execution): () => void {
  const warning =
    `job ${job.taskId} has waited ${stallMs / 1000} s for its running steps and model calls, to end its attempt. A ` +
    'step never finishes if it needs a lock or a promise of code that has paused, such as a caller of receive().';
  const warn = (): unknown =>
    job.signal.aborted ||
    [...jobWaits].some(({ isBlocked, routine }) => isBlocked && routine.parent) ||
    job.space.session.warn(warning);
  let cancel = (): void => {};
  onAbort(end.closed, () => (cancel = detach(() => startTimer(stallMs, warn))));
  return () => cancel();
}

/** One call of a step. */
export interface Step {
  name: string;
  /** Says which calls are alike. */
  identity: string;
  /** Returns the arguments that identify it, by name. */
  parts?: Made['parts'];
  /** What identifies it in their place. */
  key?: string | undefined;
  /** Does the work, given its idempotency key. */
  run(key: string): Promise<unknown>;
  /** The program's error classes that are rebuilt. */
  errors?: Parameters<typeof rebuild>[1];
  /** Returns the delay before the next try, given an error and the number of tries so far, if there is to be one. */
  retryDelayMs?(error: unknown, tries: number): number | undefined;
  /** Corrects a result that has IDs, if an import has changed those. */
  afterImport?: ((result: unknown) => unknown) | undefined;
  /** Returns what to record in place of a result that does not fit in the history. */
  refer?(): unknown;
  /** Whether its error fails the attempt, so that the caller cannot catch it and go on. */
  failsAttempt?: boolean;
  /** Whether its result is no longer needed. It then succeeds with `null` instead of running. */
  isObsolete?: boolean;
}

/** Returns a step's result, or throws its error: the recorded one, or else after running it. */
export async function runStep(routine: Routine, step: Step): Promise<unknown> {
  const made = { kind: 'step', name: step.name, parts: step.parts } as const;
  routine.tools.noteWork(step.name);
  const { number, failed, body } = await replayOr(routine, made, [step.identity], (match, call) =>
    finishStep(routine, step, match, call),
  );
  if (!failed) {
    const data = body.stored ? routine.execution.store.storedValue(body.stored) : parse(body.value as string);
    const result = body.isUndefined ? undefined : data;
    return step.afterImport && routine.execution.store.imported.has(number) ? step.afterImport(result) : result;
  }
  const error = rebuild(body.error as Description, step.errors);
  if (body.listed && error instanceof Error) listedErrors.add(error);
  throw error;
}

/** Runs a step that has no outcome, and returns that. */
export async function finishStep(
  routine: Routine,
  step: Step,
  { key, start }: CallMatch,
  call: NotedCall,
): Promise<HistoryRecord> {
  start ??= await routine.append(
    { kind: 'step', name: step.name },
    { key, parts: call.digests, ...keyFields(routine, key), arguments: preview(step, routine.execution) },
  );
  if (step.isObsolete)
    return routine.append({ kind: 'outcome', name: step.name, ends: start.number }, { value: 'null' });
  return tryStep(routine, step, start, 1);
}

/** Returns the start of each argument that identifies a step. It redacts first, or a cut secret would not be found. */
function preview({ key, parts }: Step, { store, secrets }: Execution): string | undefined {
  if (store.keepMs === undefined) return undefined;
  const shown = Object.entries(key === undefined ? (parts?.() ?? {}) : { key })
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => `${name}=${shorten(redact(canonicalJson(value), secrets), ARGUMENT_CHARACTERS)}`);
  return shorten(shown.join(', '), PREVIEW_CHARACTERS) || undefined;
}

/** Replays what the history has of a step or a wait. If that is no outcome, `finish` records one. */
export async function replayOr(
  routine: Routine,
  made: Made,
  identity: readonly string[],
  finish: (match: CallMatch, call: NotedCall) => Promise<HistoryRecord>,
): Promise<HistoryRecord> {
  const match = routine.replay.matchCall(hashArguments([made.kind, ...identity]));
  const call = routine.noteCall(made, match.start);
  if (match.start) await routine.play(match.start, call);
  if (match.outcome) await routine.play(match.outcome, call);
  if (match.outcome) return match.outcome;
  const resumes = match.start !== undefined && routine.execution.store.history.hasCalls(match.start.number);
  return runLive(routine, call, () => finish(match, call), resumes);
}

/** Runs the work of a step or a wait that has no outcome, once the replay has ended. */
export function runLive<T>(routine: Routine, call: NotedCall, work: () => Promise<T>, resumes = false): Promise<T> {
  const prepared = (): Promise<T> => {
    routine.prepareStart();
    return work();
  };
  return routine.live(prepared, call, { afterResponses: true, resumes });
}

async function tryStep(routine: Routine, step: Step, start: HistoryRecord, tries: number): Promise<HistoryRecord> {
  const { execution } = routine;
  const key = stepKey(execution.store.id, start);
  const inner = new Routine(execution, start.number, key, routine);
  const region = regions.getStore()!.child();
  const fields = { kind: 'outcome', name: step.name, ends: start.number } as const;
  const [outcome] = await Promise.allSettled([regions.run(region, () => inner.run(() => step.run(key)))]);
  if (region.wait) forgetRestart(inner);
  if (region.state !== 'running' || execution.job.signal.aborted) throw routine.interrupt();
  if (outcome.status === 'fulfilled') {
    inner.throwIfCutShortByCap();
    let body = resultBody(routine, step, outcome.value);
    if (belongsInStore(execution, body)) body = await storeResult(routine, step.name, body);
    if (step.refer && !execution.store.hasRoomFor(body)) body = { value: toJson(step.refer()), isReference: true };
    const record = await routine.append(fields, body);
    inner.embeddings.discard();
    return record;
  }
  const error: unknown = outcome.reason;
  inner.hasThrown = true;
  if (error instanceof RetryLater) forgetRestart(inner);
  if (!execution.isUnwinding() && restartToPoll(inner, error)) throw routine.interrupt();
  if (endsAttempt(error)) throw routine.interrupt(error);
  if (execution.isUnwinding()) throw routine.interrupt();
  inner.throwIfCutShortByCap();
  if (execution.check) {
    const problem = `${describeCall(start)} throws before its last record: ${describeError(error)}`;
    throw routine.interrupt(new DivergedError(problem));
  }
  if (step.failsAttempt) {
    await region.drain();
    await inner.discardTails();
    throw routine.interrupt(error ?? new Error(`step '${step.name}' threw ${describeError(error)}`));
  }
  const ms = step.retryDelayMs?.(error, tries);
  if (ms === undefined) {
    // Record whether it is final, because the rebuilt error may lack the class that `nonRetryable` lists.
    const listed = isFinal(execution, error);
    const unread = findUnread(inner);
    if (unread && !listed) await restartAfter(inner, error, unread);
    if (unread) reportUnread(routine, start, unread);
    const body = { error: describe(error, step.errors, execution.secrets), listed: listed || undefined };
    return routine.append({ ...fields, failed: true }, body);
  }
  await region.drain();
  await inner.discardTails();
  await sleep(ms, execution.end.closed).catch(() => {});
  return routine.live(() => tryStep(routine, step, start, tries + 1), undefined, { isRetry: true });
}

function resultBody(routine: Routine, { name }: Step, value: unknown): HistoryRecord['body'] {
  try {
    return { value: toJson(value ?? null), isUndefined: value === undefined || undefined };
  } catch (cause) {
    const problem = cause instanceof NotJson ? cause.message : `reading it threw ${describeError(cause)}`;
    const message =
      `step '${name}' has run, but its result cannot be recorded: ${problem}. ` +
      'Return only plain objects, arrays, strings, finite numbers, bigints, booleans and null.';
    throw routine.interrupt(new NonRetryableError(message));
  }
}

/**
 * Returns the earliest message on any of the topics, or `null` after `ms`. Until then, the attempt ends.
 *
 * `closes` is the topic that the wait closes if it ends without a message.
 */
export async function runWait(
  routine: Routine,
  given: readonly string[],
  ms: number,
  closes?: string,
): Promise<JobMessage | null> {
  const { store, job } = routine.execution;
  const topics = [...new Set(given)].sort();
  const name = topics.join(', ');
  const several = topics.length > 1 ? topics : undefined;
  const receipt = await replayOr(routine, { kind: 'wait', name }, topics, async ({ key, start }, call) => {
    if (several) await routine.guard(job.space.requireLevel(5, 'receiveAny'));
    if (closes) await routine.guard(job.space.requireLevel(7, 'receive({ close: true })'));
    await routine.execution.letReplaysFinish();
    if (start !== undefined) return resumeWait(routine, start, topics, closes);
    const [now, polledAt] = await routine.guard(store.poll(topics));
    const seconds = ms / 1000;
    const until = ms === Infinity ? null : now - CLOCK_ERROR_SECONDS + seconds;
    start = await startWait(routine, { name, topics: several }, { key, parts: call.digests }, until);
    return receiveOrPause(routine, start, topics, { polledAt, seconds, sentBy: Infinity }, closes);
  });
  return store.messageOf(receipt);
}

/** Records the start of a wait. `until` is its deadline in the cluster's time, in seconds. */
export function startWait(
  routine: Routine,
  fields: Omit<Fields, 'kind'>,
  body: Body,
  until: number | null,
): Promise<HistoryRecord> {
  const shown = until === null ? undefined : new Date(1000 * until).toISOString();
  return routine.append({ ...fields, kind: 'wait', until: shown }, { ...body, until });
}

/** Returns the outcome of a wait that has started, or pauses until its recorded deadline. */
export async function resumeWait(
  routine: Routine,
  start: HistoryRecord,
  topics: readonly string[],
  closes?: string,
): Promise<HistoryRecord> {
  const [now, polledAt] = await routine.guard(routine.execution.store.poll(topics));
  const until = (start.body.until as number | null) ?? Infinity;
  const sentBy = closes ? Infinity : until + CLOCK_ERROR_SECONDS; // no later wait would take a late message
  return receiveOrPause(routine, start, topics, { polledAt, seconds: until - now, sentBy }, closes);
}

async function receiveOrPause(
  routine: Routine,
  start: HistoryRecord,
  topics: readonly string[],
  { polledAt, seconds, sentBy }: { polledAt: number; seconds: number; sentBy: number },
  closes: string | undefined,
): Promise<HistoryRecord> {
  const name = topics.join(', ');
  const receipt = await receiveNext(routine, start, topics, sentBy);
  if (receipt !== undefined) return receipt;
  if (seconds > 0) {
    warnIfClosed(routine, topics);
    routine.pause(name, polledAt + Math.min(1000 * seconds, DELAY_MS_MAX), start, topics);
    throw regions.getStore()!.cut(name);
  }
  if (closes) return routine.append({ kind: 'outcome', name, ends: start.number, closes }, { closed: true });
  return routine.append({ kind: 'outcome', name, ends: start.number }, {});
}

function warnIfClosed({ execution: { job, store } }: Routine, topics: readonly string[]): void {
  const closed = store.history.recordsWith('closed').find(({ name }) => topics.includes(name!));
  if (closed === undefined) return;
  job.space.session.warnOnce(
    `job ${store.jobId} waits on the topic '${closed.name}', which it has closed, so no message can arrive there. ` +
      'Pass close: true only to the last wait on a topic.',
    `closed topic ${job.delivery.mailboxId}`,
  );
}

/** Returns whether a step with this identity would match a record if it started now. */
export function hasStep(routine: Routine, identity: string): boolean {
  return routine.replay.wouldMatch(hashArguments(['step', identity]));
}
