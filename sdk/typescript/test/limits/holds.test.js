// The options of `limit` and `budget` that use a hold.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { reportCost, reportUnits } from 'runstate-cluster-sdk';
import { nextRequest, requested } from '../support/proxy.js';
import { eventually } from '../support/server.js';
import { abortable, gated, startClient } from '../support/verbs.js';

const daily = { max: 1000, per: 'day', mode: 'SLIDING' };
const consumed = async (run) => (await run.quota('tokens').status()).consumed;

describe('limit with cost', { concurrency: true }, () => {
  it('refunds unused units to a waiting call', async (t) => {
    const { rs, run, holds } = await startClient(t);
    const options = { ...daily, units: 800, cost: (reply) => reply.tokens };
    const first = gated();
    const running = rs.limit('tokens', first, options)();
    await first.started;
    const second = rs.limit('tokens', () => ({ tokens: 50 }), options)();
    await holds({ waiters: 1 });
    first.resolve({ tokens: 120 });
    await Promise.all([running, second]);
    assert.equal(await consumed(run), 170);
  });

  it('caps the estimate at the current limit, and names the limit when its debt causes a timeout', async (t) => {
    const { rs, run, server } = await startClient(t);
    const ask = rs.limit('tokens', (used) => used, { ...daily, units: 5000, cost: (used) => used, timeout: '50ms' });
    await ask(0);
    await server.client().quotas.update('tokens', { unitsPerWindow: 500 });
    await ask(1500);
    await assert.rejects(ask(1), {
      name: 'TimeoutError',
      message: /limit 'tokens' has too few units left; retry/,
      details: { kind: 'allowance', name: 'tokens', cooldownUntil: null },
    });
    await run.quota('tokens').cooldown(600);
    await assert.rejects(ask(1), /limit 'tokens' is in a cooldown until 20/);
  });

  it('charges a call of unknown cost at most the limit, which it reads again after an increase', async (t) => {
    const { rs, run, server } = await startClient(t);
    const ask = rs.limit('tokens', assert.fail, { ...daily, units: 5000, cost: Number, timeout: '50ms' });
    await assert.rejects(ask(), assert.AssertionError);
    assert.equal(await consumed(run), 1000);
    await server.client().quotas.update('tokens', { unitsPerWindow: 10_000 });
    await assert.rejects(ask(), assert.AssertionError);
    assert.equal(await consumed(run), 6000);
  });

  it('charges the units of a call that outlives its worker', async (t) => {
    const { rs, run } = await startClient(t);
    const work = gated();
    await rs.queue('ask', rs.limit('tokens', work, { ...daily, units: 100, cost: Number })).send('Why?');
    const controller = new AbortController();
    work.started.then(() => controller.abort());
    await rs.serve({ handleSignals: false, shutdownTimeout: 0, signal: controller.signal });
    work.resolve(700);
    await eventually(async () => (await consumed(run)) === 700);
  });

  it('charges a failed call its reports, and any call of unknown cost its estimate', async (t) => {
    const { rs, run } = await startClient(t);
    const limited = (fn, cost = 'reported') => rs.limit('tokens', fn, { ...daily, units: 100, cost });
    const fail = () => {
      reportUnits(7);
      throw new RangeError('unparsable');
    };
    await assert.rejects(limited(fail)(), RangeError);
    assert.equal(await consumed(run), 7);
    await limited(() => 'no report')();
    await assert.rejects(limited(() => JSON.parse('no report'))(), SyntaxError);
    await assert.rejects(limited(() => 1.5, Number)(), /ConfigError: cost: must be a whole number/);
    const [work, controller] = [abortable(), new AbortController()];
    work.started.then(() => controller.abort());
    await assert.rejects(limited(work)(controller.signal));
    assert.equal(await consumed(run), 407);
  });

  it('refunds a call that an inner wrapper rejects', async (t) => {
    const { rs, run } = await startClient(t);
    const paid = rs.budget('llm', assert.fail, { reserve: 2, limit: 1 });
    await assert.rejects(rs.limit('tokens', paid, { ...daily, units: 100, cost: Number })(), {
      name: 'BudgetExceededError',
    });
    assert.equal(await consumed(run), 0);
  });

  it('keeps reports of units and of money apart', async (t) => {
    const { rs, run, balance } = await startClient(t);
    const inner = rs.limit('tokens', () => [reportUnits(12), reportCost(0.25)], { ...daily, cost: 'reported' });
    await rs.budget('llm', () => inner(), { reserve: 1, limit: 5 })();
    assert.deepEqual([await consumed(run), (await balance()).spent], [12, 0.25]);
    await assert.rejects(rs.limit('tokens', () => reportUnits(1))(), /ConfigError: reportUnits: no call under a limit/);
  });

  it('lets a call finish after its lease was lost, and settles it', async (t) => {
    const { rs, run, server } = await startClient(t);
    const work = gated();
    const running = rs.limit('tokens', work, { ...daily, units: 800, cost: (used) => used })();
    await work.started;
    await server.advance(60);
    work.resolve(30);
    assert.deepEqual([await running, await consumed(run)], [30, 30]);
  });

  it('withdraws a hold that was granted to a caller that aborted', async (t) => {
    const { run, proxied } = await startClient(t);
    const { proxy, client } = await proxied();
    proxy.fault = nextRequest('/holds', 'hold-response');
    const controller = new AbortController();
    const call = client.limit('tokens', assert.fail, { ...daily, units: 800, cost: Number })(controller.signal);
    await requested(proxy, /holds$/);
    await eventually(async () => (await consumed(run)) === 800);
    controller.abort();
    await assert.rejects(call, { name: 'AbortError' });
    await eventually(async () => (await consumed(run)) === 0);
  });

  it('declares a deleted limit again', async (t) => {
    const { rs, run, server } = await startClient(t);
    const ask = rs.limit('tokens', (used) => used, { ...daily, cost: Number });
    await ask(5);
    await server.client().quotas.delete('tokens');
    await ask(9);
    assert.equal(await consumed(run), 9);
  });
});

