/** Makes the SDK's own requests so that a replay does not repeat them. Sending a job or a message is a step for that. */

import { hashArguments } from '../core/identity/keys.js';
import { parse } from '../core/runtime/json.js';
import { interruptible } from '../core/work/regions.js';
import { runStep, type Step } from '../durable/flows.js';
import type { Facts } from '../durable/history/facts.js';
import { routines } from '../durable/state/routines.js';
import { place } from './placement.js';
import type { Run } from './run.js';

/**
 * `send` returns JSON. In a step, it gets a key with which the cluster recognizes a repetition.
 *
 * @param recipient The ID with which the job's handle was made.
 */
export function sendAsStep<T>(
  name: string,
  message: unknown,
  send: (key?: string) => Promise<T>,
  recipient: string,
): Promise<T> {
  const routine = routines.getStore();
  if (routine === undefined) return send();
  let identity = hashArguments([name, message]);
  if (!routine.execution.store.origin.omitsRecipients) {
    identity = hashArguments([identity, routine.results.nameOf(recipient)]);
  }
  const step: Step = { name, identity, run: (key) => send(hashArguments([key])) };
  return interruptible(() => runStep(routine, step) as Promise<T>);
}

/** The sending of a job. Both functions get the job's run first. */
export interface JobSending<T> {
  /** The caller's current run. */
  run: Run;
  signal: AbortSignal | undefined;
  send(run: Run, key?: string): Promise<T>;
  /** Given the recorded result, looks it up again, because an import has changed its IDs. */
  find(run: Run, recorded: T): Promise<T>;
}

/** Like `sendAsStep`, for a job. */
export function sendJobAsStep<T>(name: string, taskKey: string, job: JobSending<T>): Promise<T> {
  const routine = routines.getStore();
  if (routine === undefined) return job.send(job.run);
  const identity = hashArguments([name, taskKey]);
  const placement = place(routine, job.run, identity, job.signal);
  const step: Step = {
    name,
    identity,
    run: (key) => placement.send((run) => job.send(run, hashArguments([key]))),
    afterImport: async (recorded) => job.find(await placement.find(), recorded as T),
    sentJob: (sent) => (sent as string[])[0]!,
  };
  return interruptible(() => runStep(routine, step) as Promise<T>);
}

/** Returns the facts of the caller's routine, if it is in a durable job that records them. */
export function currentFacts(): Facts | undefined {
  const routine = routines.getStore();
  return routine?.execution.store.origin.lacksFacts ? undefined : routine?.facts;
}

/** Makes a request, unless its result is a fact. `atOnce` does not wait for the next record. */
export async function unlessRecorded<T>(
  run: Run,
  identity: readonly unknown[],
  request: () => Promise<T>,
  { atOnce = false } = {},
): Promise<T> {
  const facts = currentFacts();
  if (facts === undefined) return request();
  const { call, text } = facts.match(run.path, ...identity);
  if (text !== undefined) return parse(text) as T;
  const result = await request();
  facts[atOnce ? 'record' : 'keep'](call, result);
  return result;
}
