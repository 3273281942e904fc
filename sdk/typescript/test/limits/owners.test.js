// Work belongs to the job or the `use` block that has submitted it, or it is refused.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { Meter, use } from 'runstate-cluster-sdk';
import { start } from '../queues/helpers.js';
import { deferred } from '../support/server.js';

const CUSTOMERS = ['acme', 'globex'];
const SPLIT = { limit: 5, by: 'customer' };

const requestOf = (rs, customer) => rs.child('request', { key: customer, tags: { customer } });
const bills = (rs) => Promise.all(CUSTOMERS.map(async (each) => Number(await requestOf(rs, each).spent('customers'))));

/** Returns a function that runs work in one loop, which has the context of its first caller. */
function sharedLoop() {
  let next;
  const serve = async () => {
    for (;;) {
      const { work, reply } = await (next = deferred()).promise;
      reply.resolve(work());
    }
  };
  return (work) => {
    if (next === undefined) void serve();
    const reply = deferred();
    next.resolve({ work, reply });
    return reply.promise;
  };
}

/** Each returns a function that costs the current customer a dollar. */
const CHARGES = {
  budget: (rs) => rs.budget('customers', () => 'ok', { reserve: 1, ...SPLIT }),
  meter(rs) {
    const prices = { model: { input: 0, output: 1_000_000 } };
    const meter = new Meter('llm', { runstate: rs, budgets: { customers: SPLIT }, prices });
    const report = (call) => call.reportUsage({ inputTokens: 1, outputTokens: 1 });
    return () => meter.call('model', report, { inputTokens: 1, maxOutputTokens: 1 });
  },
};

describe('a loop that an ended owner has started', () => {
  for (const [verb, chargeOf] of Object.entries(CHARGES)) {
    for (const owner of ['job', 'use']) {
      it(`does not bill the first customer through a ${verb}, after its ${owner}`, async (t) => {
        const { rs, serve } = await start(t);
        const charge = chargeOf(rs);
        const inLoop = sharedLoop();
        const work = async () => void (await inLoop(charge));
        const summarize = owner === 'job' ? rs.queue('summaries', work) : work;
        if (owner === 'job') serve();
        const as = (customer) => use(requestOf(rs, customer), async () => summarize('a text'));
        await as('acme');
        await assert.rejects(as('globex'), /was refused, because .* `runstate.callThrough`/);
        assert.deepEqual(await bills(rs), [1, 0]);
      });
    }
  }

  it("gives no customer the first one's once result", async (t) => {
    const { rs, serve } = await start(t);
    const invoices = rs.once((customer) => customer, { name: 'invoices', key: () => 'May' });
    const inLoop = sharedLoop();
    const read = rs.queue('invoices', (customer) => inLoop(() => invoices(customer)));
    serve();
    const as = (customer) => use(requestOf(rs, customer), () => read(customer));
    assert.equal(await as('acme'), 'acme');
    await assert.rejects(as('globex'), /once 'invoices' was refused/);
  });
});

it('work keeps its run after a block that has only started it or returned its stream', async (t) => {
  const { rs, server } = await start(t);
  const charge = CHARGES.budget(rs);
  const house = rs.budget('house', () => 'ok', { reserve: 1, limit: 5 });
  const ended = deferred();
  const pending = [];
  const later = (work) => void pending.push(ended.promise.then(work));
  const [acme, globex] = CUSTOMERS.map((each) => requestOf(rs, each));
  use(acme, () => later(charge));
  await use(acme, async () => {
    later(charge);
    return new Response('a stream');
  });
  await use(acme, async () => {
    later(house);
    later(() => use(globex, charge));
  });
  ended.resolve();
  await Promise.all(pending);
  assert.deepEqual([await bills(rs), server.warnings], [[2, 1], []]);
});

describe("a handler that ends its worker's run", () => {
  for (const verb of ['finish', 'stop']) {
    it(`cannot ${verb} the jobs of other customers`, async (t) => {
      const { rs, serve } = await start(t);
      const waiting = await use(requestOf(rs, 'acme'), () => rs.queue('refunds').send(500));
      const job = await rs.queue('night', () => rs[verb]()).send(1);
      serve();
      await assert.rejects(job.result(), new RegExp(`failed to ${verb} run .* send the job under \`use\``));
      assert.deepEqual([(await job.status()).attempt, (await waiting.status()).state], [1, 'waiting']);
    });
  }

  for (const [child, state] of Object.entries({ 'is idle': 'finished', 'gets a job afterwards': 'running' })) {
    it(`leaves it ${state} if a child ${child}`, async (t) => {
      const { rs, server, serve } = await start(t);
      const producer = server.client();
      const request = requestOf(producer, 'acme');
      await request.runId();
      rs.queue('night', async () => {
        await rs.finish();
        if (state === 'running') await request.queue('refunds').send(500);
      });
      await producer.queue('night').send(1);
      await serve({ shutdownTimeout: '10m' }).ended;
      assert.equal((await producer.status()).run.state, state);
    });
  }
});
