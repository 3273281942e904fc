import assert from 'node:assert/strict';
import { Readable } from 'node:stream';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { BudgetExceededError, LeaseLostError, reportCost, Runstate, StoppedError } from 'runstate-cluster-sdk';
import { nextRequest } from '../support/proxy.js';
import { eventually, HANG_MS } from '../support/server.js';
import { useTimings } from '../support/timings.js';
import { abortable, gated, startClient } from '../support/verbs.js';

const flat = { reserve: 0.4, limit: 10 };
const priced = { ...flat, cost: (response) => response.usd };
const spent = (amount) => ({ spent: amount, reserved: 0 });

/** Calls a function until the budget rejects it, and returns the number of calls. */
async function exhaust(call) {
  for (let calls = 0; calls < 100; calls++) {
    if ((await call().catch((error) => error)) instanceof BudgetExceededError) return calls;
  }
  return Infinity;
}

describe('budget: the charge of a call', { concurrency: true }, () => {
  const reporting = (amounts, end) => () => (amounts.forEach((amount) => reportCost(amount)), end());
  const respond = (usd) => () => ({ usd });
  const throwing = (error) => () => Promise.reject(error);
  class APIUserAbortError extends Error {}

  // The outcome, the options, the function, the charge, and what the call throws.
  for (const [outcome, options, fn, charge, error] of [
    ['a result: its cost', priced, respond(0.31), 0.31],
    ['a result with an async cost function: its cost', { ...flat, cost: async () => '0.07' }, respond(), 0.07],
    ['a free result: nothing', priced, respond(0), 0],
    ['a cost with floating-point error: the exact cost', priced, respond(0.1 + 0.2), 0.3],
    ['a cost above the reservation: its cost', priced, respond(3n), 3],
    ['a result without a cost function: the reservation', flat, respond(), 0.4],
    ['reports without a cost function: their sum', flat, reporting([0.01, '0.02'], respond()), 0.03],
    ['a report of 0: nothing', flat, reporting([0], respond()), 0],
    ['a report below the cost: the cost', priced, reporting([0.1], respond(0.31)), 0.31],
    ['a report above the cost: the report', priced, reporting([0.5], respond(0.31)), 0.5],
    ['a cost function that throws: the reservation', priced, () => null, 0.4, /ConfigError: the cost function/],
    ...[undefined, NaN, -1, '$1'].map((usd) => [
      `a cost of ${usd}: the reservation`,
      priced,
      respond(usd),
      0.4,
      /ConfigError: cost/,
    ]),
    ['an error: nothing', priced, throwing(new TypeError('fetch failed')), 0, TypeError],
    ['a thrown undefined: nothing', priced, throwing(undefined), 0, (thrown) => thrown === undefined],
    ['an error after a report: the report', priced, reporting([0.05], throwing(new SyntaxError())), 0.05, SyntaxError],
    ['LeaseLostError: the reservation', priced, throwing(new LeaseLostError('lost')), 0.4, LeaseLostError],
    [
      'StoppedError after a higher report: the report',
      priced,
      reporting([0.7], throwing(new StoppedError('ended'))),
      0.7,
      StoppedError,
    ],
    [
      "the function's own signal: the reservation",
      priced,
      () => sleep(60_000, 0, { signal: AbortSignal.timeout(1) }),
      0.4,
      /AbortError/,
    ],
    ["a provider's abort error: the reservation", priced, throwing(new APIUserAbortError()), 0.4, APIUserAbortError],
    ['a stream: the reservation', priced, () => Readable.from(['token']), 0.4, /ConfigError: .* stream/],
  ]) {
    it(outcome, async (t) => {
      const { rs, server, balance } = await startClient(t);
      const call = rs.budget('llm', fn, options)();
      await (error ? assert.rejects(call, error) : call);
      assert.deepEqual(await balance(), spent(charge));
      assert.deepEqual(server.warnings, []);
    });
  }

  it('calls that their caller aborts: the reservation, so that they exhaust the budget', async (t) => {
    const { rs, balance } = await startClient(t);
    const calls = await exhaust(() => {
      const [ask, controller] = [abortable(), new AbortController()];
      ask.started.then(() => controller.abort());
      return rs.budget('llm', ask, { reserve: 0.4, limit: 1 })('Why?', { signal: controller.signal });
    });
    assert.deepEqual([calls, await balance()], [2, spent(0.8)]);
  });

  it('costs below a cent: their exact amounts', async (t) => {
    const { rs, server, balance } = await startClient(t);
    const calls = await exhaust(rs.budget('llm', respond(0.004), { ...priced, reserve: 0.01, limit: 0.1 }));
    assert.deepEqual([calls, await balance(), server.warnings.length], [23, spent(0.092), 0]);
  });

  it('a cost above the limit: all of it', async (t) => {
    const { rs, server, balance } = await startClient(t);
    assert.equal(await exhaust(rs.budget('llm', respond(12.5), priced)), 1);
    assert.deepEqual(await balance(), spent(12.5));
    assert.deepEqual(server.warnings, []);
  });

  it('a result that an inner or outer once cannot store: its cost', async (t) => {
    const { rs, balance } = await startClient(t);
    const ask = () => ({ usd: 0.31, at: new Date() });
    await assert.rejects(rs.budget('llm', rs.once(ask, { name: 'inner' }), priced)(), /Date/);
    await assert.rejects(rs.once(rs.budget('llm', ask, priced), { name: 'outer' })(), /Date/);
    assert.deepEqual(await balance(), spent(0.62));
  });

  it('a result that an inner once already has: nothing', async (t) => {
    const { rs, balance } = await startClient(t);
    const ask = rs.budget('llm', rs.once(respond(0.31), { name: 'ask' }), priced);
    assert.deepEqual([await ask(), await ask(), await balance()], [{ usd: 0.31 }, { usd: 0.31 }, spent(0.31)]);
  });

  for (const stop of [false, true]) {
    it(`a result after the reservation expired${stop ? ' and the run stopped' : ''}: its cost`, async (t) => {
      const { rs, server, balance } = await startClient(t);
      const ask = gated();
      const call = rs.budget('llm', ask, priced)();
      await ask.started;
      assert.deepEqual(await balance(), { spent: 0, reserved: 0.4 });
      if (stop) await rs.stop();
      await server.advance(3700);
      await eventually(async () => (await balance()).reserved === 0);
      ask.resolve({ usd: 0.31 });
      assert.deepEqual([await call, await balance(), server.warnings], [{ usd: 0.31 }, spent(0.31), []]);
    });
  }

  it('an error after the run stopped: the reservation, and nothing for later calls', async (t) => {
    const { rs, balance } = await startClient(t);
    const work = abortable();
    const ask = rs.budget('llm', work, priced);
    const call = assert.rejects(ask(), /socket hang up/);
    await work.started;
    await Promise.all([rs.stop(), call]);
    await assert.rejects(ask(), StoppedError);
    assert.deepEqual(await balance(), spent(0.4));
  });

  for (const [path, fault, retries] of [
    ['/reserve', 'lose-response'],
    ['/settle', 'lose-response'],
    ['/settle', 'lose-response', 0],
    ['/settle', 'reset', 0],
  ]) {
    it(`a fault (${fault}) in ${path}${retries === 0 ? ' that outlasts the call' : ''}: its cost, once`, async (t) => {
      useTimings({ graceMs: HANG_MS });
      const { server, balance, proxied } = await startClient(t);
      const { proxy, client } = await proxied({ retries });
      proxy.fault = nextRequest(path, fault);
      assert.deepEqual(await client.budget('llm', respond(0.31), priced)(), { usd: 0.31 });
      await eventually(() => proxy.requests.filter((request) => request.path.endsWith(path)).length === 2);
      await eventually(async () => (await balance()).reserved === 0);
      await client.close();
      assert.deepEqual(await balance(), spent(0.31));
      assert.deepEqual(
        server.warnings.map((warning) => /0\.31 USD, retrying/.test(warning)),
        retries === 0 ? [true] : [],
      );
    });
  }
});

