/** Failure hooks: what a hook gets, the definition of its queue, and its handler, whose input is only an ID. */

import { show } from '../config/arguments.js';
import { isPlainObject } from '../core/runtime/json.js';
import { unpack } from '../core/values/payloads.js';
import type { AnyFunction } from '../core/work/call-tracking.js';
import { routines } from '../durable/state/routines.js';
import { ConfigError, NonRetryableError, NotFoundError } from '../errors.js';
import { checkFunction } from '../limits/calls/wrapper.js';
import { readStepsToUndo, type StepToUndo } from './jobs/job-steps.js';

/** The cluster submits the jobs of all hooks in the run of this name. */
export const HOOKS_RUN = 'runstate.hooks';
const SUFFIX = '.on_failure'; // the cluster derives the same name
// The cluster sends a hook's jobs, deletes them soon after their success, and no caller has their IDs.
export const REFUSED_OPTIONS = ['key', 'label', 'ttl', 'partition', 'perPartition', 'keepHistory', 'stream'] as const;

/** A job that has ended without success, as its queue's `onFailure` hook gets it. */
export interface Failure<I = unknown> {
  /** The ID that the job's handler saw in `context().jobId`. A retry keeps it. */
  jobId: string;
  state: 'failed' | 'cancelled' | 'expired';
  /**
   * The error of a failed job. Otherwise the reason, such as `'cancelled'`, `'scope_cancelled'` for a run that has ended,
   * `'group_finalized'` for a `gather` that no longer needs it, or `'deadline'`.
   */
  reason: string;
  /** The name of the budget that refused its last attempt. */
  budget: string | null;
  input: I;
  /** The tags of its run. */
  tags: Readonly<Record<string, string>>;
  /**
   * With `undo: true`, its steps at any depth, newest first. A step that has not succeeded may still have had its effect.
   * Without `undo`, the array is empty.
   */
  steps: StepToUndo[];
  /** The name of the step whose error has failed the job. For nested steps, it is the outermost. */
  step?: string;
}

/** The queue that is to get a hook. */
interface Owner {
  name: string;
  handler: unknown;
  durable: unknown;
  hook: unknown;
  hookOf: unknown;
}

/** The arguments with which to define the agent of a hook. */
interface HookAgent {
  name: string;
  handler: AnyFunction;
  options: object;
  undo: boolean;
}

/** Returns the agent that runs a function as the hook of a queue. Throws `ConfigError`. */
export function hookAgent(queue: Owner, hook: AnyFunction, given: unknown): HookAgent {
  checkFunction(hook, 'onFailure');
  if (!isPlainObject(given)) throw new ConfigError(`onFailure: the options must be an object, not ${show(given)}`);
  const { undo, ...options } = given;
  if (undo !== undefined && typeof undo !== 'boolean') {
    throw new ConfigError(`undo: must be true or false, not ${show(undo)}`);
  }
  const refused = REFUSED_OPTIONS.find((name) => name in options);
  if (refused !== undefined) throw new ConfigError(`onFailure: ${refused} does not apply to a hook; omit it`);
  const problem = obstacle(queue, undo);
  if (problem !== undefined) throw new ConfigError(`onFailure: queue '${queue.name}' ${problem}`);
  return { name: queue.name + SUFFIX, handler: hookHandler(hook, undo ?? false), options, undo: undo ?? false };
}

function obstacle({ hookOf, handler, durable, hook }: Owner, undo: boolean | undefined): string | undefined {
  if (hookOf) return 'is a hook itself. A hook that fails starts no other, so alert on its failed jobs instead';
  if (!handler) return 'has no handler. Define the hook on the queue that the worker defines';
  if (undo && !durable) return 'has no steps to undo. Define it with `runstate.agent`, or omit undo';
  if (undo === undefined && durable) {
    return (
      'is durable, so a retry replays the steps that the hook may have undone. Pass { undo: true } if the hook ' +
      'releases or reverses anything that the job has done, and { undo: false } otherwise'
    );
  }
  return hook ? 'already has a hook. A queue has one, so call both functions from it' : undefined;
}

/** Returns the handler of a hook's queue. A job that has ended cannot change, so reading it needs no step. */
function hookHandler(hook: AnyFunction, undo: boolean): AnyFunction {
  const handler = async (): Promise<unknown> => (hook as (failure: Failure) => unknown)(await readFailure(undo));
  return Object.defineProperty(handler, 'name', { value: hook.name || 'onFailure' });
}

async function readFailure(undo: boolean): Promise<Failure> {
  const { job, store } = routines.getStore()!.execution;
  const { space, message, lease } = job.delivery;
  const { token } = lease.proof;
  const read = () =>
    space.call('GET /messages/{messageId}/failure', { params: { messageId: message.id }, query: { token } });
  const found = await store.retry(read).catch((error: unknown) => {
    throw error instanceof NotFoundError ? new NonRetryableError(error.message) : error;
  });
  // Its success would let the job start over, although nothing was undone.
  if (found.undo && !undo) {
    throw new ConfigError(
      `the hook must undo the steps of job ${found.taskId}, but this worker defines it without undo: true. ` +
        'Deploy the code that has that option',
    );
  }
  return {
    jobId: found.jobId,
    state: found.state.toLowerCase() as Failure['state'],
    reason: found.reason,
    budget: found.cause?.budget ?? null,
    input: await unpack(space, found.input, { signal: job.signal, waitsOutOutage: true }),
    tags: found.tags,
    steps: found.undo ? await store.retry(() => readStepsToUndo(space, found.taskId, token, job.signal)) : [],
    ...(found.step !== undefined && { step: found.step }),
  };
}
