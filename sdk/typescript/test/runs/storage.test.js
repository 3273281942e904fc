// Bounded storage: `ttl`, transient reservations, and work that finds the space full.

import assert from 'node:assert/strict';
import { describe, test } from 'node:test';
import OpenAI from 'openai';
import { context, Meter, reportCost } from 'runstate-cluster-sdk';
import { start } from '../queues/helpers.js';
import { useWallClock } from '../support/clocks.js';
import { json, nextRequest, requested } from '../support/proxy.js';
import { eventually } from '../support/server.js';
import { gated, startClient } from '../support/verbs.js';

function counter() {
  let count = 0;
  return () => ++count;
}

describe('ttl', { concurrency: true }, () => {
  test('a once result expires, alone and in a stack, and use does not extend it', async (t) => {
    const { server, rs } = await start(t);
    const alone = rs.once(counter(), { name: 'alone', ttl: '1h' });
    const stacked = rs.once(rs.slots('browser', counter(), { max: 1 }), { name: 'stacked', ttl: '1h' });
    const versions = [];
    for (let call = 0; call < 5; call++, await server.advance(2400))
      versions.push(`${await alone()}${await stacked()}`);
    assert.deepEqual(versions, ['11', '11', '22', '22', '33']);
  });

  test('a caller that waits for a once gets its result even with a ttl of 0', async (t) => {
    const { rs, proxied } = await start(t);
    const [{ proxy, client }, work] = [await proxied(), gated()];
    const holding = rs.once(work, { name: 'page', ttl: 0 })();
    await work.started;
    const page = client.once(() => 'again', { name: 'page', ttl: 0 });
    const waiting = page();
    await requested(proxy, /once\?/);
    work.resolve('first');
    assert.deepEqual([await holding, await waiting, await page()], ['first', 'first', 'again']);
  });

  test('a finished input runs again, and old jobs and groups are purged', async (t) => {
    const { server, rs, serve, states } = await start(t);
    const refresh = rs.queue('refresh', counter(), { ttl: 0 });
    const job = await refresh.send('acme');
    assert.equal((await refresh.send('acme')).id, job.id);
    const worker = serve();
    assert.deepEqual([await job.result(), await refresh('acme'), await refresh.gather(['acme'])], [1, 2, [3]]);
    assert.equal(await job.result(), 1);
    await worker.stop();
    await server.advance(1200);
    await eventually(async () => (await states()).length === 0);
    await assert.rejects(job.result(), { name: 'NotFoundError', message: /has been purged/ });
  });

  test('each send has its own submission ID', async (t) => {
    const { proxy, client } = await (await start(t)).proxied();
    const refresh = client.queue('refresh', { ttl: 0 });
    proxy.fault = nextRequest('/tasks', json(429, { error: { code: 'RATE_LIMITED' } }, { 'retry-after-ms': '1' }));
    await refresh.send('acme');
    await refresh.send('acme');
    const ids = proxy.requests
      .filter(({ path }) => /tasks$/.test(path))
      .map(({ body }) => JSON.parse(body).submissionId);
    assert.deepEqual([ids[0] === ids[1], ids[1] === ids[2]], [true, false]);
  });

  test('is at most 365 days', async (t) => {
    const { rs } = await start(t);
    assert.throws(() => rs.queue('refresh', { ttl: '366d' }), /ttl: must be at most 365 days/);
  });
});

