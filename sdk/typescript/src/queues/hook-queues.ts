/** Defines the queue of a failure hook. */

import { show } from '../config/arguments.js';
import { isPlainObject } from '../core/runtime/json.js';
import type { AnyFunction } from '../core/work/call-tracking.js';
import { ConfigError } from '../errors.js';
import { checkFunction } from '../limits/calls/wrapper.js';
import { hookHandler } from './failures.js';

const SUFFIX = '.on_failure'; // the cluster derives the same name
// The cluster sends a hook's jobs, deletes them soon after their success, and no caller has their IDs.
export const REFUSED_OPTIONS = ['key', 'label', 'ttl', 'partition', 'perPartition', 'keepHistory', 'stream'] as const;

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
