// Helpers for the tests of `once`, `budget`, `limit` and `slots`.

import { context } from 'runstate-cluster-sdk';
import { startProxy } from './proxy.js';
import { aborted, BEFORE_EXPIRY_MS, deferred, eventually, startServer } from './server.js';

/** Starts a server and a client `rs`, with functions that read what the server holds. */
export async function startClient(t) {
  const server = await startServer(t);
  const rs = server.client();
  const runId = await rs.runId();
  const run = rs.scope(runId);

  /** Returns the number of keys, slots and waiters. */
  async function held() {
    const { runningOnce, waiting, waitingAllowances } = await server.http('GET', '/ops/waits');
    const { permits } = await server.http('GET', '/permits');
    return {
      keys: runningOnce.length,
      slots: permits.reduce((sum, pool) => sum + pool.unitsInUse, 0),
      waiters: waiting.length + waitingAllowances.length,
    };
  }

  return {
    server,
    rs,
    run,
    held,
    /** Waits until `held()` has these counts, and 0 for the others. */
    holds: (counts = {}) =>
      eventually(
        async () => Object.entries(await held()).every(([name, count]) => count === (counts[name] ?? 0)),
        BEFORE_EXPIRY_MS,
      ),
    /** Returns a budget's amounts as numbers. */
    async balance(name = 'llm') {
      const { spent, reserved } = await run.budget(name).status();
      return { spent: Number(spent), reserved: Number(reserved) };
    },
    /** Starts a proxy, and another client that sends its requests through it. */
    async proxied(clientOptions) {
      const proxy = await startProxy(t, server.url);
      return { proxy, client: server.client({ endpoints: proxy.url, ...clientOptions }) };
    },
  };
}

/** Returns a function that runs until the test calls its `resolve` or `reject`. `started` resolves with its context. */
export function gated() {
  const [started, { promise, resolve, reject }] = [deferred(), deferred()];
  const fn = () => (started.resolve(context()), promise);
  return Object.assign(fn, { started: started.promise, resolve, reject });
}

/** Returns a function that runs until its context's signal aborts, and then throws an error of its own. */
export function abortable() {
  const fn = gated();
  fn.started.then(({ signal }) => aborted(signal)).then(() => fn.reject(new Error('socket hang up')));
  return fn;
}
