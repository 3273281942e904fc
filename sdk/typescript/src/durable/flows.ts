/** Replays or runs one step of a durable job. */

import { hashArguments, WITH_TIMES } from '../core/identity/keys.js';
import { sleep } from '../core/runtime/clock.js';
import { NotJson, parse, stringify, toJson } from '../core/runtime/json.js';
import { describeError, redact } from '../core/runtime/log.js';
import { RetryLater } from '../core/work/delays.js';
import { regions } from '../core/work/regions.js';
import { markFinal } from '../core/work/verdicts.js';
import { DivergedError, NonRetryableError } from '../errors.js';
import { declineAfter, findUnread, forgetRestart, reportUnread, restartAfter } from './engine/failures.js';
import { admitNextTry, live, throwIfCutShortByCap } from './engine/gate.js';
import { belongsInStore, storeResult } from './engine/stored-values.js';
import { play } from './engine/turns.js';
import { shorten } from './history/content.js';
import { describe, type Description, rebuild } from './history/exceptions.js';
import type { Body, CallMatch, HistoryRecord } from './history/rules.js';
import type { Traits } from './history/ties.js';
import { recordValue, restoreValue } from './history/values.js';
import { Phase } from './state/attempt-end.js';
import { type ChangedArguments, refuseChange } from './state/changed-arguments.js';
import { type Execution, type NotedCall, Routine, THROWN } from './state/routines.js';
import { keyFields, stepKey } from './state/step-keys.js';
import { startFields } from './state/step-names.js';
import { afterError, endsAttempt, isCutShort, isFinal, runFunction } from './tries.js';
import { describe as describeCall, type Made } from './warnings/divergence.js';

const ARGUMENT_CHARACTERS = 100; // of one argument in a preview
const PREVIEW_CHARACTERS = 500;

/** One call of a step. */
export interface Step {
  name: string;
  /** Says which calls are alike. */
  identity: string;
  /** Returns the arguments that identify it, by name. */
  parts?: Made['parts'];
  /** What identifies it in their place. */
  key?: string | undefined;
  /** Follows what happens to those arguments. */
  changes?: ChangedArguments;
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
  const outcome = await replayOr(routine, made, [step.identity], finish, step.traits);
  const { number, failed, body } = outcome;
  const { store } = routine.execution;
  // Another branch may have made the change. Only a replay can tell, in which that branch makes it again.
  const certain = failed || routine.hasBranches ? undefined : (body.lost as string[] | undefined)?.[0];
  const lost = isReplayed ? step.changes?.restore(body, routine.restored) : certain;
  if (lost !== undefined) throw routine.interrupt(refuseChange(step.name, lost));
  if (!failed) {
    let result = resultOf(step, body, body.stored && store.storedValue(body.stored));
    if (step.afterImport && store.imported.has(number)) {
      // It counts as running, or a wait in another branch would cut this one off at every wake.
      result = await regions.getStore()!.track(Promise.resolve(step.afterImport(result)));
    }
    if (step.sentJob) routine.results.noteSent(step.sentJob(result), outcome);
    return result;
  }
  const error = rebuild(body.error as Description, step.errors);
  routine.errors.set(error, outcome);
  if (body.listed && error instanceof Error) markFinal(error);
  throw error;
}

/** Runs a step that has no outcome, and returns that. */
export async function finishStep(
  routine: Routine,
  step: Step,
  { key, start }: CallMatch,
  call: NotedCall,
): Promise<HistoryRecord> {
  const traits = step.traits?.size ? { traits: [...step.traits], traitsAfter: routine.execution.store.lastLoaded } : {};
  start ??= await routine.append(
    { kind: 'step', name: step.name },
    {
      key,
      parts: call.digests,
      ...keyFields(routine, key),
      ...startFields(routine.execution, step.name),
      ...traits,
      arguments: preview(step, routine.execution),
    },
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
    .map(
      ([name, value]) => `${name}=${shorten(redact(stringify(value, name, WITH_TIMES), secrets), ARGUMENT_CHARACTERS)}`,
    );
  return shorten(shown.join(', '), PREVIEW_CHARACTERS) || undefined;
}

/** Replays what the history has of a step or a wait. If that is no outcome, `finish` records one. */
export async function replayOr(
  routine: Routine,
  made: Made,
  identity: readonly string[],
  finish: (match: CallMatch, call: NotedCall) => Promise<HistoryRecord>,
  traits: Traits = new Set(),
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
  const call = routine.noteCall(made, match.start);
  if (match.start) await play(routine, match.start, call);
  if (match.outcome) await play(routine, match.outcome, call);
  return match.outcome ?? live(routine, call, () => finish(match, call), match.start);
}

async function tryStep(routine: Routine, step: Step, start: HistoryRecord, tries: number): Promise<HistoryRecord> {
  const { execution } = routine;
  // The attempt can end while the start is being recorded. A failure hook would then not wait for the step.
  if (execution.job.signal.aborted) throw routine.interrupt();
  const key = stepKey(execution.store.id, start);
  const inner = new Routine(execution, start.number, step.name, key, routine);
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
    const record = await routine.append(fields, { ...body, ...describeChanges(execution, step) });
    inner.embeddings.discard();
    return record;
  }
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
    return routine.append({ ...fields, failed: true }, { ...body, ...describeChanges(execution, step) });
  }
  await region.drain();
  await inner.discardTails();
  await sleep(ms, execution.end.closed).catch(() => {});
  await admitNextTry(routine);
  return tryStep(routine, step, start, tries + 1);
}

function describeChanges({ store }: Execution, step: Step): Body {
  const { changes, lost } = step.changes?.describe() ?? {};
  return { ...(changes && { changes }), ...(lost && !store.origin.mayLoseChanges && { lost }) };
}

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

/** Returns whether a step with this identity would match a record if it started now. */
export function hasStep(routine: Routine, identity: string): boolean {
  return routine.replay.wouldMatch(hashArguments(['step', identity]));
}
