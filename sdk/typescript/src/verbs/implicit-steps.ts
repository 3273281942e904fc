/** Sends a job or a message. In a durable job that is a step, so a replay sends nothing again. */

import { hashArguments } from '../keys.js';
import { runStep, type Step } from '../operations/durable/flows.js';
import { interruptible } from '../operations/durable/regions.js';
import { routines } from '../operations/durable/routines.js';

/**
 * `send` returns JSON. In a step, it gets a key with which the cluster recognizes a repetition.
 *
 * @param afterImport Given the recorded result, looks it up again, because an import has changed its IDs.
 */
export function sendAsStep<T>(
  name: string,
  identity: unknown,
  send: (key?: string) => Promise<T>,
  afterImport?: (recorded: T) => Promise<T>,
): Promise<T> {
  const routine = routines.getStore();
  if (routine === undefined) return send();
  const step = { name, identity: hashArguments([name, identity]), run: (key: string) => send(hashArguments([key])) };
  return interruptible(
    () =>
      runStep(routine, {
        ...step,
        afterImport,
        sentJob: afterImport && ((sent: string[]) => sent[0]!),
      } as Step) as Promise<T>,
  );
}
