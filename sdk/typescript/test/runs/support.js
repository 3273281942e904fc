import assert from 'node:assert/strict';
import { getEventListeners } from 'node:events';
import { requested, startProxy } from '../support/proxy.js';
import { startServer } from '../support/server.js';

/** Starts a server, and a client `rs` that reaches it through a proxy. */
export async function startProxied(t) {
  const server = await startServer(t);
  const proxy = await startProxy(t, server.url);
  return { server, proxy, rs: server.client({ endpoints: proxy.url }) };
}

/** Aborts `wait(signal)` while a request that matches `pattern` gets no response, and expects the signal's reason. */
export async function assertAborts(proxy, pattern, wait) {
  const [controller, reason] = [new AbortController(), new Error('shutting down')];
  proxy.requests.length = 0;
  proxy.fault = ({ path }) => (pattern.test(path) ? 'hang' : undefined);
  const rejected = assert.rejects(wait(controller.signal), (error) => error === reason);
  await requested(proxy, pattern);
  controller.abort(reason);
  await rejected;
  proxy.fault = () => undefined;
  assert.equal(getEventListeners(controller.signal, 'abort').length, 0);

  proxy.requests.length = 0;
  await assert.rejects(wait(controller.signal), (error) => error === reason);
  assert.deepEqual(proxy.requests, [], 'a call whose signal has already aborted sends nothing');
}
