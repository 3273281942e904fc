/** Sends a job or a message. In a durable job that is a step, so a replay sends nothing again. */

import { hashArguments } from '../../keys.js';
import { runStep } from '../../operations/durable/flows.js';
import { interruptible } from '../../operations/durable/regions.js';
import { scopes } from '../../operations/durable/scopes.js';

/**
 * `send` returns JSON. In a step, it gets a key with which the cluster recognizes a repetition.
 *
 * @param afterImport Looks its result up again, because an import has changed the IDs in the recorded one.
 */
export function sendAsStep<T>(
  name: string,
  identity: unknown,
  send: (key?: string) => Promise<T>,
  afterImport?: () => Promise<T>,
): Promise<T> {
  const scope = scopes.getStore();
  if (scope === undefined) return send();
  const step = { name, identity: hashArguments([name, identity]), run: (key: string) => send(hashArguments([key])) };
  return interruptible(() => runStep(scope, { ...step, afterImport }) as Promise<T>);
}
