// No second meter, child run, dead process or edited limit lets work spend more than a budget allows.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { Meter, use } from 'runstate-cluster-sdk';
import { start } from '../queues/helpers.js';
import { eventually } from '../support/server.js';
import { gated, startClient } from '../support/verbs.js';

const TOPICS = ['tides', 'winds', 'rivers'];
const prices = { small: { input: 0, output: 1000 }, large: { input: 0, output: 1000 } };
const SIZE = { inputTokens: 1, maxOutputTokens: 1000 };
const report = (call) => call.reportUsage({ inputTokens: 1, outputTokens: 1000 });
const spendADollar = (meter, model = 'small') => meter.call(model, report, SIZE);
const meterOf = (runstate, options) => new Meter('llm', { runstate, prices, timeout: 0, ...options });

describe('a meter that omits a stored limit', { concurrency: true }, () => {
  it('is charged to the budget of its name, unless its budgets are empty', async (t) => {
    const { rs, server, balance } = await startClient(t);
    await spendADollar(meterOf(rs, { budget: 2 }));
    const second = meterOf(rs, { rpm: 100 });
    await spendADollar(second);
    await assert.rejects(spendADollar(second), { name: 'BudgetExceededError' });
    await spendADollar(meterOf(rs, { budgets: {} }));
    assert.deepEqual([await balance(), server.warnings], [{ spent: 2, reserved: 0 }, []]);
    await rs.budgets.delete('llm');
    await spendADollar(second);
  });

  it('applies the budget of a model to its snapshots, and to no other model', async (t) => {
    const { rs } = await startClient(t);
    await spendADollar(meterOf(rs, { models: { small: { budget: 1 } } }));
    const second = meterOf(rs, { models: { small: { rpm: 100 } } });
    await assert.rejects(spendADollar(second, 'small-2025-01-01'), { message: /'llm:small'/ });
    await spendADollar(second, 'large');
  });

  for (const options of [{ concurrency: 1 }, { rpm: 1 }, { models: { small: { outputTpm: 1000 } } }]) {
    it(`waits for ${JSON.stringify(options)}`, async (t) => {
      const { rs } = await startClient(t);
      const work = gated();
      const running = meterOf(rs, options).call('small', (call) => work().then(() => report(call)), SIZE);
      await work.started;
      await assert.rejects(spendADollar(meterOf(rs, {})), { name: 'TimeoutError' });
      work.resolve();
      await running;
    });
  }
});

describe('the runs of a job', { concurrency: true }, () => {
  const ways = {
    'share its cap as children': [(rs, key) => rs.child('topic', { key }), 1],
    'share its cap as grandchildren': [(rs, key) => rs.child().child('topic', { key }), 1],
    'have their own caps if it opens them by name': [(rs, key) => rs.run('service').child('topic', { key }), 3],
  };
  for (const [name, [open, calls]] of Object.entries(ways)) {
    it(name, async (t) => {
      const { rs, serve } = await start(t);
      const paid = [];
      const search = rs.budget('cap', (topic) => paid.push(topic), { reserve: 1, limit: 1, per: 'run' });
      const research = rs.queue('research', async (topics) => {
        for (const topic of topics) await use(open(rs, topic), () => search(topic));
      });
      serve();
      await use(rs.child('request', { key: 'request-1' }), () => research(TOPICS)).catch(() => {});
      assert.deepEqual(paid, TOPICS.slice(0, calls));
    });
  }
});

describe('a call whose process seems dead', { concurrency: true }, () => {
  for (const [onExpiry, spent] of [
    [undefined, 1],
    ['release', 0],
  ]) {
    it(`is charged ${spent} with onExpiry ${onExpiry}, and nothing if it then throws`, async (t) => {
      const { rs, server, balance } = await startClient(t);
      const work = gated();
      const running = rs.budget('llm', work, { reserve: 1, limit: 1, onExpiry })();
      await work.started;
      await server.advance(7200);
      assert.deepEqual(await balance(), { spent, reserved: 0 });
      work.reject(new Error('the vendor has refused'));
      await assert.rejects(running, /the vendor has refused/);
      assert.deepEqual(await balance(), { spent: 0, reserved: 0 });
    });
  }

  it("is charged its queue's reservation", async (t) => {
    const { rs, server, serve } = await start(t);
    await rs.setup({ budgets: { llm: 1 } });
    const work = gated();
    await rs.queue('load', work, { budget: { name: 'llm', reserve: 1 }, attempts: 1 }).send('tides');
    serve();
    await work.started;
    await server.advance(300);
    await eventually(async () => Number((await (await rs.scopes.create()).budget('llm').status()).spent) === 1);
    work.resolve();
  });
});

describe('an edited limit', { concurrency: true }, () => {
  const ways = {
    meter: (rs, budget) => spendADollar.bind(undefined, meterOf(rs, { budget }), 'small'),
    budget: (rs, limit) => rs.budget('x', String, { reserve: 1, limit }),
    limit: (rs, max) => rs.limit('x', String, { max, per: 'minute' }),
    slots: (rs, max) => rs.slots('x', String, { max }),
  };
  for (const [name, declare] of Object.entries(ways)) {
    it(`of a ${name} stops serve before it takes a job`, async (t) => {
      const { rs } = await start(t);
      await declare(rs, 5)();
      const tool = declare(rs, 10);
      const job = await rs.queue('work', () => tool()).send(1);
      await assert.rejects(rs.serve({ handleSignals: false }), { name: 'ConflictError', message: /already exists/ });
      const { state, attempt } = await job.status();
      assert.deepEqual([state, attempt], ['waiting', 0]);
    });
  }
});