describe('budget', { concurrency: true }, () => {
  it('starts only the concurrent calls that the limit covers', async (t) => {
    const { rs, balance } = await startClient(t);
    const work = gated();
    const ask = rs.budget('llm', work, { reserve: 0.4, limit: 2 });
    const errors = [];
    const calls = Array.from({ length: 50 }, () => ask().catch((error) => errors.push(error.name)));
    await eventually(() => errors.length === 45);
    work.resolve();
    await Promise.all(calls);
    assert.deepEqual([errors, await balance()], [Array(45).fill('BudgetExceededError'), spent(2)]);
  });

  it('computes the reservation from this and the arguments', async (t) => {
    const { rs, balance } = await startClient(t);
    const ask = rs.budget(
      'llm',
      function (tokens) {
        return this.price * tokens;
      },
      {
        limit: 1,
        reserve(tokens) {
          return this.price * tokens;
        },
      },
    );
    const model = { price: 0.000003, ask };
    await model.ask(1100);
    for (const tokens of [0, undefined]) await assert.rejects(model.ask(tokens), /ConfigError: reserve/);
    assert.deepEqual(await balance(), spent(0.0033));
  });

  it('releases a reservation whose caller aborted before the response arrived', async (t) => {
    useTimings({ graceMs: HANG_MS });
    const { rs, balance, proxied } = await startClient(t);
    await rs.setup({ budgets: { llm: { limit: 10 } } });
    const [{ proxy, client }, controller] = [await proxied(), new AbortController()];
    proxy.fault = nextRequest('/reserve', 'hold-response');
    const call = client.budget('llm', assert.fail, flat)(controller.signal);
    await eventually(async () => (await balance()).reserved === 0.4);
    controller.abort();
    await assert.rejects(call, { name: 'AbortError' });
    await client.close();
    assert.deepEqual(await balance(), spent(0));
  });

  it('rejects invalid options when it wraps', () => {
    const rs = new Runstate();
    for (const [options, message] of [
      [undefined, /expected an object/],
      [{ limit: 1 }, /reserve/],
      [{ reserve: 0 }, /reserve: must be more than 0/],
      [{ reserve: 1, cost: 0.31 }, /cost/],
      [{ reserve: 1, limit: 0 }, /limit/],
      [{ reserve: 1, limit: 0.009 }, /raise limit or scale/],
      [{ reserve: 1, limit: '0.005' }, /decimal places/],
      [{ reserve: 1, currency: 'EUR' }, /currency requires limit/],
      [{ reserve: 1, limit: 1, currency: '$' }, /currency/],
    ]) {
      assert.throws(() => rs.budget('llm', () => 1, options), { name: 'ConfigError', message });
    }
  });
});

