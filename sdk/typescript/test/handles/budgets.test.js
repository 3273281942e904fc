import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { eventually } from '../support/server.js';
import { startClient } from '../support/verbs.js';

async function startBudget(t) {
  const started = await startClient(t);
  await started.rs.budgets.ensure('llm', { limit: '5.00' });
  return { ...started, budget: started.run.budget('llm') };
}

describe('budget handles', { concurrency: true }, () => {
  it('settle in parts, once for each usage key, and void the rest', async (t) => {
    const { budget, balance } = await startBudget(t);
    const reservation = await budget.reserve({ amount: 4 });
    assert.deepEqual(
      [reservation.state, Number(reservation.reserved), reservation.reservedMinor],
      ['ACTIVE', 4, '400'],
    );
    await assert.rejects(budget.reserve({ amount: '1.01' }), { name: 'BudgetExceededError' });
    for (let n = 0; n < 2; n++) {
      assert.equal(Number((await reservation.settle({ amount: 3.1, usageKey: 'call-1' })).charged), 3.1);
    }
    assert.deepEqual([Number(reservation.reserved), await balance()], [0.9, { spent: 3.1, reserved: 0.9 }]);
    assert.equal(Number((await reservation.void({ usageKey: 'done' })).released), 0.9);
    assert.deepEqual([reservation.state, reservation.reservedMinor], ['VOIDED', '0']);
    await assert.rejects(reservation.settle({ amount: 0.1, usageKey: 'call-2' }), { name: 'ConflictError' });
    assert.deepEqual(await balance(), { spent: 3.1, reserved: 0 });
  });

  it('charge more than is reserved only with allowOverrun, and only up to the limit', async (t) => {
    const reservation = await (await startBudget(t)).budget.reserve({ amount: 1 });
    await assert.rejects(reservation.settle({ amount: 6, usageKey: 'call-1' }), { name: 'ConflictError' });
    const { charged, uncharged } = await reservation.settle({ amount: 6, usageKey: 'call-1', allowOverrun: true });
    assert.deepEqual([charged, uncharged].map(Number), [5, 1]);
  });

  it('find a reservation by its ID', async (t) => {
    const { budget, balance } = await startBudget(t);
    const found = await budget.reservation((await budget.reserve({ amount: 0.4 })).id);
    assert.equal(Number(found.reserved), 0.4);
    await found.settle({ amount: 0.4, usageKey: 'call-1' });
    assert.deepEqual([found.state, await balance()], ['SETTLED', { spent: 0.4, reserved: 0 }]);
    await assert.rejects(budget.reservation('unknown'), { name: 'NotFoundError' });
  });

  it('charge a final settlement exactly and in full, even after settleBy', async (t) => {
    const { budget, server, balance } = await startBudget(t);
    const { createdAt } = await budget.status();
    const reservation = await budget.reserve({ amount: 0.0004, settleBy: new Date(Date.parse(createdAt) + 600_000) });
    assert.equal(reservation.reserved, '0.0004');
    await server.advance(700);
    await eventually(async () => (await balance()).reserved === 0);
    await reservation.settle({ amount: '5.000000000001', usageKey: 'call-1', final: true });
    assert.equal((await budget.status()).spent, '5.000000000001');
  });

  it('keep a limit above 2^53 minor units exact, and reject other settings for it', async (t) => {
    const { rs, run } = await startClient(t);
    const settings = { limit: '9007199254.740993001', scale: 9, currency: 'JPY' };
    assert.equal((await rs.budgets.ensure('ads', settings)).limitMinor, '9007199254740993001');
    assert.equal((await run.budget('ads').status()).available, settings.limit);
    await assert.rejects(rs.budgets.ensure('ads', { limit: 5 }), { name: 'ConflictError' });
  });

  it('reject invalid arguments and a missing budget', async (t) => {
    const { budget, run, balance } = await startBudget(t);
    const reservation = await budget.reserve({ amount: 1 });
    for (const [call, message] of [
      [() => budget.reserve(0.4), /expected an object/],
      [() => budget.reserve({ amount: -1 }), /amount/],
      [() => budget.reserve({ amount: 1, settleBy: 3600 }), /settleBy/],
      [() => reservation.settle({ amount: 1 }), /usageKey/],
      [() => reservation.settle({ usageKey: 'call-1' }), /amount/],
      [() => reservation.void({}), /usageKey/],
    ]) {
      await assert.rejects(call, { name: 'ConfigError', message });
    }
    await assert.rejects(budget.reserve({ amount: 1, signal: AbortSignal.abort() }), { name: 'AbortError' });
    await assert.rejects(run.budget('ads').reserve({ amount: 1 }), { name: 'NotFoundError' });
    assert.deepEqual(await balance(), { spent: 0, reserved: 1 });
  });
});
