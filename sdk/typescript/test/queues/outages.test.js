// Work during an outage that outlasts its lease. The server's clock stands still, as it does without a leader.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { context, step } from 'runstate-cluster-sdk';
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
});
