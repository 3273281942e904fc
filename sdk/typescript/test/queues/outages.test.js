// Work during an outage that outlasts its lease. The server's clock stands still, as it does without a leader.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { context, Meter, step, UnavailableError } from 'runstate-cluster-sdk';
import { currentJob } from '../../dist/core/work/job-context.js';
import { readPage } from '../streams/pages.js';
import { useWallClock } from '../support/clocks.js';
import { operations } from '../support/proxy.js';
import { deferred, eventually } from '../support/server.js';
import { start } from './helpers.js';

/** Starts a `client` whose requests fail at once during an outage. `clock` is the result of `useWallClock`. */
async function startOutages(t, clock, options = { retries: 0 }) {
  const started = await start(t);
  const { proxy, client } = await started.proxied(options);
  const ready = deferred();
  const finish = deferred();
  const runs = [];
  return {
    ...started,
    proxy,
    client,
    /** The context of each call of `pay`. */
    runs,
    finish: finish.resolve,

    /** Work that ends at `finish`. */
    async pay() {
      runs.push(context());
      ready.resolve();
      await finish.promise;
      return `result ${runs.length}`;
    },

    async beginOutage() {
      await ready.promise;
      proxy.fault = () => 'reset';
      proxy.requests.length = 0;
    },

    /** Moves the client's clock, and returns whether the work has lost its lease. */
    isLostAfter(seconds) {
      clock.aheadMs = 1000 * seconds;
      try {
        runs[0].throwIfLost();
      } catch {
        return true;
      }
      return false;
    },

    endOutage() {
      clock.aheadMs = 0;
      proxy.fault = () => undefined;
    },

    sent: (route) => eventually(() => operations(proxy).includes(route)),
  };
}

describe('work that finishes early in an outage of 40 seconds', { concurrency: true }, () => {
  it('records the result of a job', async (t) => {
    const scene = await startOutages(t, useWallClock());
    scene.client.queue('jobs', scene.pay);
    const job = await scene.rs.queue('jobs').send('a');
    scene.serve({}, scene.client);
    await scene.beginOutage();
    scene.finish();
    await eventually(() => scene.warned('failed to record the completion'));
    await eventually(() => scene.isLostAfter(40) && scene.warned('keeps trying'));
    scene.endOutage();
    assert.equal(await job.result(), 'result 1');
    assert.ok(!operations(scene.proxy).includes('POST /messages/*/nack'));
  });

  it('records the result of a job that streams, after its last text', async (t) => {
    const scene = await startOutages(t, useWallClock());
    const handler = (input) => scene.client.part('receipt', async (write) => write(await scene.pay(input)));
    scene.client.queue('jobs', handler, { durable: true, stream: true });
    const job = await scene.rs.queue('jobs').send('a');
    scene.serve({}, scene.client);
    await scene.beginOutage();
    scene.finish();
    await eventually(() => scene.warned('failed to record the completion'));
    await eventually(() => scene.isLostAfter(40) && scene.warned('keeps trying'));
    scene.endOutage();
    assert.deepEqual(await readPage(job), ['result 1']);
    assert.ok(!operations(scene.proxy).includes('POST /messages/*/nack'));
  });

  it('records the result of a once call, whose caller gets the error', async (t) => {
    const scene = await startOutages(t, useWallClock());
    const calling = assert.rejects(scene.client.once(scene.pay, { name: 'pay' })(), { name: 'UnavailableError' });
    await scene.beginOutage();
    scene.finish();
    await scene.sent('POST /once/complete');
    await eventually(() => scene.isLostAfter(40));
    await calling;
    scene.endOutage();
    assert.equal(await scene.rs.once(scene.pay, { name: 'pay' })(), 'result 1');
  });

  it('lets a job return before its signal, although its last charge and release get no response', async (t) => {
    const scene = await startOutages(t, useWallClock(), { timeout: '10m' });
    const { client } = scene;
    const pay = client.budget('llm', client.slots('browser', scene.pay, { max: 1 }), { limit: 1, reserve: 0.0004 });
    client.queue('jobs', () => pay());
    const job = await scene.rs.queue('jobs').send('a');
    scene.serve({}, client);
    await scene.beginOutage();
    scene.finish();
    await scene.sent('POST /calls/end');
    assert.equal(scene.isLostAfter(22), false);
    await scene.sent('POST /messages/*/complete');
    scene.endOutage();
    assert.equal(await job.result(), 'result 1');
  });

  it('records a durable step, and returns its job only afterwards', async (t) => {
    const scene = await startOutages(t, useWallClock());
    const pay = step(scene.pay, { name: 'pay' });
    scene.client.queue('jobs', () => pay(), { durable: true, backoff: 0 });
    const job = await scene.rs.queue('jobs').send('a');
    scene.serve({}, scene.client);
    await scene.beginOutage();
    scene.finish();
    await scene.sent('POST /messages/*/steps');
    assert.ok(scene.isLostAfter(40));
    scene.endOutage();
    // The records stay unavailable for longer than the nack would.
    let failures = 3;
    scene.proxy.fault = ({ path, body }) =>
      /messages.*steps/.test(path + body) && failures-- > 0 ? 'reset' : undefined;
    assert.equal(await job.result(), 'result 1');
  });
});

