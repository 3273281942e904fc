/**
 * Lets several copies of the SDK in one process instrument with one meter's name, and charge each call once.
 *
 * Next.js evaluates the SDK and the program's modules once for `instrumentation.ts`, and again for the routes. Each copy
 * then hooks `fetch`, but only the one that runs a job can see that job.
 */

import type { FetchArguments } from './fetch-arguments.js';

/** Other releases use this too, so keep its form. */
export interface Copy {
  /** Returns whether it instruments with a meter of this label, and has the caller's job or run. */
  ownsCall(label: string): boolean;
  route(inner: typeof fetch, ...args: FetchArguments): Promise<Response>;
}

export const copies = ((globalThis as Record<symbol, unknown>)[Symbol.for('runstate.hooks')] ??=
  new Set()) as Set<Copy>;
