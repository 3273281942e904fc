// An HTTP proxy in front of a test server, which records requests and injects faults.

import { once } from 'node:events';
import http from 'node:http';
import { text } from 'node:stream/consumers';
import { eventually } from './server.js';

/**
 * Starts a proxy that ends when the test `t` does. `proxy.fault(request)` decides what happens to each request:
 *
 * - `undefined`: it is forwarded.
 * - `'reset'` or `'hang'`: it is not forwarded, and its connection is closed or left open.
 * - `'lose-response'` or `'hold-response'`: it is forwarded, and its connection is then closed or left open.
 * - `{ status, headers, body }`: this is its response.
 *
 * `fault` may be async. The proxy also appends each request, as `{ method, path, headers, body }`, to `proxy.requests`.
 */
export async function startProxy(t, target) {
  const proxy = { requests: [], fault: () => undefined };
  const server = http.createServer(async (incoming, outgoing) => {
    const { method, url: path, headers } = incoming;
    const request = { method, path, headers, body: await text(incoming).catch(() => undefined) };
    if (request.body === undefined) return;
    proxy.requests.push(request);
    const fault = await proxy.fault(request);
    if (fault === 'hang') return;
    if (fault === 'reset') return outgoing.destroy();
    if (typeof fault === 'object') return outgoing.writeHead(fault.status, fault.headers).end(fault.body);
    const forwarded = http.request(target, { method, path, headers }, (response) => {
      if (fault === undefined) return response.pipe(outgoing.writeHead(response.statusCode, response.headers));
      response.resume();
      if (fault === 'lose-response') outgoing.destroy();
    });
    forwarded.on('error', () => outgoing.destroy()).end(request.body);
    outgoing.on('close', () => outgoing.writableEnded || forwarded.destroy());
  });
  server.keepAliveTimeout = 0; // after a pause, it would close a connection that a client is reusing
  await once(server.listen(0, '127.0.0.1'), 'listening');
  t.after(() => server.close().closeAllConnections());
  return Object.assign(proxy, { url: `http://127.0.0.1:${server.address().port}` });
}

export function json(status, body, headers = {}) {
  return { status, headers: { 'content-type': 'application/json', ...headers }, body: JSON.stringify(body) };
}

/** Returns a proxy fault that applies to the next request whose path ends with `suffix`. */
export function nextRequest(suffix, fault) {
  let done = false;
  return ({ method, path }) => {
    if (done || method === 'GET' || !path.endsWith(suffix)) return undefined;
    done = true;
    return fault;
  };
}

/** Waits until the proxy has received a request whose path, with its query, matches. */
export function requested(proxy, pattern) {
  return eventually(() => proxy.requests.some(({ path }) => pattern.test(path)));
}

/** Returns the routes of the operations that the proxy has received, also inside batches, without IDs or queries. */
export function operations(proxy) {
  const route = ({ method, path }) =>
    `${method} ${path.replace(/^\/v1\/spaces\/[^/]+|\?.*/g, '').replace(/\/[a-z]+_\w+/g, '/*')}`;
  return proxy.requests.flatMap((request) =>
    request.path.endsWith('/batch') ? JSON.parse(request.body).operations.map(route) : [route(request)],
  );
}
