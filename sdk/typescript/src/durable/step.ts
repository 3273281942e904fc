/**
 * The life of a step, from top to bottom.
 *
 * A call is matched with the history. If it has an outcome there, that returns in its turn. Otherwise the call passes the
 * gate, records its start, tries its function until that succeeds or may not be tried again, and records the outcome.
 */

import { setImmediate } from 'node:timers/promises';
import { hashArguments, WITH_TIMES } from '../core/identity/keys.js';
import { sleep } from '../core/runtime/clock.js';
import { NotJson, parse, stringify, toJson } from '../core/runtime/json.js';
import { describeError, redact } from '../core/runtime/log.js';
import { routineRefusals } from '../core/work/refusals.js';
import { Interrupted, type Region, regions } from '../core/work/regions.js';
import { classify, markFinal, RetryLater } from '../core/work/verdicts.js';
import { DivergedError, NonRetryableError } from '../errors.js';
import {
  afterError,
  declineAfter,
  endsAttempt,
  findUnread,
  forgetRestart,
  isFinal,
  reportUnread,
  restartAfter,
  undoPollsAfterEarlyError,
  verdictOn,
} from './engine/failures.js';
import { admitNextTry, live, throwIfCutShortByCap } from './engine/gate.js';
import { belongsInStore, storeResult } from './engine/stored-values.js';
import { play, waitForTurn } from './engine/turns.js';
import { failureText, shorten } from './history/content.js';
import { describe as describeCall, type Made } from './history/divergence.js';
import { describe, type Description, rebuild } from './history/exceptions.js';
import { type Body, type CallMatch, HANDLER, type HistoryRecord, type Traits } from './history/rules.js';
import { LOGGED_CHARACTERS } from './history/store.js';
import { recordValue, restoreValue } from './history/values.js';
import { Phase } from './state/attempt-end.js';
import { startFields } from './state/builds.js';
import { type ChangedArguments, refuseChange } from './state/changed-arguments.js';
import { type Execution, type NotedCall, OTHER_JOBS, Routine, routines, THROWN } from './state/routines.js';

const ARGUMENT_CHARACTERS = 100; // of one argument in a preview
const PREVIEW_CHARACTERS = 500;
const KEY_PREFIX_CHARACTERS = 22; // which leaves seven digits for the number

/** One call of a step. */
export interface Step {
  name: string;
  /** Says which calls are alike. */
  identity: string;
  /** Returns the arguments that identify it, by name. */
  parts?: Made['parts'];
  /** What identifies it in their place. */
  key?: string | undefined;
  /** Follows what happens to those arguments, and to its context. */
  changes?: ChangedArguments | undefined;
  /** Tell it from equal calls on other objects. */
  traits?: Traits | undefined;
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
  /** If it sends a job, returns that job's ID, given its result. */
  sentJob?(result: unknown): string;
}

/** Returns a step's result, or throws its error: the recorded one, or else after running it. */
export async function runStep(routine: Routine, step: Step): Promise<unknown> {
  const made = { kind: 'step', name: step.name, parts: step.parts } as const;
  routine.tools.noteWork(step.name);
  let isReplayed = true;
  const finish = (match: CallMatch, call: NotedCall): Promise<HistoryRecord> => {
    isReplayed = false;
    return finishStep(routine, step, match, call);
  };
  const { store } = routine.execution;
  const read = ({ body }: HistoryRecord): unknown =>
    resultOf(step, body, body.stored && store.storedValue(body.stored));
  let corrected: Promise<unknown> | undefined;
  // This can take a request. After the outcome's turn, that would let the later records overtake it.
  const correctIds = (recorded: HistoryRecord): Promise<unknown> | undefined => {
    if (!step.afterImport || !store.imported.has(recorded.number) || recorded.failed) return undefined;
    // It counts as running, or a wait in another branch would cut this one off at every wake.
    corrected = regions.getStore()!.track(Promise.resolve(step.afterImport(read(recorded))));
    return corrected.catch(() => {}); // the caller gets the error in its turn
  };
  const outcome = await replayOr(routine, made, [step.identity], finish, step.traits, correctIds);
  const { failed, body } = outcome;
  // Another branch may have made the change. Only a replay can tell, in which that branch makes it again.
  const certain = failed || routine.hasBranches ? undefined : (body.lost as string[] | undefined)?.[0];
  const lost = isReplayed ? step.changes?.restore(body) : certain;
  if (lost !== undefined) routine.refuseChanges(refuseChange(step.name, lost));
  if (!failed) {
    const result = corrected ? await corrected : read(outcome);
    if (step.sentJob) routine.results.noteSent(step.sentJob(result), outcome);
    return result;
  }
  const error = rebuild(body.error as Description, step.errors);
  routine.errors.set(error, outcome);
  if (body.listed && error instanceof Error) markFinal(error);
  throw error;
}

