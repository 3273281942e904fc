/** Sends a job or a message. In a durable job that is a step, so a replay sends nothing again. */

import { hashArguments } from '../keys.js';
import { runStep, type Step } from '../operations/durable/flows.js';
import { interruptible } from '../operations/durable/state/regions.js';
import { routines } from '../operations/durable/state/routines.js';
import { place } from './placement.js';
import type { Run } from './runs.js';

/** `send` returns JSON. In a step, it gets a key with which the cluster recognizes a repetition. */
export function sendAsStep<T>(name: string, identity: unknown, send: (key?: string) => Promise<T>): Promise<T> {
  const routine = routines.getStore();
  if (routine === undefined) return send();
  const step: Step = { name, identity: hashArguments([name, identity]), run: (key) => send(hashArguments([key])) };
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
