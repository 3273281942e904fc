// `map`: what a batch pays for, when it stops, and how it continues.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { NonRetryableError, use } from 'runstate-cluster-sdk';
import { LARGE, MemoryStore } from '../support/memory-store.js';
import { startProgram } from '../support/program.js';
import { json } from '../support/proxy.js';
import { deferred, eventually, range } from '../support/server.js';
import { useTimings } from '../support/timings.js';
import { start } from './helpers.js';

/** Serves an agent that doubles a number, and fails for a negative one. */
async function startDouble(t) {
  const started = await start(t);
  const calls = [];
  const double = started.rs.agent('double', (number) => {
    calls.push(number);
    if (number < 0) throw new NonRetryableError(`${number} is negative`);
    return 2 * number;
  });
  started.serve();
  return { ...started, double, calls };
}

async function results(batch) {
  return (await Array.fromAsync(batch)).sort((a, b) => a.index - b.index).map((row) => row.result);
}

describe('map', { concurrency: true }, () => {
  it('identifies a row by its run, its name and its input', async (t) => {
    const { rs, double, calls } = await startDouble(t);
    assert.deepEqual(await results(double.map([1, 2, 1], { name: 'v1' })), [2, 4, 2]);
    const again = await Array.fromAsync(double.map([3, 2], { name: 'v1', ordered: true }));
    assert.deepEqual(
      again.map(({ input, result, reused }) => [input, result, reused]),
      [
        [3, 6, false],
        [2, 4, true],
      ],
    );
    await results(double.map([1], { name: 'v2' }));
    await results(use(rs.child('customer', { key: 'acme' }), () => double.map([2], { name: 'v1' })));
    assert.deepEqual(calls.sort(), [1, 1, 2, 2, 3]);
  });

  it('lets bad rows fail alone, and retries them on request', async (t) => {
    const { double, calls } = await startDouble(t);
    const tooDeep = range(100).reduce((inner) => [inner], []);
    const batch = double.map([1, NaN, tooDeep, -1], { name: 'v1', ordered: true });
    const errors = (await Array.fromAsync(batch)).map(({ error }) => error?.name);
    assert.deepEqual(errors, [undefined, 'ConfigError', 'ValidationError', 'TaskFailedError']);
    assert.deepEqual([batch.progress.done, batch.progress.failed, batch.progress.total], [4, 3, 4]);
    await results(double.map([1, -1], { name: 'v1' }));
    await results(double.map([1, -1], { name: 'v1', retryFailed: true }));
    assert.deepEqual(calls.sort(), [-1, -1, 1]);
  });

  it('stops reading an endless source after failures in a row', async (t) => {
    const { double, calls } = await startDouble(t);
    async function* negatives() {
      for (let number = -1; ; number--) yield number;
    }
    const batch = double.map(negatives(), { name: 'v1', window: 4, maxFailures: 5 });
    await assert.rejects(results(batch), /TaskFailedError: .*jobs in a row have failed.* is negative/);
    assert.ok(calls.length <= 8);
  });

  it('stops at the first attempts of a bug, and ends their backoff after the fix', async (t) => {
    useTimings({ batchCheckMs: 50 });
    const { rs, serve } = await start(t);
    let parse = () => JSON.parse('{');
    const parser = rs.agent('parser', (number) => parse(number), { backoff: '10m' });
    serve();
    const options = { name: 'v1', window: 4, maxFailures: 4 };
    await assert.rejects(results(parser.map(range(100), options)), /4 jobs in a row have failed.*SyntaxError/);
    parse = Number;
    assert.deepEqual(await results(parser.map(range(4), options)), range(4));
  });

  it('ends a dry run despite a poison row, and repeats its estimate after finish', async (t) => {
    useTimings({ batchCheckMs: 50 });
    const { rs, serve } = await start(t);
    const parser = rs.agent('parser', (text) => JSON.parse(text), { backoff: 0.05 });
    serve();
    const first = parser.map(['{', '1'], { name: 'v1', total: 100, ordered: true });
    const [poison, fine] = await Array.fromAsync(first);
    assert.match(poison.error.message, /a dry run does not wait.*SyntaxError/);
    await rs.finish();
    const again = parser.map(['1'], { name: 'v1', total: 99 });
    assert.deepEqual([fine.result, ...(await results(again))], [1, 1]);
    assert.ok(first.progress.secondsLeft > 0);
    assert.equal(again.progress.secondsLeft, first.progress.secondsLeft);
    await assert.rejects(results(parser.map(['2'], { name: 'v1' })), /StoppedError: batch 'v1' cannot continue/);
  });

  it('withdraws the rows that have not started when the loop is left', async (t) => {
    const { rs, serve, states } = await start(t);
    const calls = [];
    const released = deferred();
    const echo = rs.queue('echo', async (number) => {
      calls.push(number);
      if (number > 0) await released.promise;
      return number;
    });
    serve();
    for await (const row of echo.map(range(6), { name: 'v1', window: 4 })) {
      await eventually(() => calls.includes(row.index + 1));
      break;
    }
    assert.deepEqual(await states(), ['SUCCEEDED', 'RUNNING', 'CANCELLED', 'CANCELLED']);
    released.resolve();
    assert.deepEqual(await results(echo.map(range(6), { name: 'v1' })), range(6));
    assert.deepEqual(calls.sort(), range(6));
  });

  it('withdraws its rows at Ctrl-C, and then lets the process end', async (t) => {
    const { server, states } = await start(t);
    const source = `import { queue } from 'runstate-cluster-sdk';
      for await (const row of queue('echo').map([1, 2], { name: 'v1' })) console.log(row);`;
    const program = startProgram(t, source, server.env);
    await eventually(async () => (await states()).length === 2);
    program.kill('SIGINT');
    assert.equal(await program.exited, 'SIGINT');
    assert.deepEqual(await states(), ['CANCELLED', 'CANCELLED']);
  });

  for (const per of [undefined, 'run']) {
    it(`stops at the cap of a budget per ${per ?? 'space'}, and continues after a top-up`, async (t) => {
      useTimings({ batchCheckMs: 50 });
      const { rs, serve } = await start(t);
      const calls = [];
      await rs.setup({ budgets: { cap: { limit: '0.30', per } } });
      const pay = rs.budget('cap', (number) => calls.push(number) && number, { reserve: '0.10' });
      const paid = rs.queue('paid', pay, { backoff: '10m' });
      serve();
      const capped = paid.map(range(8), { name: 'v1', window: 3 });
      await assert.rejects(results(capped), {
        name: 'BudgetExceededError',
        budget: 'cap',
        message: /after 3 rows.*`runstate limits set cap (--key scp_\w+ )?--limit AMOUNT`/,
      });
      assert.deepEqual(capped.progress.currencies, { cap: 'USD' });
      assert.deepEqual([capped.progress.spent, capped.progress.projected], [{ cap: '0.3' }, { cap: '0.8' }]);
      await rs.setup({ budgets: { cap: { limit: '1', per } }, update: true });
      assert.deepEqual(await results(paid.map(range(8), { name: 'v1', window: 3 })), range(8));
      assert.deepEqual(calls.sort(), range(8));
    });
  }

  it('passes large rows through a store, and outlasts an expired cursor', async (t) => {
    const { serve, proxied } = await start(t);
    const { proxy, client } = await proxied({ payloadStore: new MemoryStore() });
    let expiries = 1;
    proxy.fault = ({ path }) =>
      /\/watch\?.*cursor=/.test(path) && expiries-- > 0
        ? json(410, { error: { code: 'CURSOR_EXPIRED', message: 'expired' } })
        : undefined;
    const echo = client.queue('echo', (text) => text);
    serve({}, client);
    assert.deepEqual(await results(echo.map([LARGE, 'small'], { name: 'v1' })), [LARGE, 'small']);
    assert.ok(expiries <= 0);
  });

  it('refuses a string, and a durable caller', async (t) => {
    const { rs, serve } = await start(t);
    const echo = rs.queue('echo');
    assert.throws(() => echo.map('reviews.csv', { name: 'v1' }), /ConfigError: map: expected an iterable/);
    const lead = rs.agent('lead', () => results(echo.map([1], { name: 'v1' })));
    serve();
    await assert.rejects(lead(1), /Use `gather`/);
  });
});
