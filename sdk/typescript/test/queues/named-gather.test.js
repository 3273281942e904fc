// `gather` with a name: later calls continue it, and repeat no job.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { context } from 'runstate-cluster-sdk';
import { nextRequest, operations, requested } from '../support/proxy.js';
import { eventually, HANG_MS, range } from '../support/server.js';
import { start } from './helpers.js';

const name = 'parts';

/** Starts a queue without a worker. `take` leases its next jobs, so that the test decides how and when they end. */
async function startParts(t) {
  const started = await start(t);
  await started.rs.mailboxes.ensure('part');
  const queue = started.rs.scope(await started.rs.runId()).mailbox('part');
  const take = async (count) => {
    const taken = [];
    while (taken.length < count) taken.push(await queue.receive({ includeDescendants: true, waitMs: HANG_MS }));
    return taken;
  };
  return { ...started, part: started.rs.queue('part', { ttl: 0 }), take };
}

const echo = (delivery) => delivery.complete({ payload: delivery.data });

describe('a named gather', { concurrency: true }, () => {
  it('lists the jobs of a group that has ended, and sends no verdicts', async (t) => {
    const { part, take, proxied } = await startParts(t);
    const [{ proxy, client }, options] = [await proxied(), { name, need: 6 }];
    await Promise.all([part.gather(range(6), options), take(6).then((taken) => Promise.all(taken.map(echo)))]);
    assert.deepEqual((await client.queue('part').gather(range(6), options)).sort(), range(6));
    const sent = operations(proxy);
    assert.deepEqual(sent.slice(sent.indexOf('POST /task-groups') + 1), [
      'POST /task-groups/*/tasks/submit-many',
      'GET /tasks',
    ]);
  });

  it('outlives an abort during creation, a callback error, a timeout and the ttl', async (t) => {
    const { part, take, server, proxied, states } = await startParts(t);
    const [{ proxy, client }, stop] = [await proxied(), new AbortController()];
    proxy.fault = nextRequest('/task-groups', 'hold-response');
    void requested(proxy, /task-groups$/).then(() => stop.abort());
    await assert.rejects(client.queue('part').gather(range(8), { name, signal: stop.signal }), { name: 'AbortError' });
    await client.close();
    const failing = assert.rejects(part.gather(range(8), { name, progress: () => assert.fail('a bug') }), /a bug/);
    await Promise.all([failing, ...(await take(4)).map(echo)]);
    await assert.rejects(part.gather(range(8), { name, timeout: '50ms' }), /TimeoutError: .*Its jobs continue/);
    const calls = [part.gather(range(8), { name }), part.gather(range(8), { name, progress() {} })];
    await Promise.all((await take(4)).map(echo));
    assert.deepEqual(await Promise.all(calls), [range(8), range(8)]);
    await server.advance(3 * 86_400);
    assert.deepEqual(await part.gather(range(8).reverse(), { name }), range(8).reverse());
    assert.deepEqual([(await states()).length, server.warnings], [8, []]);
    await assert.rejects(
      part.gather([...range(7), 9], { name }),
      /ConflictError: gather 'parts' .* with other inputs;/,
    );
    await assert.rejects(part.gather(range(8), { name, need: 2 }), /with another need;/);
  });

  it('chooses the results that ended first, however slow accept is, and cancels the rest', async (t) => {
    const { part, take, server, states } = await startParts(t);
    const gather = (accept) => part.gather(['a', 'b', 'c'], { name, need: 1, accept });
    const failing = assert.rejects(gather(() => assert.fail('a bug')));
    const [a, b] = await take(2);
    await Promise.all([echo(b), failing]);
    await server.advance(1);
    await echo(a);
    assert.deepEqual(await gather((result) => result === 'a' || sleep(20, true)), ['b']);
    assert.deepEqual(await gather(), ['b']);
    assert.deepEqual(await gather((result) => result === 'a'), ['a']);
    assert.deepEqual([(await states()).sort(), server.warnings], [['CANCELLED', 'SUCCEEDED', 'SUCCEEDED'], []]);
  });

  it('waits for a failed member that was retried, with and without events', async (t) => {
    const { part, take, server, proxied } = await startParts(t);
    const first = part.gather(['a', 'b'], { name, returnExceptions: true });
    const [a, b] = await take(2);
    await Promise.all([echo(a), b.reject()]);
    const { id } = await (await first)[1].job.retry();
    const { key: apiKey } = await server.http('POST', '/keys', { permissions: ['work'] });
    const calls = [];
    for (const [options, accept] of [[{}], [{}, Boolean], [{ apiKey }, Boolean]]) {
      const { proxy, client } = await proxied(options);
      calls.push(client.queue('part').gather(['a', 'b'], { name, accept }));
      await requested(proxy, new RegExp(id));
    }
    await echo(...(await take(1)));
    assert.deepEqual([(await Promise.all(calls)).map(String), server.warnings], [['a,b', 'a,b', 'a,b'], []]);
  });

  it('tells a need that a retried member decided from the end of the run', async (t) => {
    const { rs, part, take, states } = await startParts(t);
    const gather = (options) => part.gather(['a', 'b'], { name, need: 1, ...options });
    const failing = assert.rejects(gather({ progress: () => assert.fail('a bug') }));
    const [a, b] = await take(2);
    await Promise.all([a.reject(), b.retry({ delaySeconds: 3600 }), failing]);
    await part.retryFailed();
    await echo(...(await take(1)));
    assert.deepEqual([await gather(), await gather()], [['a'], ['a']]);
    assert.deepEqual((await states()).sort(), ['CANCELLED', 'FAILED', 'SUCCEEDED']);
    const stopped = assert.rejects(gather({ name: 'more' }), { name: 'StoppedError' });
    await eventually(async () => (await states()).length === 5);
    await Promise.all([rs.stop(), stopped]);
  });

  it('gives each job its own results, and a caller outside a job those of the first', async (t) => {
    const { rs, serve, server } = await start(t);
    let price = 0;
    const quote = rs.queue('quote', () => ++price);
    const refresh = rs.queue('refresh', (own) => quote.gather(['a'], { name: own ? context().key : name }), { ttl: 0 });
    const other = rs.queue('other', () => quote.gather(['a'], { name }));
    serve();
    assert.deepEqual([await refresh(true), await refresh(true), await refresh(false)], [[1], [2], [3]]);
    assert.deepEqual([await quote.gather(['a'], { name }), server.warnings], [[3], []]);
    assert.deepEqual([await other(1), await other(2), server.warnings], [[4], [5], []]);
  });
});