describe('work that finishes after its signal', { concurrency: true }, () => {
  for (const [name, durable] of [
    ['a job', false],
    ['a durable step', true],
  ]) {
    it(`does not record the result of ${name}`, async (t) => {
      const scene = await startOutages(t, useWallClock());
      const pay = durable ? step(scene.pay, { name: 'pay' }) : scene.pay;
      scene.client.queue('jobs', () => pay(), { durable, backoff: 0 });
      const job = await scene.rs.queue('jobs').send('a');
      scene.serve({}, scene.client);
      await scene.beginOutage();
      assert.ok(scene.isLostAfter(40));
      scene.endOutage();
      scene.finish();
      assert.equal(await job.result(), 'result 2');
    });
  }

  it('does not keep offering the completion of a delivery', async (t) => {
    const clock = useWallClock();
    const scene = await startOutages(t, clock);
    await scene.client.mailboxes.ensure('jobs');
    const mailbox = (await scene.client.scopes.create()).mailbox('jobs');
    await mailbox.send('a');
    const delivery = await mailbox.receive();
    scene.proxy.fault = () => 'reset';
    clock.aheadMs = 40_000;
    assert.ok(delivery.isLost);
    await assert.rejects(delivery.complete(), { name: 'LeaseLostError' });
    assert.equal(scene.warned('keeps trying'), 0);
    scene.endOutage();
    await scene.server.advance(121);
    assert.equal((await eventually(() => mailbox.receive())).attempt, 2);
  });
});

