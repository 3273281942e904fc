/**
 * Binds the work in LangChain's queues to the job that has queued it.
 *
 * Each model and each embeddings object has a queue for its `maxConcurrency`, and all callbacks share another. They are
 * instances of p-queue, which LangChain's ES modules and its CommonJS files both load from one CommonJS package. So one
 * hook in that class covers them all. It is never removed.
 */

import type { AsyncLocalStorage } from 'node:async_hooks';
import { callStorage } from '../../core/runtime/call-state.js';
import { bindWork, callThrough, unlessInterrupted } from '../../durable/through.js';
import { hasOtherOwners } from '../../runs/owners.js';
import createLimiter from './langchain-limiter.cjs';

interface Limiter {
  timeout?: number;
  add: (this: Limiter, work: () => unknown, options?: { throwOnTimeout?: boolean }) => Promise<unknown>;
}

export const UNBOUND =
  "the call was not sent, because LangChain's limiter may give it to another job's or customer's stream, history and " +
  'bill. The SDK cannot reach the copy of @langchain/core that the program uses. Install one version of it beside the ' +
  'SDK, and bundle both or neither. In Next.js, list both or neither in serverExternalPackages.';

/** Set in the calls that have passed a hook. All copies of the SDK share it. See `Copy` in `instrument.ts`. */
const marks = ((globalThis as Record<symbol, unknown>)[Symbol.for('runstate.langchain')] ??=
  callStorage()) as AsyncLocalStorage<true>;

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
    const marked = (): unknown => marks.run(true, work);
    if (isForModel) return callThrough((task) => add.call(this, task, options), marked);
    return add.call(this, bindWork(marked), options).then(unlessInterrupted);
  };
}

/**
 * Returns whether a request of LangChain may have the context of another owner. Its package for OpenAI names itself.
 *
 * A request does not show whether it has waited in a queue that lacks the hook. The queues of embeddings and of callbacks
 * have a limit by default.
 */
export function mayHaveWrongOwner(headers: Headers): boolean {
  return !marks.getStore() && hasOtherOwners() && /^langchainjs/.test(headers.get('user-agent') ?? '');
}
