// The slots, limits and budgets of jobs: what admission acquires, what a job is charged, and refusals by wrappers.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { context, NotFoundError, reportCost, TaskFailedError } from 'runstate-cluster-sdk';
import { aborted, deferred, eventually, range } from '../support/server.js';
import { FREQUENT_CHECKS, useTimings } from '../support/timings.js';
import { start } from './helpers.js';

const PRICED = { name: 'llm', reserve: 0.004, cost: () => 0.0004 };

async function startWithBudget(t, limit = 1) {
  const started = await start(t);
  await started.rs.setup({ budgets: { llm: { limit } } });
  const run = await started.rs.scopes.create();
  /** Waits until the budget has spent this amount, and holds no reservation. */
  const spends = (amount) =>
    eventually(async () => {
      const { spent, reserved } = await run.budget('llm').status();
      assert.ok(Number(spent) <= amount, `spent ${spent}, not ${amount}`);
      return Number(spent) === amount && Number(reserved) === 0;
    });
  return { ...started, run, spends };
}

function fail() {
  throw new Error('invalid response');
}

describe('admission', { concurrency: true }, () => {
  it('holds pool slots while a job runs, and takes quota units for good', async (t) => {
    const { rs, serve, states } = await start(t);
    await rs.setup({ slots: { browser: { max: 4 } }, limits: { search: { max: 3, per: 'day', mode: 'SLIDING' } } });
    const [run, gate] = [await rs.scopes.create(), deferred()];
    const options = { concurrency: 4, slots: { name: 'browser', units: 2 }, limit: 'search' };
    const render = rs.queue('render', () => gate.promise, options);
    await Promise.all(range(4).map(render.send));
    const worker = serve();
    await eventually(async () => (await run.pool('browser').status()).unitsInUse === 4);
    assert.deepEqual((await states()).sort(), ['PENDING', 'PENDING', 'RUNNING', 'RUNNING']);
    gate.resolve();
    await eventually(async () => (await states()).filter((state) => state === 'SUCCEEDED').length === 3);
    await worker.stop();
    assert.deepEqual((await states()).sort(), ['PENDING', 'SUCCEEDED', 'SUCCEEDED', 'SUCCEEDED']);
    assert.equal((await run.pool('browser').status()).unitsInUse, 0);
  });

  for (const options of [{ slots: 'typo' }, { limit: 'typo' }, { budget: { name: 'typo', reserve: 1 } }]) {
    it(`reports a missing ${Object.keys(options)} resource to producers and workers`, async (t) => {
      const { rs, serve } = await start(t);
      const render = rs.queue('render', String, options);
      await assert.rejects(render.send(1), /typo/);
      await assert.rejects(serve().ended, /typo/);
    });
  }
});

describe('the charge of a job', { concurrency: true }, () => {
  for (const [outcome, handler, cost, amount] of [
    ['returns', () => ({ usd: 0.0004 }), async ({ usd }) => usd, 0.0004],
    ['returns without a cost function', () => 1, undefined, 0.004],
    ['reports a cost and returns', () => reportCost(0.0007), undefined, 0.0007],
    ['costs more than it reserved', () => 0.0312, Number, 0.0312],
    ['returns a result that cannot be stored', () => 'x'.repeat(70_000), PRICED.cost, 0.0004],
    ['has a cost function that throws', () => 1, fail, 0.004],
    ['throws', fail, PRICED.cost, 0],
    ['reports a cost and throws', () => fail(reportCost(0.0007)), PRICED.cost, 0.0007],
    ['is aborted', () => AbortSignal.abort().throwIfAborted(), PRICED.cost, 0.004],
  ]) {
    it(`is ${amount} if it ${outcome}`, async (t) => {
      const { rs, serve, spends, warned } = await startWithBudget(t);
      const ask = rs.queue('ask', handler, { attempts: 1, budget: { ...PRICED, cost } });
      const worker = serve({ shutdownTimeout: Infinity });
      await ask('Why?').catch((error) => assert.ok(error instanceof TaskFailedError));
      await worker.stop();
      await spends(amount);
      assert.equal(warned('failed to compute the cost'), cost === fail ? 1 : 0);
    });
  }

  it('is its cost if it returns after its lease, reservation and run have ended', async (t) => {
    const { server, rs, serve, spends } = await startWithBudget(t);
    const handler = async () => {
      await server.client().stop();
      await server.advance(7200);
      await rs.scopes.create(); // the response tells the client the new time
    };
    await rs.queue('ask', handler, { budget: PRICED }).send('Why?');
    await serve({ shutdownTimeout: Infinity }).ended;
    await spends(0.0004);
  });

  it('is its reservation at shutdown, plus the difference if it then returns a higher cost', async (t) => {
    const { rs, serve, spends } = await startWithBudget(t);
    const gate = deferred();
    const handler = t.mock.fn(() => gate.promise);
    await rs.queue('ask', handler, { budget: { name: 'llm', reserve: 0.02, cost: Number } }).send('Why?');
    const worker = serve();
    await eventually(() => handler.mock.callCount() === 1);
    await worker.stop();
    await spends(0.02);
    gate.resolve(0.03);
    await spends(0.03);
  });

  it('stops the queue when sub-cent costs have exhausted the budget', async (t) => {
    const { rs, serve, spends, states } = await startWithBudget(t, 0.02);
    const ask = rs.queue('ask', String, { attempts: 1, budget: { name: 'llm', reserve: 0.004 } });
    await Promise.all(range(6).map(ask.send));
    const worker = serve({ shutdownTimeout: Infinity });
    await spends(0.02);
    await worker.stop();
    await eventually(async () => (await states()).filter((state) => state === 'PENDING').length === 1);
    assert.equal((await states()).filter((state) => state === 'SUCCEEDED').length, 5);
  });
});