describe('a transient reservation', { concurrency: true }, () => {
  const priced = { reserve: 1, limit: 9, cost: Number };

  test('is requested by wrappers but not by handles', async (t) => {
    const { proxy, client } = await (await start(t)).proxied();
    for (const options of [priced, { ...priced, onExpiry: 'charge' }]) {
      for (const cost of [0, 1]) await client.budget('llm', Number, options)(cost);
    }
    await (
      await client
        .scope(await client.runId())
        .budget('llm')
        .reserve({ amount: 1 })
    ).void({ usageKey: 'unused' });
    const ends = proxy.requests.filter(({ path }) => /(settle|void|release)$/.test(path));
    assert.deepEqual(
      ends.map(({ body }) => JSON.parse(body).transient),
      [true, true, true, true, undefined],
    );
  });

  for (const options of [priced, { ...priced, onExpiry: 'charge' }]) {
    for (const stacked of [false, true]) {
      const how = `${options.onExpiry ? 'a hold' : 'a reservation'}${stacked ? ' in a stack' : ''}`;
      test(`is charged once if it is deleted between two attempts of the transport, for ${how}`, async (t) => {
        const { server, balance, proxied } = await startClient(t);
        const { proxy, client } = await proxied();
        let attempts = 0;
        proxy.fault = async ({ path }) => {
          if (!/(settle|calls\/end)$/.test(path) || ++attempts > 2) return undefined;
          return attempts === 1 ? 'lose-response' : void (await server.advance(1800));
        };
        await client.budget('llm', stacked ? client.slots('browser', Number, { max: 1 }) : Number, options)(3);
        assert.deepEqual([attempts > 1, await balance()], [true, { spent: 3, reserved: 0 }]);
      });
    }
  }
});

test('a retry that cannot tell whether its reservation was settled charges, and warns', async (t) => {
  const clock = useWallClock();
  const { proxied, warned } = await start(t);
  const { proxy, client } = await proxied();
  const faults = ['lose-response', json(404, { error: { code: 'NOT_FOUND', message: 'purged' } })];
  proxy.fault = ({ path }) => (path.endsWith('/settle') ? faults.shift() : undefined);
  const outlastRetention = () => ((clock.aheadMs = 25 * 3_600_000), 3);
  await client.budget('llm', outlastRetention, { reserve: 1, limit: 9, cost: Number })();
  assert.equal(warned('a cost of 3 may be counted twice'), 1);
});

describe('a full space', { concurrency: true }, () => {
  const full = json(507, { error: { code: 'RESOURCE_EXHAUSTED', message: 'full', details: { spaceFull: true } } });

  for (const [cause, path, bodyOnly] of [
    ['a send', '/tasks'],
    ["a provider client's meter", '/holds'],
    ['the meter of a client whose error keeps only the body', '/holds', true],
  ]) {
    test(`uses no attempt of a job or its once when it rejects ${cause}, and the spending counts`, async (t) => {
      const { rs, serve, proxied, warned } = await start(t);
      const { proxy, client } = await proxied();
      await rs.budgets.ensure('llm', { limit: 50 });
      const meter = new Meter('openai', { rpm: 10, runstate: client, fetch: async () => Response.json({}) });
      const openai = new OpenAI({ apiKey: 'test', baseURL: `${proxy.url}/v1`, fetch: meter.fetch });
      const throwBody = async () => {
        const response = await meter.fetch(`${proxy.url}/v1/responses`, { method: 'POST', body: '{"model":"m"}' });
        if (!response.ok) throw new Error(await response.text());
      };
      const nested = {
        '/tasks': () => client.queue('parts').send('a'),
        '/holds': bodyOnly ? throwBody : () => openai.chat.completions.create({ model: 'gpt-5', messages: [] }),
      };
      const plan = client.once(() => nested[path]().then(() => context().attempt), { name: 'plan', attempts: 1 });
      const handler = async () => (reportCost(0.25), [context().attempt, await plan()]);
      client.queue('research', handler, { attempts: 1, budget: { name: 'llm', reserve: 1 } });
      proxy.fault = nextRequest(path, full);
      serve({}, client);
      assert.deepEqual(await rs.queue('research')('tides'), [1, 1]);
      assert.equal(warned('found the space full and keeps its attempts'), 1);
      const budget = rs.scope(await rs.runId()).budget('llm');
      await eventually(async () => Number((await budget.status()).spent) === 0.5);
    });
  }
});
