/**
 * Keeps work with its owner: the job or the `use` block that has submitted it.
 *
 * A call finds its run and its job in its async context. A loop or a queue that several owners share has the context of
 * the one that happened to start it. Calls are refused where the SDK knows that their context may be another owner's.
 * Where it can only suspect that they have lost theirs, it warns.
 */

import { alreadyDeclared } from '../core/resources/declarations.js';
import type { Budget, Named } from '../core/resources/lookup.js';
import { callStorage } from '../core/runtime/call-state.js';
import { currentJob } from '../core/work/job-context.js';
import { markFinal } from '../core/work/verdicts.js';
import { type Execution, runningAttempts } from '../durable/state/routines.js';
import { ConfigError, NonRetryableError } from '../errors.js';
import { bindLazyResult, type Enter, isGenerator } from './lazy-results.js';
import { followsUse, hasJobOrRun, type Run, usedRun } from './run.js';

const REMEDY =
  "If a queue or a framework's runtime does this work for a job, create that inside the handler, or pass it the work " +
  'with `runstate.callThrough`.';

const LATE_CALL =
  'it belongs to a job or a `use` block that has ended, so it may work for another customer. If jobs or requests share ' +
  'a queue, pass it the work with `runstate.callThrough`. Otherwise await the call, or give the work a `use` of its own.';

/** A job's attempt or a `use` block, and the one in which it has begun. */
interface Owner {
  hasEnded: boolean;
  outer: Owner | undefined;
}

const owners = callStorage<Owner>();
const blocks = callStorage<Owner>();
let openOwners = 0;
let haveOwnersOverlapped = false;

function beginOwner(): Owner {
  haveOwnersOverlapped = hasOtherOwners();
  openOwners++;
  let outer = owners.getStore();
  while (outer?.hasEnded) outer = outer.outer; // a loop can begin each block in the context of the one before
  return { hasEnded: false, outer };
}

function endOwner(owner: Owner): void {
  owner.hasEnded = true;
  openOwners--;
}

/** Returns whether a shared queue can hold work of another owner than the caller's. Such work can outlast its owner. */
export function hasOtherOwners(): boolean {
  if (haveOwnersOverlapped) return true;
  let own = 0;
  for (let owner = owners.getStore(); owner !== undefined; owner = owner.outer) if (!owner.hasEnded) own++;
  return openOwners > own;
}

/** Runs an attempt of a job. */
export function asOwner(attempt: () => Promise<void>): Promise<void> {
  const owner = beginOwner();
  return owners.run(owner, attempt).finally(() => endOwner(owner));
}

/**
 * Runs a `use` block. It ends with its promise, unless that gives a stream. A synchronous one only starts work.
 *
 * `around` adds the context that the block has in higher layers.
 */
export function useBlock<T>(run: Run, fn: () => T, around: Enter): T {
  const block = beginOwner();
  const enter: Enter = (task) => usedRun.run(run, () => owners.run(block, () => blocks.run(block, () => around(task))));
  const result = enter(fn);
  bindLazyResult(result, enter);
  if (!(result instanceof Promise && result.constructor === Promise)) return result; // a subclass has further methods
  const fulfil = (value: unknown): unknown => {
    if (isStream(value)) bindLazyResult(value, enter);
    else endOwner(block);
    return value;
  };
  const reject = (error: unknown): never => {
    endOwner(block);
    throw error;
  };
  return result.then(fulfil, reject) as T;
}

/** The results of the AI SDK and of Mastra have a `textStream`. */
function isStream(value: unknown): boolean {
  if (typeof value !== 'object' || value === null) return false;
  return value instanceof Response || isGenerator(value) || Symbol.asyncIterator in value || 'textStream' in value;
}

/** Returns whether the caller has its run from an owner that has ended. `home` is the run of the call's client. */
function isLate(home: Run): boolean {
  const hasJobEnded = currentJob()?.isSettled;
  return followsUse(home) && hasJobEnded !== false && (blocks.getStore()?.hasEnded ?? hasJobEnded === true);
}

