// Workers and clients for the tests of queues.

import { startProxy } from '../support/proxy.js';
import { startServer } from '../support/server.js';

/** Starts a server and a client. `serve` runs a worker, which is stopped before the server when the test `t` ends. */
export async function start(t) {
  const workers = [];
  t.after(() => Promise.allSettled(workers.map((worker) => worker.stop())));
  const server = await startServer(t);
  const rs = server.client();
  return {
    server,
    rs,

    serve(options = {}, client = rs) {
      const controller = new AbortController();
      const ended = client.serve({ handleSignals: false, shutdownTimeout: 0, signal: controller.signal, ...options });
      const stop = () => {
        controller.abort();
        return ended;
      };
      workers.push({ stop });
      return { ended, stop };
    },

    /** Returns a proxy, and a client that sends its requests through it. */
    async proxied(options) {
      const proxy = await startProxy(t, server.url);
      return { proxy, client: server.client({ endpoints: proxy.url, ...options }) };
    },

    /** Returns the states of all tasks in the space. */
    states: async () => (await server.http('GET', '/tasks?limit=1000')).tasks.map(({ state }) => state),
    warned: (text) => server.warnings.filter((warning) => warning.includes(text)).length,
  };
}

/** A promise for work that never ends. */
export function forever() {
  return new Promise(() => {});
}
