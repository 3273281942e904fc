/**
 * Finds out which work awaits the current async function, from V8's async stack trace.
 *
 * An async context cannot tell, because promises that nobody awaits inherit it too. The trace follows a promise to its
 * only consumer, and ends at one that has none or several. It shows `Promise.race` as if it were a plain `await`.
 */

/** How a frame awaits: `all` if `Promise.all` or `Promise.allSettled` is on the way, and otherwise `direct`. */
export type Awaiting = 'direct' | 'all';

/** Awaits `work` in a frame that has this name in async stack traces. */
export function inFrame<T>(name: string, work: () => T): Promise<Awaited<T>> {
  const named = {
    async [name](): Promise<Awaited<T>> {
      return await work();
    },
  };
  return named[name]!();
}

/** Returns the frames that await the caller, by name. The caller must have resumed from an `await`. */
export function awaiters(): Map<string, Awaiting> {
  const found = new Map<string, Awaiting>();
  let how: Awaiting = 'direct';
  for (const site of callSites()) {
    const name = site.getFunctionName() ?? '';
    if (name === 'any') break;
    if (name === 'all' || name === 'allSettled') how = 'all';
    found.set(name, how);
  }
  return found;
}

function callSites(): NodeJS.CallSite[] {
  // eslint-disable-next-line @typescript-eslint/unbound-method -- it is only put back
  const { prepareStackTrace, stackTraceLimit } = Error;
  // These fail without throwing if `Error` is frozen.
  const set = (settings: object): void =>
    Object.entries(settings).forEach(([name, value]) => Reflect.set(Error, name, value));
  set({ prepareStackTrace: (_: Error, sites: NodeJS.CallSite[]) => sites, stackTraceLimit: Infinity });
  const stack: unknown = new Error().stack;
  set({ prepareStackTrace, stackTraceLimit });
  return Array.isArray(stack) ? (stack as NodeJS.CallSite[]) : [];
}