// ------------------------------------------------------------------ replaying

/**
 * Replays what the history has of a step or a wait. If that is no outcome, `finish` records one.
 *
 * A recorded outcome waits for its turn once the work of `beforeOutcome` has ended.
 */
export async function replayOr(
  routine: Routine,
  made: Made,
  identity: readonly string[],
  finish: (match: CallMatch, call: NotedCall) => Promise<HistoryRecord>,
  traits: Traits = new Set(),
  beforeOutcome?: (outcome: HistoryRecord) => Promise<unknown> | undefined,
): Promise<HistoryRecord> {
  const { replay } = routine;
  const digest = hashArguments([made.kind, ...identity]);
  const match = replay.matchCall(digest, traits);
  if (replay.guesses.isRefutedBy(digest, traits, match.start)) {
    const problem =
      `step '${made.name}' has equal calls on different objects, and one of them has got the other's record. ` +
      'Pass key with what tells those objects apart.';
    throw routine.interrupt(new DivergedError(problem));
  }
  replay.guesses.note(digest, traits, match.start);
  if (!match.outcome) for (const each of routine.lineage) checkRerun(routine, each); // no earlier try has got any further
  const call = routine.noteCall(made, match.start);
  if (match.start) await play(routine, match.start, call);
  const preparing = match.outcome && beforeOutcome?.(match.outcome);
  if (preparing) await routine.during(preparing);
  if (match.outcome) await play(routine, match.outcome, call);
  return match.outcome ?? live(routine, call, () => finish(match, call), match.start);
}

function checkRerun(caller: Routine, routine: Routine): void {
  const error = routine.checkRerun?.();
  routine.checkRerun = undefined;
  caller.refuseChanges(error);
}

/** Returns whether a step with this identity would match a record if it started now. */
export function hasStep(routine: Routine, identity: string): boolean {
  return routine.replay.wouldMatch(hashArguments(['step', identity]));
}

// ------------------------------------------------------------------ running

/** Runs a step that has no outcome, and returns that. */
export async function finishStep(
  routine: Routine,
  step: Step,
  { key, start }: CallMatch,
  call: NotedCall,
): Promise<HistoryRecord> {
  const isRerun = start !== undefined;
  const traits = step.traits?.size ? { traits: [...step.traits], traitsAfter: routine.execution.store.lastLoaded } : {};
  start ??= await routine.append(
    { kind: 'step', name: step.name },
    {
      key,
      parts: call.digests,
      // After a restore from a backup, another call can get the start's number, and must not get its idempotency key.
      suffix: `-${hashArguments([routine.key, key]).slice(0, 8)}`,
      shortKey: true,
      ...startFields(routine.execution, step.name),
      ...traits,
      arguments: preview(step, routine.execution),
    },
  );
  if (step.isObsolete)
    return routine.append({ kind: 'outcome', name: step.name, ends: start.number }, { value: 'null' });
  return tryStep(routine, step, start, 1, isRerun);
}