describe('budget with timeout or onExpiry', { concurrency: true }, () => {
  const options = { reserve: 0.8, limit: 1, cost: (usd) => usd };

  it('waits for money that is only reserved, but not for money that is spent', async (t) => {
    const { rs, balance } = await startClient(t);
    const first = gated();
    const running = rs.budget('llm', first, options)();
    await first.started;
    const ask = (timeout) => rs.budget('llm', () => '0.3', { ...options, timeout })();
    const second = ask('1m');
    await eventually(async () => (await rs.status()).waiting.some(({ kind }) => kind === 'budget'));
    await assert.rejects(ask('50ms'), /TimeoutError: .*reserved the rest of budget 'llm'/);
    first.resolve('0.0004');
    await Promise.all([running, second]);
    assert.deepEqual(await balance(), { spent: 0.3004, reserved: 0 });
    await assert.rejects(ask('1m'), { name: 'BudgetExceededError' });
  });

  it('charges the reservation when the lease expires, and corrects that if the call ends', async (t) => {
    const { rs, server, balance } = await startClient(t);
    const work = gated();
    const ask = rs.budget('llm', work, { ...options, onExpiry: 'charge' });
    const running = ask();
    await work.started;
    await assert.rejects(ask(), { name: 'BudgetExceededError', message: /pass timeout/ });
    await server.advance(60);
    await eventually(async () => (await balance()).spent === 0.8);
    work.resolve(0.1);
    await running;
    assert.deepEqual(await balance(), { spent: 0.1, reserved: 0 });
  });

  for (const onExpiry of ['release', 'charge']) {
    it(`charges the cost of a call that ends hours after its lease, with onExpiry '${onExpiry}'`, async (t) => {
      const { rs, server, balance } = await startClient(t);
      const work = gated();
      const running = rs.budget('llm', work, { ...options, timeout: 5, onExpiry })();
      await work.started;
      await server.advance(60);
      await server.advance(7200);
      work.resolve(0.1);
      await running;
      assert.deepEqual(await balance(), { spent: 0.1, reserved: 0 });
    });
  }
});

it('rejects invalid options', async (t) => {
  const { rs } = await startClient(t);
  assert.throws(() => rs.limit('tokens', Number, { cost: 5 }), /ConfigError: cost: must be a function/);
  assert.throws(() => rs.budget('llm', Number, { reserve: 1, onExpiry: 'bill' }), /ConfigError: onExpiry/);
});
