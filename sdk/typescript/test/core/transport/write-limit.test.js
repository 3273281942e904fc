// A client limits its new writes in flight.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { now, sleep } from '../../../dist/core/runtime/clock.js';
import { newWorkKind, WriteLimit, WRITES_MAX } from '../../../dist/core/transport/writes.js';
import { cases } from '../../support/fixtures.js';
import { startNode, transportTo } from '../../support/nodes.js';
import { json, operations } from '../../support/proxy.js';
import { eventually, range } from '../../support/server.js';

const write = (path) => ({ method: 'POST', path: `/v1/spaces/s${path}`, body: {} });

/** Takes all slots with writes whose responses wait for `resume`. */
async function fill(t, options) {
  let resume;
  const resumed = new Promise((resolve) => (resume = resolve));
  const node = await startNode(t, async ({ path, body }) => {
    if (`${path}${body}`.includes('/tasks')) await resumed;
    return json(200, { results: JSON.parse(body).operations?.map(() => ({ status: 200, body: {} })) });
  });
  const transport = transportTo(t, [node], options);
  void Promise.allSettled(range(WRITES_MAX).map(() => transport.request(write('/tasks'))));
  return { node, transport, resume };
}

describe('the write limit', () => {
  it('applies only to new work', () => {
    for (const [path, kind] of cases('writes', 'kinds'))
      assert.equal(newWorkKind(write(path).path) ?? null, kind, path);
  });

  it('serves each kind in FIFO order, lets the kinds take turns, and skips aborted writes', async () => {
    const [limit, controller, started] = [new WriteLimit(), new AbortController(), []];
    range(WRITES_MAX).forEach(() => limit.tryAcquire());
    const aborted = limit.wait('c', controller.signal);
    const calls = ['a1', 'a2', 'a3', 'b1'].map(async (name) => {
      await limit.wait(name[0]);
      started.push(name);
      limit.release();
    });
    controller.abort();
    await assert.rejects(aborted, { name: 'AbortError' });
    limit.release();
    await Promise.all(calls);
    assert.deepEqual(started, ['a1', 'b1', 'a2', 'a3']);
    assert.deepEqual([limit.tryAcquire(), limit.tryAcquire()], [true, false]);
  });

  it('lets releases and long polls pass, and starts the timeout and the lease at the send', async (t) => {
    const { transport, resume } = await fill(t);
    const waiting = transport.request(write('/claims'), { withinMs: 1000 });
    await transport.request(write('/claims/k/release'));
    await transport.request(write('/claims'), { holdMs: 1000 });
    await sleep(1000);
    const resumedAt = now();
    resume();
    assert.ok((await waiting).sentAt.monotonic >= resumedAt);
  });

  it('fails waiting writes unsent in an outage', async (t) => {
    const { node, transport } = await fill(t, { timeout: 0.5 });
    await assert.rejects(transport.request(write('/events')), { message: /was not sent/, outcomeUnknown: false });
    assert.ok(!operations(node).includes('POST /events'));
  });

  it('fails waiting writes when the client is closed', async (t) => {
    const { node, transport } = await fill(t);
    const waiting = transport.request(write('/events'));
    await eventually(() => operations(node).length >= WRITES_MAX);
    transport.close();
    await assert.rejects(waiting, { message: /client is closed/, outcomeUnknown: false });
  });
});