describe('outageGrace', { concurrency: true }, () => {
  const PARTITIONED = { partition: (input) => input, perPartition: 1 };
  const SLOTS = { slots: 'browser' };

  for (const [name, outageGrace, verb, options, seconds] of [
    ['a queue by default', undefined, 'queue', {}, 0],
    ["a queue, from its client's option", '1m', 'queue', {}, 60],
    ["a queue whose option replaces the client's", '1m', 'queue', { outageGrace: 0 }, 0],
    ['a queue with perPartition', '1m', 'queue', PARTITIONED, 0],
    ['a queue with perPartition and its own option', '1m', 'queue', { ...PARTITIONED, outageGrace: '2m' }, 120],
    ['an agent by default, also with perPartition', undefined, 'agent', PARTITIONED, 300],
    ["an agent, from its client's option", 0, 'agent', {}, 0],
    ['an agent with slots', '1m', 'agent', SLOTS, 0],
  ]) {
    it(`is ${seconds} s for ${name}`, async (t) => {
      const { server, serve } = await start(t);
      const client = server.client({ outageGrace });
      await client.pools.ensure('browser', { capacity: 1 });
      const queue = client[verb]('jobs', () => currentJob().delivery.lease.graceMs, options);
      serve({}, client);
      assert.equal(await queue('a'), 1000 * seconds);
    });
  }

  it('is rejected with slots, and above ten minutes', async (t) => {
    const { rs } = await start(t);
    const define = (options) => () => rs.queue('jobs', () => {}, options);
    assert.throws(define({ ...SLOTS, outageGrace: '5m' }), {
      name: 'ConfigError',
      message: /omit outageGrace or slots/,
    });
    assert.throws(define({ outageGrace: '11m' }), { name: 'ConfigError', message: /at most 10 minutes/ });
  });

  it('lets a job and its next call outlast 45 seconds, while a claim is given up', async (t) => {
    const scene = await startOutages(t, useWallClock(), { outageGrace: '5m' });
    const claim = await (await scene.client.scopes.join('other')).claim('database').acquire();
    const ask = scene.client.once(() => 'answer', { name: 'ask' });
    scene.client.queue('jobs', async () => `${await scene.pay()}, ${await ask()}`);
    const job = await scene.rs.queue('jobs').send('a');
    scene.serve({}, scene.client);
    await scene.beginOutage();
    scene.finish();
    await scene.sent('POST /once/acquire');
    assert.deepEqual([scene.isLostAfter(45), claim.isLost], [false, true]);
    scene.endOutage();
    assert.equal(await job.result(), 'result 1, answer');
  });

  it("passes from a job to its once calls, in place of the client's", async (t) => {
    const scene = await startOutages(t, useWallClock(), { outageGrace: 0 });
    const pay = scene.client.once(scene.pay, { name: 'pay' });
    scene.client.queue('jobs', () => pay(), { outageGrace: '5m' });
    await scene.rs.queue('jobs').send('a');
    scene.serve({}, scene.client);
    await eventually(() => scene.runs.length > 0);
    assert.deepEqual([scene.isLostAfter(200), scene.isLostAfter(400)], [false, true]);
  });

  it('passes from a job to its holds, but not to its slots', async (t) => {
    const { rs, serve } = await start(t);
    const graces = () => currentJob().resources.flatMap(({ graceMs }) => graceMs ?? []);
    const held = rs.budget('llm', graces, { limit: 1, reserve: 0.0004, onExpiry: 'charge' });
    const queue = rs.queue('jobs', rs.slots('browser', held, { max: 1 }), { outageGrace: '5m' });
    serve();
    assert.deepEqual(await queue('a'), [0, 300_000]);
  });

  it('lets a job ask again whether its attempt is still valid', async (t) => {
    const { rs, serve } = await start(t);
    const confirm = async () => {
      const renew = t.mock.method(currentJob().delivery.lease, 'renew');
      renew.mock.mockImplementationOnce(() => Promise.reject(new UnavailableError('timed out', { status: 503 })));
      await currentJob().confirm(undefined, { isInDoubt: true });
      return renew.mock.callCount();
    };
    const queue = rs.queue('jobs', confirm, { outageGrace: '5m', attempts: 1 });
    serve();
    assert.equal(await queue('a'), 2);
  });

  it('lets a replaced attempt start no model call', async (t) => {
    const scene = await startOutages(t, useWallClock(), { outageGrace: '5m' });
    const fetch = t.mock.fn();
    const meter = new Meter('llm', { rpm: 100, runstate: scene.client, fetch });
    const refused = deferred();
    const body = JSON.stringify({ model: 'gpt-4o', messages: [], max_tokens: 10 });
    const handler = async () => {
      await scene.pay();
      await meter.fetch('http://provider.test/v1/chat/completions', { method: 'POST', body }).finally(refused.resolve);
    };
    scene.client.queue('jobs', handler, { attempts: 1 });
    await scene.rs.queue('jobs').send('a');
    scene.serve({}, scene.client);
    await eventually(() => scene.runs.length > 0);
    // Only the meter's own renewal may learn of the expiry, and that one is not in a batch.
    scene.proxy.fault = ({ path, body }) => (path.endsWith('/batch') && body.includes('/renew') ? 'reset' : undefined);
    await scene.server.advance(45);
    assert.equal(scene.isLostAfter(45), false);
    scene.finish();
    await refused.promise;
    assert.equal(fetch.mock.callCount(), 0);
    await scene.sent('POST /holds/*/release');
  });
});
