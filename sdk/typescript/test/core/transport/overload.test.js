// A node sheds requests with 429 SERVICE_RATE_LIMITED, and the client waits that out.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { now } from '../../../dist/core/runtime/clock.js';
import { startNode, transportTo } from '../../support/nodes.js';
import { json, nextRequest, operations } from '../../support/proxy.js';
import { eventually, range } from '../../support/server.js';
import { DEFAULTS, useTimings } from '../../support/timings.js';
import { startClient } from '../../support/verbs.js';

const WRITE = { method: 'POST', path: '/v1/spaces/s/claims', body: {} };
const BODY = { error: { code: 'SERVICE_RATE_LIMITED', message: 'overloaded' } };
const SHED = { name: 'RateLimitError', code: 'SERVICE_RATE_LIMITED', outcomeUnknown: false };

const shed = (ms, headers) => json(429, BODY, { 'retry-after-ms': ms, ...headers });
const startScripted = (t, ...faults) => startNode(t, () => faults.shift() ?? json(200, {}));
const sent = (node, name) => node.requests.map(({ headers }) => headers[name]);

describe('a shed request', { concurrency: true }, () => {
  it('is resent to the same node after Retry-After, and a lease counts from then', async (t) => {
    useTimings({ firstAttemptMs: DEFAULTS.firstAttemptMs });
    const [node, other, began] = [await startScripted(t, shed(150)), await startNode(t), now()];
    const { sentAt, inDoubt } = await transportTo(t, [node, other]).request(WRITE);
    assert.ok(sentAt.monotonic - began >= 148 && !inDoubt);
    assert.deepEqual(sent(node, 'x-max-queue-ms'), ['1000', '2000']);
    assert.deepEqual(sent(node, 'idempotency-attempt'), ['1', '1']);
    assert.equal(new Set(sent(node, 'idempotency-key')).size, 1);
  });

  it("fails at once if a retry would exceed the timeout without a long poll's time", async (t) => {
    const node = await startNode(t, () => shed(40_000));
    const sending = transportTo(t, [node]).request(WRITE, { holdMs: 30_000 });
    await assert.rejects(sending, { ...SHED, retryAfterMs: 40_000 });
    assert.equal(node.requests.length, 1);
  });

  it('says nothing about an earlier attempt that got no response', async (t) => {
    let arrivedAt;
    const faults = ['reset', shed(1), json(200, {}), 'reset', shed(40_000)];
    const transport = transportTo(t, [await startNode(t, () => ((arrivedAt ??= now()), faults.shift()))]);
    const { sentAt, inDoubt } = await transport.request(WRITE);
    assert.ok(sentAt.monotonic <= arrivedAt && inDoubt);
    await assert.rejects(transport.request(WRITE), { name: 'UnavailableError', outcomeUnknown: true });
  });

  it('goes to another node at once if its connection was rejected', async (t) => {
    const nodes = [await startNode(t, () => shed(40_000, { connection: 'close' })), await startNode(t)];
    assert.equal((await transportTo(t, nodes).request(WRITE)).inDoubt, false);
  });

  it('does not divert other requests, and stops waiting when it is aborted or the client closes', async (t) => {
    const [node, controller] = [await startScripted(t, shed(20_000), shed(20_000)), new AbortController()];
    const transport = transportTo(t, [node, await startNode(t)]);
    const read = (signal) => transport.request({ method: 'GET', path: '/' }, { signal });
    const aborting = assert.rejects(read(controller.signal), { name: 'AbortError' });
    const closing = assert.rejects(read(), { message: /closed during the request/ });
    await eventually(() => node.requests.length === 2);
    await transport.request(WRITE);
    assert.equal(node.requests.length, 3);
    controller.abort();
    await aborting;
    transport.close();
    await closing;
  });

  for (const whole of [true, false]) {
    it(`shares a batch again after ${whole ? 'its whole batch' : 'each item'} was shed`, async (t) => {
      const node = await startNode(t, ({ headers, body }) => {
        const first = headers['x-max-queue-ms'] === '1000';
        const result = first ? { status: 429, body: BODY, retryAfter: 0.1 } : { status: 200, body: {} };
        return first && whole ? shed(100) : json(200, { results: JSON.parse(body).operations?.map(() => result) });
      });
      const transport = transportTo(t, [node]);
      await Promise.all(range(32).map(() => transport.request(WRITE)));
      assert.equal(operations(node).length, 64);
      assert.ok(node.requests.length <= 8, `${node.requests.length} requests`);
    });
  }
});

describe('under overload', { concurrency: true }, () => {
  const work = () => 'done';
  const stack = (rs, options) =>
    rs.limit('search', rs.slots('browser', work, { max: 1 }), { max: 9, per: 'day', ...options });

  it('a stack does not wait again for each wrapper', async (t) => {
    const { client, proxy } = await (await startClient(t)).proxied();
    const call = stack(client);
    await call();
    [proxy.requests.length, proxy.fault] = [0, () => shed(40_000)];
    await assert.rejects(call(), SHED);
    assert.deepEqual(operations(proxy), ['POST /calls/begin']);
  });

  it('a wait keeps to its own timeout', async (t) => {
    useTimings({ overtimeMs: DEFAULTS.overtimeMs });
    const { client, proxy } = await (await startClient(t)).proxied();
    const [call, job] = [stack(client, { timeout: 5 }), await client.queue('pages').send('a.html')];
    await call();
    [proxy.requests.length, proxy.fault] = [0, () => shed(10_000)];
    await assert.rejects(call(), SHED);
    await assert.rejects(job.result({ timeout: 5 }), SHED);
    assert.equal(proxy.requests.length, 2);
  });

  it('a submission that gives up throws TimeoutError', async (t) => {
    const { client, proxy } = await (await startClient(t)).proxied();
    proxy.fault = nextRequest('/tasks', shed(40_000));
    await assert.rejects(client.queue('pages').send('a.html'), { name: 'TimeoutError', message: /too busy/ });
  });
});