/** Makes one try, and then records the outcome or makes the next. */
async function tryStep(
  routine: Routine,
  step: Step,
  start: HistoryRecord,
  tries: number,
  isRerun = false,
): Promise<HistoryRecord> {
  const { execution } = routine;
  // The attempt can end while the start is being recorded. A failure hook would then not wait for the step.
  if (execution.job.signal.aborted) throw routine.interrupt();
  const key = stepKey(execution.store.id, start);
  const inner = new Routine(execution, start.number, step.name, key, routine);
  if (isRerun && step.changes?.hasContext) inner.checkRerun = () => step.changes?.checkRerun();
  const region = regions.getStore()!.child({ isStep: true });
  const fields = { kind: 'outcome', name: step.name, ends: start.number } as const;
  const [outcome] = await Promise.allSettled([regions.run(region, () => runFunction(inner, () => step.run(key)))]);
  if (inner.pauses.length > 0) forgetRestart(inner);
  const isFailure =
    outcome.status === 'rejected' && THROWN.has(inner.state) && !(endsAttempt(outcome.reason) || execution.check);
  if ((isCutShort(inner, region) && !isFailure) || execution.job.signal.aborted) throw routine.interrupt();

  if (outcome.status === 'fulfilled') {
    throwIfCutShortByCap(inner);
    let body: Body;
    try {
      body = resultBody(step, outcome.value, execution.secrets);
    } catch (refusal) {
      throw routine.interrupt(refusal);
    }
    if (belongsInStore(execution, body)) body = await storeResult(routine, step.name, body);
    if (step.refer && !execution.store.hasRoomFor(body)) body = { value: toJson(step.refer()), isReference: true };
    const record = await end(routine, inner, step, fields, body);
    inner.embeddings.discard();
    return record;
  }

  // Some errors interrupt the attempt instead of counting against the step.
  const error: unknown = outcome.reason;
  if (error instanceof RetryLater) forgetRestart(inner);
  if (routine.phase !== Phase.UNWINDING && afterError(inner, error)) throw routine.interrupt();
  if (endsAttempt(error)) throw routine.interrupt(error);
  if (routine.phase === Phase.UNWINDING || inner.pauses.length > 0) throw routine.interrupt();
  throwIfCutShortByCap(inner);
  if (execution.check) {
    const problem = `${describeCall(start)} throws before its last record: ${describeError(error)}`;
    throw routine.interrupt(new DivergedError(problem));
  }
  if (step.failsAttempt) {
    await region.drain();
    await inner.discardTails();
    throw routine.interrupt(error ?? new Error(`step '${step.name}' threw ${describeError(error)}`));
  }

  const ms = isFinal(execution, error) ? undefined : step.retryDelayMs?.(error, tries);
  if (ms === undefined) {
    // Record whether it is final, because the rebuilt error may lack the class that `nonRetryable` lists.
    const listed = isFinal(execution, error);
    const unread = findUnread(inner);
    if (unread && !listed) {
      await restartAfter(inner, error, unread);
      declineAfter(routine, start, error, unread);
    }
    if (unread) reportUnread(routine, start, unread);
    inner.state = 'failed';
    const body = { error: describe(error, step.errors, execution.secrets), listed: listed || undefined };
    return end(routine, inner, step, { ...fields, failed: true }, body);
  }

  await region.drain();
  await inner.discardTails();
  await sleep(ms, execution.end.closed).catch(() => {});
  await admitNextTry(routine);
  return tryStep(routine, step, start, tries + 1);
}

/**
 * Returns a step's idempotency key. The manual promises at most 39 characters for a short one.
 *
 * It depends only on the start, because a started step must keep its key, or it could pay twice.
 */
export function stepKey(historyId: string, { number, body }: Pick<HistoryRecord, 'number' | 'body'>): string {
  const prefix = body.shortKey ? hashArguments([historyId]).slice(0, KEY_PREFIX_CHARACTERS) : historyId;
  return `${prefix}/${number}${body.suffix ?? ''}`;
}

/** Returns the start of each argument that identifies a step. It redacts first, or a cut secret would not be found. */
function preview({ key, parts }: Step, { store, secrets }: Execution): string | undefined {
  if (store.keepMs === undefined) return undefined;
  const shown = Object.entries(key === undefined ? (parts?.() ?? {}) : { key })
    .filter(([, value]) => value !== undefined)
    .map(
      ([name, value]) => `${name}=${shorten(redact(stringify(value, name, WITH_TIMES), secrets), ARGUMENT_CHARACTERS)}`,
    );
  return shorten(shown.join(', '), PREVIEW_CHARACTERS) || undefined;
}

// ------------------------------------------------------------------ one try, of a step or of the handler

/** Runs the routine's function in the current region. It returns only after all its records have been replayed. */
export async function runFunction<T>(routine: Routine, fn: () => Promise<T>): Promise<T> {
  const { execution } = routine;
  const region = regions.getStore()!;
  try {
    const result = routines.run(routine, () => routineRefusals.run(routine.refusals, fn));
    void Promise.resolve(result).then(
      () => warnIfRaced(routine),
      () => {},
    );
    let value: T;
    try {
      value = await region.waitFor(result).finally(() => noteEnd(routine, region));
    } catch (error) {
      if (routine.replay.isUnordered && !(error instanceof Interrupted) && classify(error).job === 'postpone') {
        // A postponement waits for the calls that were overtaken. Otherwise each pass could skip them in silence.
        routine.skipNotes();
        await waitForTurn(routine, routine.replay.firstInOrder());
      }
      throw error;
    }
    routine.state = 'returned';
    routine.skipNotes();
    await waitForTurn(routine, undefined);
    // A client may end a stream at its timeout without reading the error, which is then not recorded yet.
    const aborted = [...routine.responses].flatMap(([ended, stream]) => (stream.isAborted() ? [ended] : []));
    await Promise.allSettled(aborted);
    if (!(isCutShort(routine, region) || routine.phase === Phase.UNWINDING)) throwIfModelHasFailed(routine);
    return value;
  } catch (error) {
    // After an abort, the function may still be running.
    if (!(error instanceof Interrupted || execution.job.signal.aborted)) {
      noteThrown(routine, error);
      undoPollsAfterEarlyError(routine);
      const { job, blamed } = verdictOn(execution, error);
      if (job === 'postpone') throw blamed; // so the engine meets no wrapped RetryLater
    }
    throw error;
  }
}

