import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { Coalescer } from '../../../dist/core/transport/writes.js';
import { startRun } from '../../support/claims.js';
import { startNode, transportTo } from '../../support/nodes.js';
import { json, nextRequest } from '../../support/proxy.js';
import { block, deferred, eventually, range } from '../../support/server.js';

const write = (name) => ({ method: 'POST', path: '/v1/spaces/s/scopes', body: { name } });
const lastSegments = (node) => node.requests.map(({ path }) => path.split('/').at(-1));

/** Answers each write with its own body. */
function echo({ body }) {
  const { operations, ...fields } = JSON.parse(body);
  return json(200, operations ? { results: operations.map((each) => ({ status: 200, body: each.body })) } : fields);
}

async function sendAll(transport, names) {
  return (await Promise.all(names.map((name) => transport.request(write(name))))).map(({ body }) => body.name);
}

describe('concurrent writes', { concurrency: true }, () => {
  it('share requests that a node always accepts', async (t) => {
    const node = await startNode(t, echo);
    const names = [30_000, 100_000, 30_000, 30_000, 9].map((length) => 'é'.repeat(length));
    assert.deepEqual(await sendAll(transportTo(t, [node]), names), names);
    assert.deepEqual(lastSegments(node).sort(), ['batch', 'batch', 'scopes']);
  });

  for (const [name, response] of [
    ['is rejected', { status: 413 }],
    ['is unavailable', { status: 503 }],
    ['gets a response without results', json(200, { results: [null, null] })],
  ]) {
    it(`are sent individually with their keys if the batch ${name}`, async (t) => {
      const node = await startNode(t, (request) => (request.path.endsWith('/batch') ? response : echo(request)));
      assert.deepEqual(await sendAll(transportTo(t, [node]), ['a', 'b']), ['a', 'b']);
      const [batch, ...singles] = node.requests;
      assert.deepEqual(
        new Set(singles.map(({ headers }) => headers['idempotency-key'])),
        new Set(JSON.parse(batch.body).operations.map(({ idempotencyKey }) => idempotencyKey)),
      );
    });
  }

  it('are retried in batches while 32 retries have a connection of their own', async () => {
    const sizes = [];
    const gate = deferred();
    const coalescer = new Coalescer({
      async send({ data }) {
        sizes.push(JSON.parse(data).operations?.length ?? 1);
        await gate.promise;
        return { status: 503, headers: {} };
      },
    });
    const attempt = { ...write('a'), url: 'http://n1', headers: {}, data: '{}', timeoutMs: 2500 };
    const resend = (count) => Promise.all(range(count).map(() => coalescer.resend(attempt)));
    const resending = resend(640);
    await eventually(() => sizes.length > 32);
    gate.resolve();
    await resending;
    await resend(2);
    assert.deepEqual(sizes, [...Array(32).fill(1), ...Array(19).fill(32), 1, 1]);
  });

  it('get only the remaining time after a rejected batch', async () => {
    const timeouts = [];
    const coalescer = new Coalescer({
      async send({ timeoutMs }) {
        if (timeouts.push(timeoutMs) === 1) block(100);
        return { status: 400, headers: {} };
      },
    });
    const attempt = { ...write('a'), url: 'http://n1', headers: {}, data: '{}', timeoutMs: 2500 };
    await Promise.all([coalescer.send(attempt), coalescer.send(attempt)]);
    assert.ok(timeouts.length === 3 && timeouts[2] <= 2401, String(timeouts));
  });

  for (const when of ['before', 'after']) {
    it(`succeed although another aborts ${when} the batch is sent`, async (t) => {
      const [controller, gate] = [new AbortController(), deferred()];
      const node = await startNode(t, async (request) => {
        controller.abort();
        await gate.promise;
        return echo(request);
      });
      const transport = transportTo(t, [node]);
      const aborted = transport.request(write('a'), { signal: controller.signal });
      const others = sendAll(transport, ['b', 'c']);
      if (when === 'before') controller.abort();
      await assert.rejects(aborted, { name: 'AbortError' });
      gate.resolve();
      assert.deepEqual(await others, ['b', 'c']);
      assert.equal(JSON.parse(node.requests[0].body).operations.length, when === 'before' ? 2 : 3);
    });
  }

  it('each have their own outcome', async (t) => {
    const { run, rival, proxy } = await startRun(t);
    await rival.claim('taken').acquire();
    const [free, taken, invalid] = await Promise.allSettled(['free', 'taken', ''].map((k) => run.claim(k).acquire()));
    assert.equal(free.value.key, 'free');
    assert.deepEqual([taken.reason.code, taken.reason.details.holder], ['CLAIM_HELD', 'rival']);
    assert.equal(invalid.reason.name, 'ValidationError');
    assert.equal(lastSegments(proxy)[0], 'batch');
  });

  it('are applied once if the response of their batch is lost', async (t) => {
    const { run, proxy } = await startRun(t);
    proxy.fault = nextRequest('/batch', 'lose-response');
    const leases = await Promise.all(['a', 'b'].map((key) => run.claim(key).acquire()));
    assert.deepEqual([leases[0].generation, leases[1].generation], [1, 1]);
    assert.deepEqual(lastSegments(proxy), ['batch', 'claims', 'claims']);
  });
});

describe('idempotency keys', { concurrency: true }, () => {
  it('are acknowledged in batches', async (t) => {
    const { rs, proxy } = await startRun(t);
    await Promise.all(Array.from({ length: 300 }, () => rs.scopes.create()));
    await rs.scopes.create();
    const { body } = await eventually(() => proxy.requests.find(({ path }) => path.endsWith('/acknowledge')));
    const used = proxy.requests.flatMap((request) => JSON.parse(request.body).operations ?? []);
    const acknowledged = new Set(JSON.parse(body).keys);
    const keys = new Set(used.map(({ idempotencyKey }) => idempotencyKey)); // a slow batch is sent again
    assert.equal([...keys].filter((key) => acknowledged.has(key)).length, 256);
  });
});