describe('the budget of a queue', { concurrency: true }, () => {
  for (const [reaction, amount] of [
    [String, 0.0008],
    [fail, 0.0044],
  ]) {
    it(`is charged for a job that gather has cancelled, and that ${reaction === fail ? 'throws' : 'returns'}`, async (t) => {
      useTimings(FREQUENT_CHECKS);
      const { rs, serve, spends } = await startWithBudget(t);
      const both = deferred();
      const handler = async (slow) => {
        if (!slow) return both.promise;
        both.resolve();
        return reaction(await aborted(context().signal));
      };
      const ask = rs.queue('ask', handler, { budget: PRICED, concurrency: 2 });
      serve();
      await ask.gather([false, true], { need: 1 });
      await spends(amount);
    });
  }

  for (const [side, producer, worker, amount] of [
    ['producer', { budget: PRICED }, {}, 0.004],
    ['worker', {}, { budget: PRICED }, 0.0004],
  ]) {
    it(`is charged if only the ${side} names it`, async (t) => {
      const { server, rs, serve, spends } = await startWithBudget(t);
      await rs.queue('ask', String, worker).send('How?');
      serve();
      await server.client().queue('ask', producer)('Why?');
      await spends(side === 'worker' ? 2 * amount : amount);
    });
  }

  it('is charged by a worker whose API key can only work', async (t) => {
    const { server, rs, serve, spends } = await startWithBudget(t);
    await rs.queue('ask', String, { budget: PRICED }).send('How?');
    await server.client().queue('ask').send('Why?');
    const worker = server.client({ apiKey: (await server.http('POST', '/keys', { permissions: ['work'] })).key });
    worker.queue('ask', String, { budget: PRICED });
    await Promise.race([spends(0.0008), serve({}, worker).ended]);
  });

  it("is charged together with another that the job's producer names", async (t) => {
    const { server, rs, serve, spends, run } = await startWithBudget(t);
    await rs.setup({ budgets: { team: { limit: 5 } } });
    rs.queue('ask', String, { budget: PRICED });
    serve();
    await eventually(async () => (await server.http('GET', '/mailboxes')).mailboxes.length === 1);
    await server.client().queue('ask', { budget: { name: 'team', reserve: 0.25 } })('Why?');
    await spends(0.0004);
    await eventually(async () => Number((await run.budget('team').status()).spent) === 0.25);
  });
});

for (const kind of ['serve', 'consume']) {
  /** Submits a task that has one attempt. `work` processes it until it has ended, and returns its state. */
  async function startWithTask(t) {
    const started = await startWithBudget(t);
    const { rs } = started;
    await rs.mailboxes.ensure('ask', { maxAttempts: 1 });
    const mailbox = rs.scope(await rs.runId()).mailbox('ask');
    const ticket = await mailbox.submit(1, { key: 'job' });
    const work = async (handler) => {
      const controller = new AbortController();
      const { signal } = controller;
      const working =
        kind === 'serve'
          ? rs.serve({ queues: [rs.queue('ask', handler, { attempts: 1 })], signal, handleSignals: false })
          : mailbox.consume(handler, { signal });
      const { state } = await Promise.race([working, ticket.result({ signal })]).finally(() => controller.abort());
      await working;
      return state;
    };
    return { ...started, work };
  }

  describe(`a wrapped handler of ${kind}`, { concurrency: true }, () => {
    for (const verb of ['budget', 'slots']) {
      it(`uses no attempt while ${verb} rejects it, and is retried after growing pauses`, async (t) => {
        const { rs, run, work, warned } = await startWithTask(t);
        await rs.setup({ slots: { gpu: { max: 1 } } });
        const [money, slot] = [await run.budget('llm').reserve({ amount: 1 }), await run.pool('gpu').acquire()];
        const handler =
          verb === 'budget' ? rs.budget('llm', String, { reserve: 1 }) : rs.slots('gpu', String, { timeout: 0 });
        const state = work(handler);
        await eventually(() => warned('again within 0.5 s'));
        await Promise.all([money.void({ usageKey: 'free' }), slot.release()]);
        assert.equal(await state, 'SUCCEEDED');
      });
    }

    it('ends the worker if it is misconfigured, and leaves the job to another', async (t) => {
      const { rs, work } = await startWithTask(t);
      await assert.rejects(work(rs.budget('typo', String, { reserve: 1 })), NotFoundError);
      await assert.rejects(work(rs.budget('llm', String, { reserve: 1, limit: 7 })), { name: 'ConflictError' });
      assert.equal(await work(rs.budget('llm', String, { reserve: 1, limit: 1 })), 'SUCCEEDED');
    });

    it('uses an attempt if the rejection comes from inside the handler', async (t) => {
      const { rs, work } = await startWithTask(t);
      assert.equal(await work(() => rs.budget('llm', String, { reserve: 2 })()), 'FAILED');
    });

    it('uses an attempt if the input has no key', async (t) => {
      const { rs, work } = await startWithTask(t);
      assert.equal(await work(rs.once(String, { name: 'ask', key: (job) => job.id })), 'FAILED');
    });
  });
}
