/** Defines the queue of a failure hook. */

import { show } from '../../arguments.js';
import { ConfigError } from '../../errors.js';
import { isPlainObject } from '../../json.js';
import type { AnyFunction } from '../../operations/call-tracking.js';
import { checkFunction } from '../wrapper.js';
import { hookHandler } from './failures.js';
import type { AgentOptions, Queue, QueueDefinition } from './queue.js';

const SUFFIX = '.on_failure'; // the cluster derives the same name
// The cluster sends a hook's jobs, deletes them soon after their success, and no caller has their IDs.
const REFUSED_OPTIONS = ['key', 'label', 'ttl', 'partition', 'perPartition', 'keepHistory', 'stream'] as const;

/** The options of `agent` that apply to a hook, and `undo`. */
export interface HookOptions extends Omit<AgentOptions, (typeof REFUSED_OPTIONS)[number]> {
  /**
   * Whether the hook undoes the job's steps. It then gets them. A retry of the job is refused until the hook has
   * succeeded, and then starts from the first step, with new keys.
   */
  undo?: boolean | undefined;
}

/** What a queue is the failure hook of. */
export interface HookOf {
  queue: QueueDefinition;
  undo: boolean;
}

/** Defines an agent through the client of the queue, and registers it for `serve`. */
export type DefineAgent = (name: string, handler: AnyFunction, options: object, hookOf: HookOf) => Queue;

/** Returns the queue that runs a function as the hook of another. Throws `ConfigError`. */
export function defineHook(queue: QueueDefinition, hook: AnyFunction, given: HookOptions, define: DefineAgent): Queue {
  checkFunction(hook, 'onFailure');
  if (!isPlainObject(given)) throw new ConfigError(`onFailure: the options must be an object, not ${show(given)}`);
  const { undo = false, ...options } = given as HookOptions;
  if (typeof undo !== 'boolean') throw new ConfigError(`undo: must be true or false, not ${show(undo)}`);
  const refused = REFUSED_OPTIONS.find((name) => name in options);
  if (refused !== undefined) throw new ConfigError(`onFailure: ${refused} does not apply to a hook; omit it`);
  const problem = obstacle(queue, undo);
  if (problem !== undefined) throw new ConfigError(`onFailure: queue '${queue.name}' ${problem}`);
  return define(queue.name + SUFFIX, hookHandler(hook, undo), options, { queue, undo });
}

function obstacle({ hookOf, handler, durable, hook }: QueueDefinition, undo: boolean): string | undefined {
  if (hookOf) return 'is a hook itself. A hook that fails starts no other, so alert on its failed jobs instead';
  if (!handler) return 'has no handler. Define the hook on the queue that the worker defines';
  if (undo && !durable) return 'has no steps to undo. Define it with `runstate.agent`, or omit undo';
  return hook && 'already has a hook. A queue has one, so call both functions from it';
}
