import assert from 'node:assert/strict';
import { once } from 'node:events';
import http from 'node:http';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { Endpoints } from '../../../dist/core/transport/endpoints.js';
import { startNode, stoppedNode, transportTo } from '../../support/nodes.js';
import { json } from '../../support/proxy.js';
import { deferred, eventually } from '../../support/server.js';
import { DEFAULTS, useTimings } from '../../support/timings.js';

const WRITE = { method: 'POST', path: '/v1/spaces/s/scopes', body: { name: 'café 😀' } };
const READ = { method: 'GET', path: '/v1/spaces/s/scopes' };

async function startRawNode(t, handler) {
  const server = http.createServer(handler);
  server.keepAliveTimeout = 0; // after a pause, it would close a connection that a client is reusing
  await once(server.listen(0, '127.0.0.1'), 'listening');
  t.after(() => server.close().closeAllConnections());
  return { url: `http://127.0.0.1:${server.address().port}` };
}

describe('failover', { concurrency: true }, () => {
  for (const fault of ['reset', 'hang', { status: 502 }, { status: 503 }, { status: 504 }]) {
    it(`retries a write on another node with the same key after ${fault.status ?? fault}`, async (t) => {
      useTimings({ firstAttemptMs: DEFAULTS.firstAttemptMs });
      const [bad, good] = [await startNode(t, () => fault), await startNode(t, () => json(201, { id: 'r1' }))];
      const reply = await transportTo(t, [bad, good]).request(WRITE);
      assert.deepEqual([reply.body, reply.inDoubt], [{ id: 'r1' }, true]);
      assert.match(good.requests[0].headers['idempotency-key'], /^[0-9a-f]+:1:[0-9a-f]+$/);
      assert.equal(bad.requests[0].headers['idempotency-key'], good.requests[0].headers['idempotency-key']);
    });
  }

  it('retries a request whose response was cut off', async (t) => {
    const bad = await startRawNode(t, (_, response) => {
      response.writeHead(200, { 'content-length': 100 }).write('{"id":', () => response.destroy());
    });
    const good = await startNode(t, () => json(200, { id: 'r1' }));
    assert.deepEqual((await transportTo(t, [bad, good]).request(WRITE)).body, { id: 'r1' });
  });

  it('gives the only attempt the full request timeout', async (t) => {
    useTimings({ firstAttemptMs: DEFAULTS.firstAttemptMs });
    const node = await startNode(t, () => sleep(2700, json(200, {})));
    assert.equal((await transportTo(t, [node], { retries: 0 }).request(WRITE)).status, 200);
  });

  for (const [statuses, expected] of [
    [[524, 524], { name: 'UnavailableError', outcomeUnknown: true }],
    [[504, 404], { name: 'UnavailableError', outcomeUnknown: true }],
    [[502, 429], { name: 'UnavailableError', outcomeUnknown: true }],
    [[502, 413], { name: 'ValidationError' }],
  ]) {
    it(`throws ${expected.name} for a write that gets a proxy's ${statuses.join(', then ')}`, async (t) => {
      const pages = statuses.map((status) => ({ status, body: '<html>' }));
      const node = await startNode(t, () => pages.shift());
      await assert.rejects(transportTo(t, [node], { retries: 1 }).request(WRITE), expected);
      assert.equal(node.requests.length, 2);
    });
  }

  it('is not in doubt after a refused connection', async (t) => {
    const transport = transportTo(t, [await stoppedNode(), await startNode(t)]);
    assert.equal((await transport.request(WRITE)).inDoubt, false);
  });

  it('does not retry a request that a node rejected', async (t) => {
    const error = { code: 'RATE_LIMITED', message: 'slow down', requestId: 'q1', details: { limit: 5 } };
    const node = await startNode(t, () => json(429, { error }, { 'retry-after': '1.5' }));
    const expected = { ...error, name: 'RateLimitError', status: 429, retryAfter: 1.5, outcomeUnknown: false };
    await assert.rejects(transportTo(t, [node]).request(WRITE), expected);
    assert.equal(node.requests.length, 1);
  });

  it('prefers the exact wait to whole seconds', async (t) => {
    const headers = { 'retry-after': '1', 'retry-after-ms': '50' };
    const node = await startNode(t, () => json(429, { error: { code: 'RATE_LIMITED' } }, headers));
    await assert.rejects(transportTo(t, [node]).request(WRITE), { retryAfter: 0.05 });
  });

  it('avoids a node for as long as its Retry-After says', async (t) => {
    const busy = await startNode(t, () => ({ status: 503, headers: { 'retry-after': '60' } }));
    const transport = transportTo(t, [busy, await startNode(t, () => json(200, {}, { 'x-raft-leader': busy.url }))]);
    for (let count = 0; count < 5; count++) await transport.request(READ);
    assert.equal(busy.requests.length, 1);
  });

  it('prefers the leader only if it is a configured endpoint', async (t) => {
    const [leader, stranger] = [await startNode(t), await startNode(t)];
    let hint;
    const follower = await startNode(t, () => json(200, {}, { 'x-raft-leader': hint }));
    const transport = transportTo(t, [follower, leader]);
    for (hint of [stranger.url, 'not a URL', `${leader.url.toUpperCase()}/`, '', '']) await transport.request(READ);
    assert.deepEqual([follower.requests.length, leader.requests.length, stranger.requests.length], [3, 2, 0]);
  });

  it('reports an unknown outcome only for a write that may have arrived', async (t) => {
    const failure = (node, request) => transportTo(t, [node], { retries: 1 }).request(request);
    const node = await startNode(t, () => 'reset');
    const unknown = { name: 'UnavailableError', outcomeUnknown: true, message: /may have been applied/ };
    await assert.rejects(failure(node, WRITE), unknown);
    await assert.rejects(failure(node, READ), { outcomeUnknown: false });
    const message = /nothing was changed.*ECONNREFUSED.*runstate up/;
    await assert.rejects(failure(await stoppedNode(), WRITE), { outcomeUnknown: false, message });
  });

  it('stops after `retries` retries', async (t) => {
    const node = await startNode(t, () => ({ status: 502, headers: { 'x-request-id': 'q7' }, body: '<html>' }));
    await assert.rejects(transportTo(t, [node], { retries: 2 }).request(WRITE), { status: 502, requestId: 'q7' });
    assert.equal(node.requests.length, 3);
  });

  it('stops after `timeout`, even if Retry-After is longer', async (t) => {
    const node = await startNode(t, () => ({ status: 503, headers: { 'retry-after': '3600' } }));
    await assert.rejects(transportTo(t, [node], { timeout: '300ms' }).request(WRITE), { name: 'UnavailableError' });
  });

  it('adds the time of a long poll to the timeouts', async (t) => {
    const node = await startNode(t, () => new Promise((resolve) => setTimeout(resolve, 400, json(200, {}))));
    await transportTo(t, [node], { timeout: '100ms' }).request(WRITE, { holdMs: 30_000 });
    assert.equal(node.requests.length, 1);
  });

  it('retires idle connections after a missing response, and spares requests in flight', async (t) => {
    const [held, old] = [new Map(), new Set()];
    const node = await startRawNode(t, (request, response) => {
      if (request.url === '/write') return old.has(request.socket) ? response.destroy() : response.end('{}');
      old.add(request.socket);
      held.set(request.url, response);
    });
    const transport = transportTo(t, [node], { retries: 1 });
    const [poll, ...reads] = [0, 1, 2, 3].map((n) => transport.request({ ...READ, path: `/${n}` }, { holdMs: 30_000 }));
    await eventually(() => held.size === 4);
    ['/1', '/2', '/3'].forEach((path) => held.get(path).end('{}'));
    await Promise.all(reads);

    await transport.request({ ...WRITE, path: '/write' });
    held.get('/0').end('{}');
    assert.equal((await poll).inDoubt, false);
  });

  it('closes the connection of an aborted request, and rejects with the reason', async (t) => {
    const [controller, closed, reason] = [new AbortController(), deferred(), new Error('enough')];
    const node = await startRawNode(t, (request) => {
      request.socket.on('close', closed.resolve);
      controller.abort(reason);
    });
    const sending = transportTo(t, [node]).request(WRITE, { signal: controller.signal });
    await assert.rejects(sending, (error) => error === reason);
    await closed.promise;
  });

  it('ends a request to a hung node when the client closes', async (t) => {
    const node = await startNode(t, () => 'hang');
    const transport = transportTo(t, [node]);
    const sending = transport.request(WRITE, { holdMs: 30_000 });
    await eventually(() => node.requests.length);
    transport.close();
    await assert.rejects(sending, { message: /closed during the request/, outcomeUnknown: true, status: 0 });
    await assert.rejects(transport.request(READ), { message: /the client is closed/ });
  });
});

