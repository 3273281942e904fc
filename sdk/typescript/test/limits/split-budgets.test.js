// Budgets with `per`, `by` and `warnAt`: declaring and changing them, and the key that each path charges.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { reportCost, use } from 'runstate-cluster-sdk';
import { parseBudget } from '../../dist/limits/budget-settings.js';
import { start } from '../queues/helpers.js';
import { cases } from '../support/fixtures.js';
import { eventually } from '../support/server.js';
import { gated } from '../support/verbs.js';

const ok = () => 'ok';

async function startSplit(t) {
  const started = await start(t);
  const { rs } = started;
  const customers = { limit: 10, per: 'month', by: 'customer', warnAt: 8 };
  await rs.setup({ budgets: { all: 100, customers, requests: { limit: 2, per: 'run' } } });
  return {
    ...started,
    as: (customer, work) => use(rs.child('request', { key: customer, tags: { customer } }), work),
    spent: async (name) => Object.fromEntries((await rs.budgets.keys(name)).map((row) => [row.name, +row.spent])),
  };
}

describe('a budget with per, by or warnAt', () => {
  it('has the same request fields as in Python', () => {
    const parse = (value) => parseBudget(JSON.parse(JSON.stringify(value).replace('_at', 'At')), 'it');
    for (const [value, fields] of cases('budgets', 'declarations')) assert.deepEqual(parse(value), fields);
    for (const [value, fault] of cases('budgets', 'invalid')) {
      assert.throws(() => parse(value), { name: 'ConfigError', message: new RegExp(`^it: .*${fault}`) });
    }
  });

  it('bills every customer of a period, and lists the refused one as at its cap', async (t) => {
    const { rs, server, as } = await startSplit(t);
    const ask = rs.budget('plan', (cost) => cost, {
      reserve: 0.2,
      cost: Number,
      limit: 0.5,
      per: 'day',
      by: 'customer',
    });
    await as('acme', () => ask(0.35));
    await as('globex', () => ask(0.0004));
    await assert.rejects(
      as('acme', () => ask(0)),
      { name: 'BudgetExceededError' },
    );
    const [capped, ...others] = await rs.budgets.keys('plan', { atCap: true });
    assert.deepEqual([capped.key, others], ['acme', []]);
    const current = await rs.budgets.spending('plan', { by: 'tag:customer' });
    const rows = current.rows.map(({ name, amount }) => `${name} ${amount}`);
    assert.deepEqual([rows, current.total], [['acme 0.35', 'globex 0.0004'], '0.3504']);
    await assert.rejects(rs.budgets.spending('plan', { period: 'previous' }), { name: 'ConflictError' });
    await assert.rejects(rs.budgets.spending('plan', { by: 'customer' }), /tag:customer/);
    await server.advance(86_400);
    assert.deepEqual(await rs.budgets.spending('plan', { by: 'tag:customer', period: 'previous' }), current);
    assert.equal((await rs.budgets.spending('plan')).total, '0.00');
  });

  it('explains a conflict in these options, and updates those that can change', async (t) => {
    const { rs } = await startSplit(t);
    const setup = (name, options, update) => rs.setup({ budgets: { [name]: options }, update });
    await assert.rejects(
      setup('customers', { limit: 10, per: 'day', warnAt: 9 }),
      /with { per: 'month', warnAt: 8 }, not { per: 'day', warnAt: 9 }.*set customers --per day --warn-at 9`/,
    );
    await assert.rejects(setup('customers', 5), /warnAt: 0 } }, update: true.*--limit 5 --warn-at 0`/);
    await assert.rejects(setup('all', { limit: 100, by: 'team' }, true), /not { by: 'team' }.* cannot be changed/);
    for (const per of ['day', 'never']) {
      await assert.rejects(setup('requests', { limit: 2, per }, true), /with { per: 'run' }.* cannot be changed/);
    }
    await setup('customers', { limit: 20, per: 'day', by: 'customer' }, true);
    const { limitMinor, resetEvery, softLimitMinor } = await rs.budgets.update('customers', { warnAt: 15 });
    assert.deepEqual([limitMinor, resetEvery, softLimitMinor], ['2000', 'DAY', '1500']);
    for (const [name, changes, message] of [
      ['customers', { limit: 5 }, /ValidationError.*below its warnAt of 15.00/],
      ['customers', { per: 'run' }, /only be set when a budget is created/],
      ['customers', { key: 'acme', limit: 5, per: 'day' }, /limit and nothing else/],
      ['customers', { key: undefined, limit: 50 }, /key: must be a string/],
      ['requests', { per: 'day' }, /cannot be changed/],
      ['requests', { key: 'request-7', limit: 5 }, /are run IDs/],
      ['all', { key: 'acme', limit: 5 }, /has no keys/],
    ]) {
      await assert.rejects(rs.budgets.update(name, changes), message);
    }
  });

  it("charges the current run's key, which has its own balance, limit and warning", async (t) => {
    const { rs, as, spent } = await startSplit(t);
    const inner = rs.budget('requests', (cost) => reportCost(cost), { reserve: 1 });
    const ask = rs.budget('customers', inner, { reserve: 1, timeout: 1 });
    assert.equal((await rs.budgets.update('customers', { key: 'big', limit: 500 })).overridden, true);
    await as('big', () => ask(20));
    await as('acme', async () => {
      await ask(9);
      await assert.rejects(ask(1), { name: 'BudgetExceededError', message: /'requests\[/ });
      const events = rs.events({ types: 'budget.soft-limit-reached', after: 'start' });
      const { runId, data } = (await events.next()).value;
      await events.return();
      assert.deepEqual([runId, data.key], [await rs.runId(), 'acme']);
    });
    assert.deepEqual(await spent('requests'), { acme: 9, big: 20 });
    const top = await rs.budgets.keys('customers', { order: 'spent', limit: 1 });
    assert.deepEqual(
      top.map(({ key }) => key),
      ['big'],
    );

    const handle = rs.scope(await rs.runId()).budget('customers');
    assert.equal((await handle.status({ key: 'big' })).available, '480.00');
    const whole = await handle.status();
    assert.deepEqual([whole.spent, whole.available], ['29.00', undefined]);
    assert.equal((await rs.budgets.resetLimit('customers', { key: 'big' })).limit, '10.00');
  });

  it('names the key whose money other calls have reserved', async (t) => {
    const { rs, as } = await startSplit(t);
    await as('acme', async () => {
      const other = gated();
      const running = rs.budget('customers', other, { reserve: 10 })();
      await other.started;
      for (const options of [{ timeout: 0 }, { onExpiry: 'charge' }]) {
        const error = await rs
          .budget('customers', ok, { reserve: 1, ...options })()
          .catch((thrown) => thrown);
        assert.match(error.message, /budget 'customers\[acme\]'/);
        assert.deepEqual([error.details.name, error.details.key], ['customers', 'acme']);
      }
      other.resolve();
      await running;
    });
  });

  it('charges a job to its run, and fails only the jobs of a key that is spent', async (t) => {
    const { rs, as, spent, serve } = await startSplit(t);
    const step = rs.queue('step', ok, { budget: { name: 'requests', reserve: 1 } });
    const wrapped = rs.queue('wrapped', rs.budget('requests', ok, { reserve: 1 }));
    serve();
    await as('acme', async () => {
      await step.gather([1, 2]);
      await assert.rejects(step(3), { name: 'TaskFailedError', message: /'requests\[/, attempts: 0 });
      await assert.rejects(wrapped(3), { message: /^BudgetExceededError: budget 'requests\[/, attempts: 1 });
    });
    await as('zed', () => step(4));
    await eventually(async () => (await spent('requests')).zed === 1);
    assert.equal((await spent('requests')).acme, 2);
  });

  it("is reserved in the job's key by a worker whose producer did not require it", async (t) => {
    const { rs, spent, serve } = await startSplit(t);
    const budget = { name: 'customers', reserve: 1 };
    await rs.setup({ slots: { browser: { max: 1 } } });
    await rs
      .child('request', { tags: { customer: 'acme' } })
      .queue('step', { slots: 'browser' })
      .send(1);
    await rs.setup({ queues: { step: { budget } }, update: true });
    rs.queue('step', ok, { budget });
    serve();
    await eventually(async () => (await spent('customers')).acme === 1);
  });
});
