/**
 * Binds the work in LangChain's queues to the job that has queued it.
 *
 * Each model and each embeddings object has a queue for its `maxConcurrency`, and all callbacks share another. They are
 * instances of p-queue, which LangChain's ES modules and its CommonJS files both load from one CommonJS package. So one
 * hook in that class covers them all. It is never removed.
 */

import { binders, bindWork, callThrough, unlessInterrupted } from '../../durable/through.js';
import createLimiter from './langchain-limiter.cjs';

interface Limiter {
  timeout?: number;
  add: (this: Limiter, work: () => unknown, options?: { throwOnTimeout?: boolean }) => Promise<unknown>;
}

export const UNBOUND =
  "LangChain's limiter may give one job's model call to another job's stream, history and bill, because the SDK cannot " +
  'reach the copy of @langchain/core that the program uses. Install one version of it beside the SDK, and bundle both ' +
  'or neither. In Next.js, list both or neither in serverExternalPackages.';

let isHooked = false;

export function hookLangChain(): void {
  if (isHooked) return;
  isHooked = true;
  const limiter = createLimiter() as Partial<Limiter> | undefined;
  if (typeof limiter?.add !== 'function') return;
  const { add } = limiter;
  (Object.getPrototypeOf(limiter) as Limiter).add = function (work, options) {
    // This is how the limiter of a model adds its calls. Any other queue must run its own work, also in a replay.
    const isForModel = options?.throwOnTimeout === true && this.timeout === undefined;
    if (isForModel) return callThrough((task) => add.call(this, task, options), work, 'langchain');
    return add.call(this, bindWork(work, 'langchain'), options).then(unlessInterrupted);
  };
}

/** Returns whether a request comes from LangChain, but not through the hook. Its package for OpenAI names itself. */
export function isUnboundLangChainCall(headers: Headers): boolean {
  return binders.getStore() !== 'langchain' && /^langchainjs/.test(headers.get('user-agent') ?? '');
}