describe('requests', { concurrency: true }, () => {
  it('keep the path prefix of the endpoint, and state their length in bytes', async (t) => {
    const node = await startNode(t);
    const transport = transportTo(t, [{ url: `${node.url}/coordination/` }]);
    await transport.request(WRITE);
    await transport.request({ ...WRITE, body: undefined });
    const seen = node.requests.map(({ path, headers }) => [path, headers['content-length']]);
    const path = `/coordination${WRITE.path}`;
    assert.deepEqual(seen, [
      [path, '21'],
      [path, '0'],
    ]);
  });

  it('reuse a connection', async (t) => {
    const sockets = new Set();
    const node = await startRawNode(t, (request, response) => sockets.add(request.socket) && response.end('{}'));
    const transport = transportTo(t, [node]);
    for (let count = 0; count < 5; count++) await transport.request(READ);
    assert.equal(sockets.size, 1);
  });

  for (const [response, name] of [
    [{ status: 200, body: '<html>Welcome</html>' }, 'UnsupportedError'],
    [{ status: 200, body: '[]' }, 'UnsupportedError'],
    [{ status: 401, body: 'Unauthorized' }, 'AuthError'],
    [{ status: 404, body: '{"error":"not here"}' }, 'NotFoundError'],
    [{ status: 500, body: '' }, 'InternalError'],
  ]) {
    it(`throw ${name} for a ${response.status} with the body '${response.body}'`, async (t) => {
      const transport = transportTo(t, [await startNode(t, () => response)]);
      await assert.rejects(transport.request(READ), { name, status: response.status });
    });
  }
});