/** Refuses a `once` call that has outlived its job, because it could return the result of another customer. */
export function checkOnce(home: Run, what: string): void {
  if (currentJob() !== undefined && isLate(home)) throw refusal(what, LATE_CALL);
}

/** Refuses a call if a split budget could charge the wrong customer or request. */
export function checkBudgets(home: Run, what: string, budgets: readonly (Budget | Named<'budgets'>)[]): void {
  if (!isLate(home)) return;
  const known = budgets.map((each) =>
    'settings' in each ? (alreadyDeclared(home.space, 'budgets', each.name, each.settings) ?? each.settings) : each,
  );
  if (known.some(({ perRun, byTag }) => perRun || byTag)) throw refusal(what, LATE_CALL);
}

/**
 * Refuses a model request that offers Mastra's background tasks, which add a parameter to each of their tools.
 *
 * Such a task waits for a slot, and then starts in the context of the task that has freed it.
 */
export function checkRequest(what: string, content: string): void {
  if (!(content.includes('"_background":{') && content.includes('"disposition":{'))) return;
  const execution = [...runningAttempts].find(({ job }) => job === currentJob());
  if (execution === undefined && usedRun.getStore() === undefined) return;
  const error = refusal(
    what,
    "Mastra's background tasks can run one customer's tool as part of another's job or request. Turn " +
      '`backgroundTasks` off, and send background work to a sub-agent.',
  );
  execution?.end.stop(error); // a framework may drop the error
  throw error;
}

function refusal(what: string, cause: string): NonRetryableError {
  return markFinal(new NonRetryableError(`${what} was refused, because ${cause}`)); // also inside a client's error
}

/** Warns of a call that has neither a job nor a run from `use`, while this process runs a durable job. */
export function warnIfUnrecorded(what: string): void {
  const [attempt] = runningAttempts;
  warnIfStray(`${what} is not recorded`, attempt);
}

/** Warns of a part that has neither a job nor a run from `use`, while this process runs a job that streams. */
export function warnIfUnstreamed(name: string): void {
  const attempt = [...runningAttempts].find(({ job }) => job.streams);
  warnIfStray(`part '${name}' is not streamed`, attempt);
}

function warnIfStray(problem: string, attempt: Execution | undefined): void {
  if (attempt === undefined || hasJobOrRun()) return;
  attempt.job.space.session.warnOnce(
    `${problem}, because its caller belongs to no job. ${REMEDY} If it is meant for no job, as in a web route, make ` +
      'the call under `runstate.use`.',
  );
}

/** Warns of a model call after its job has succeeded. A shared queue may have given it the context of that job. */
export function warnIfLate({ end, job, hasLeftCalls }: Execution): void {
  if (!end.hasSucceeded || hasLeftCalls) return; // the loser of a race is meant to stop here
  job.space.session.warnOnce(
    `a model call was refused, because it belongs to job ${job.taskId}, whose handler has ended. If it has waited in a ` +
      "queue that jobs share, one job's call can go to another's stream, history and bill. Pass work to that queue with " +
      '`runstate.callThrough`. Otherwise await the call in the handler.',
    `late call ${job.delivery.mailboxId}`,
  );
}

/** Returns the error for a wait without a history. Fails the durable job that the caller works for, if that is known. */
export function refuseWait(verb: string, message: string): ConfigError {
  const job = currentJob();
  const attempts = [...runningAttempts];
  const owner = attempts.find((attempt) => attempt.job === job);
  const cause = `${verb} was called in a \`once\` function, which cannot wait. Make that function a step.`;
  if (owner !== undefined) {
    owner.end.stop(new NonRetryableError(cause));
  } else if (job === undefined) {
    attempts[0]?.job.space.session.warn(
      `${verb} was refused, because its caller belongs to no job. A job may now continue without its answer. ${REMEDY}`,
    );
  }
  return new ConfigError(message);
}