describe('reportCost', { concurrency: true }, () => {
  it('charges all budgets of a stack, or the one that it names', async (t) => {
    const { rs, balance } = await startClient(t);
    const ask = () => {
      reportCost(0.0004);
      rs.reportCost(0.01, { budget: 'team' });
      assert.throws(() => reportCost(1, { budget: 'ads' }), /no call under budget 'ads'/);
    };
    await rs.budget('team', rs.slots('gpu', rs.budget('llm', ask, flat), { max: 1 }), flat)();
    assert.deepEqual([await balance(), await balance('team')], [spent(0.0004), spent(0.0104)]);
  });

  it('charges only the innermost function that has a budget', async (t) => {
    const { rs, balance } = await startClient(t);
    const [ask, search] = [rs.budget('llm', reportCost, flat), rs.slots('gpu', reportCost, { max: 1 })];
    await rs.budget('team', () => Promise.all([ask(0.01), ask(0.02), search(0.1)]), flat)();
    assert.deepEqual([await balance(), await balance('team')], [spent(0.03), spent(0.1)]);
  });

  it('throws outside a call, and after the call has ended', async (t) => {
    const { rs } = await startClient(t);
    const error = { name: 'ConfigError', message: /no call under a budget/ };
    assert.throws(() => reportCost(0.01), error);
    const trigger = gated();
    const { late } = await rs.budget('llm', () => ({ late: trigger().then(reportCost) }), flat)();
    trigger.resolve(0.01);
    await assert.rejects(late, error);
  });
});