/** A wait that found no message never settles, so code that returns has not awaited it. */
function warnIfRaced({ pauses, execution: { job } }: Routine): void {
  const wait = pauses[0]?.name;
  if (wait === undefined) return;
  const remedy =
    wait === OTHER_JOBS
      ? 'With pauseAfter, put long work beside a wait for a job into a step.'
      : 'Use `receiveAny(topics, { timeout })` for the first of several messages.';
  job.space.session.warn(
    `job ${job.taskId} sleeps until its wait for '${wait}' ends, although the code around that wait has returned. ` +
      `Nothing wins a race against a wait. ${remedy}`,
  );
}

/** If its function has ended by itself, nobody awaits the waits for jobs that it leaves open, and no part follows. */
function noteEnd(routine: Routine, region: Region): void {
  if (isCutShort(routine, region) || routine.phase >= Phase.CLOSED) return;
  forgetJobWaits(routine);
  routine.execution.store.stream?.endRoutine(routine.number, routine.streamParts);
}

/** Returns whether a call in a routine was interrupted, so that its result may be incomplete. */
function isCutShort(routine: Routine, { state }: Region): boolean {
  return state !== 'running' || routine.pauses.length > 0;
}

/**
 * Some clients end a stream without throwing its error, so that the routine returns an empty answer.
 *
 * A step would record that for good. Only the routine's tail counts, so a replay decides as the first run did.
 */
function throwIfModelHasFailed(routine: Routine): void {
  const { store } = routine.execution;
  const failure = store.history.unhandledFailure(routine.number);
  // An open stream is a later call, although it has no record yet.
  if (failure === undefined || routine.responses.size > 0) return;
  const who = routine.number === HANDLER ? 'its handler' : 'a step';
  const text = shorten(failureText(failure.body), LOGGED_CHARACTERS);
  const problem = `${who} returned although its last call of model '${failure.name ?? ''}' had failed (${text})`;
  throw new Error(`${problem}. To go on without that answer, call another model or a step after it.`);
}

/** A step's failure takes precedence over its waits, or it would stay hidden until somebody has answered them. */
function noteThrown(routine: Routine, error: unknown): void {
  const { execution } = routine;
  routine.state = 'threw';
  routine.wakeAll(); // their turns may never come
  if (routine.number === HANDLER || routine.phase === Phase.UNWINDING || execution.check || endsAttempt(error)) return;
  execution.end.withdraw(routine.pauses);
  forgetJobWaits(routine);
}

function forgetJobWaits(routine: Routine): void {
  const { jobWaits, end } = routine.execution;
  for (const wait of [...jobWaits].filter((each) => each.routine === routine)) {
    jobWaits.delete(wait);
    end.noteJobEnded();
  }
}

// ------------------------------------------------------------------ the outcome

/** Returns the fields of an outcome that hold a step's result. Throws `NonRetryableError` if it cannot be recorded. */
export function resultBody({ name, errors }: Step, value: unknown, secrets?: Iterable<string>): Body {
  try {
    return { ...recordValue(value ?? null, errors, secrets), isUndefined: value === undefined || undefined };
  } catch (cause) {
    const problem = cause instanceof NotJson ? cause.message : `reading it threw ${describeError(cause)}`;
    throw new NonRetryableError(
      `step '${name}' has run, but its result cannot be recorded: ${problem}. ` +
        'Return only plain objects, arrays, primitives and built-in types such as Date, Map and Buffer.',
    );
  }
}

/** Returns the result in a `resultBody`. `data` is its JSON, if that is in the payload store. */
export function resultOf({ errors }: Step, body: Body, data = parse(body.value as string)): unknown {
  return body.isUndefined ? undefined : restoreValue(data, body.types, errors);
}

/** Records the outcome of a step, with its changes. `inner` has run its function. */
async function end(
  routine: Routine,
  inner: Routine,
  step: Step,
  fields: Parameters<Routine['append']>[0],
  body: Body,
): Promise<HistoryRecord> {
  const { store } = routine.execution;
  checkRerun(routine, inner);
  // A replay restores the context after the callers of earlier outcomes have written to it.
  for (let last; step.changes?.hasContext && last !== store.flushed;) {
    await (last = store.flushed);
    await setImmediate();
  }
  const { changes, lost } = step.changes?.describe() ?? {};
  return routine.append(fields, {
    ...body,
    ...(changes && { changes }),
    ...(lost && !store.origin.mayLoseChanges && { lost }),
  });
}
