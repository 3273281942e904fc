// These tests wait for a lease renewal, or for the client's poll of its run.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { context, LeaseLostError, StoppedError } from 'runstate-cluster-sdk';
import { realTime } from '../support/clocks.js';
import { startProgram } from '../support/program.js';
import { requested } from '../support/proxy.js';
import { aborted, eventually } from '../support/server.js';
import { DEFAULTS, FREQUENT_CHECKS, useTimings } from '../support/timings.js';
import { abortable, gated, startClient } from '../support/verbs.js';

const priced = { reserve: 0.4, limit: 10, cost: (response) => response.usd };

describe('wrapped functions', { concurrency: true }, () => {
  for (const [outcome, make, spent] of [
    ['returns', gated, 0.31],
    ['throws', abortable, 0.4],
  ]) {
    it(`charge ${spent} for a call that ${outcome} after it lost its slot`, async (t) => {
      useTimings(FREQUENT_CHECKS);
      const { rs, server, balance } = await startClient(t);
      const work = make();
      const ask = rs.budget('llm', rs.slots('gpu', work, { max: 1 }), priced);
      const call = assert.rejects(ask(), LeaseLostError);
      const { signal, throwIfLost } = await work.started;
      await server.advance(31);
      assert.ok((await aborted(signal)) instanceof LeaseLostError);
      assert.throws(throwIfLost, LeaseLostError);
      if (outcome === 'returns') work.resolve({ usd: 0.31 });
      await call;
      assert.deepEqual(await balance(), { spent, reserved: 0 });
    });
  }

  it('take over from a killed process, which is charged its reservation', async (t) => {
    const { server, balance, proxied } = await startClient(t);
    const source = `
        import { budget, once } from 'runstate-cluster-sdk';
        const work = () => new Promise((resolve) => setTimeout(resolve, 60_000, console.log('started')));
        await once(budget('llm', work, { reserve: 0.4, limit: 10 }), { name: 'research', attempts: 1 })('acme');`;
    const [program, { proxy, client }] = [startProgram(t, source, server.env), await proxied()];
    await program.printed('started');
    const waiting = client.once(() => context().attempt, { name: 'research', attempts: 1 })('acme');
    await requested(proxy, /waitMs/);
    program.kill('SIGKILL');
    await program.exited;
    await server.advance(31);
    assert.equal(await waiting, 1);
    await server.advance(3700);
    await eventually(async () => (await balance()).reserved === 0);
    assert.equal((await balance()).spent, 0.4);
  });

  it('stop waiting for a slot when the lease of an outer once is lost', async (t) => {
    useTimings(FREQUENT_CHECKS);
    const { rs, run, server, holds } = await startClient(t);
    await rs.setup({ slots: { gpu: { max: 1 } } });
    await run.pool('gpu').acquire({ leaseSeconds: 600 });
    const call = assert.rejects(
      rs.once(rs.slots('gpu', assert.fail, { timeout: '10m' }), { name: 'research' })(),
      LeaseLostError,
    );
    await holds({ keys: 1, slots: 1, waiters: 1 });
    await server.advance(31);
    await call;
    await holds({ slots: 1 });
  });

  it('see their signal abort when another client stops the run', async (t) => {
    useTimings({ runPollMs: DEFAULTS.runPollMs });
    const { rs, server } = await startClient(t);
    const work = gated();
    const call = rs.limit('search', work, { max: 60, per: 'minute' })();
    const { signal } = await work.started;
    await server.client().stop();
    assert.ok((await aborted(signal)) instanceof StoppedError);
    work.resolve('found');
    assert.equal(await call, 'found');
  });

  it('give up storing a result when an outage outlasts the lease, and are charged afterwards', async (t) => {
    await realTime(t, "the lease must run out on the renewal thread's clock");
    const { balance, proxied } = await startClient(t);
    const { proxy, client } = await proxied({ retries: 0 });
    const ask = () => ((proxy.fault = () => 'reset'), { usd: 0.31 });
    const call = client.budget('llm', client.once(ask, { name: 'ask', lease: 5 }), priced)();
    await assert.rejects(call, { name: 'UnavailableError' });
    proxy.fault = () => undefined;
    await eventually(async () => (await balance()).reserved === 0);
    assert.equal((await balance()).spent, 0.31);
  });
});