describe("the cluster's time", { concurrency: true }, () => {
  const DATE = 'Tue, 01 Jan 2019 12:00:00 GMT';

  it('follows the X-Cluster-Date header, late rather than early', async (t) => {
    const transport = transportTo(t, [await startNode(t, () => json(200, {}, { 'x-cluster-date': DATE }))]);
    const ahead = (await transport.clusterTime()) - Date.parse(DATE);
    assert.ok(ahead >= 1000 && ahead < 30_000, `${ahead} ms`);
  });

  it('is not moved back by a response that was read late', async (t) => {
    const response = json(200, {}, { 'x-cluster-date': DATE });
    const node = await startNode(t, () => response);
    const transport = transportTo(t, [node]);
    const before = await transport.clusterTime();
    node.fault = () => new Promise((resolve) => setTimeout(resolve, 1200, response));
    await transport.request(READ, { holdMs: 30_000 });
    assert.ok((await transport.clusterTime()) - before > 1000);
  });
});

describe('the backoff of a node', () => {
  /** Records failures, each after the previous backoff has ended, and returns the last backoff. */
  function backoffAfter(t, failures, concurrent = 1) {
    let ms = 0;
    t.mock.method(process.hrtime, 'bigint', () => BigInt(ms) * 1_000_000n);
    const endpoints = new Endpoints(['http://n1']);
    const [endpoint] = endpoints.all;
    for (let count = 0; count < failures; count++) {
      ms += 3000;
      for (let request = 0; request < concurrent; request++) endpoints.recordFailure(endpoint);
    }
    t.mock.restoreAll();
    return endpoint.backoffUntil - ms;
  }

  for (const [name, failures, concurrent, expected] of [
    ['doubles with each failure', 3, 1, 400],
    ['counts concurrent failures once', 1, 500, 100],
    ['stays at two seconds after an hour of failures', 1200, 1, 2000],
  ]) {
    it(name, (t) => {
      const backoff = backoffAfter(t, failures, concurrent);
      assert.ok(Math.abs(backoff - expected) <= expected / 4, `${backoff} ms`);
    });
  }
});

describe('a failed node', () => {
  it('is not preferred again when its backoff ends', () => {
    const endpoints = new Endpoints(['http://n1', 'http://n2']);
    const [first, second] = endpoints.all;
    endpoints.recordFailure(first);
    first.backoffUntil = 0;
    assert.equal(endpoints.pick(new Set()), second);
  });
});
