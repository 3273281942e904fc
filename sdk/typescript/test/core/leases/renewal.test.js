import assert from 'node:assert/strict';
import { once } from 'node:events';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { Leases } from '../../../dist/core/leases/leases.js';
import { renewals, startRun } from '../../support/claims.js';
import { realTime } from '../../support/clocks.js';
import { startProgram } from '../../support/program.js';
import { json } from '../../support/proxy.js';
import { deferred, eventually, startServer } from '../../support/server.js';
import { FREQUENT_CHECKS, useTimings } from '../../support/timings.js';

const lost = (lease) => eventually(() => lease.signal.aborted);

async function renewed(lease) {
  const before = lease.expiresAt;
  await eventually(() => lease.signal.aborted || lease.expiresAt > before);
  lease.throwIfLost();
}

describe('a lease', { concurrency: true }, () => {
  it('is renewed in a batch with others, and a rejection loses only itself', async (t) => {
    useTimings({ renewalMs: 2000 });
    const { server, proxy, run, revoke } = await startRun(t);
    const keys = Array.from({ length: 100 }, (_, index) => `file:${index}`);
    const [revoked, ...others] = await Promise.all(keys.map((key) => run.claim(key).acquire()));
    const expiries = others.map((lease) => lease.expiresAt);
    await revoke('file:0');
    await lost(revoked);
    await eventually(() => others.every((lease, index) => lease.expiresAt > expiries[index]));
    assert.ok(!others.some((lease) => lease.isLost));
    assert.ok(renewals(proxy).some((batch) => batch.length >= 10));
    assert.throws(() => revoked.throwIfLost(), { name: 'LeaseLostError', code: 'STALE_CLAIM' });
    assert.equal(server.warnings.length, 1);
    assert.match(server.warnings[0], /claim 'file:0' was lost/);
  });

  it('is renewed although each thread has its own clock origin, as under Bun and Deno', async (t) => {
    useTimings(FREQUENT_CHECKS);
    const source = `
      import { setTimeout as sleep } from 'node:timers/promises';
      import rs from 'runstate-cluster-sdk';
      const { bigint } = process.hrtime;
      process.hrtime.bigint = () => bigint() + 3_600_000_000_000n;
      const work = async (lease) => {
        for (const granted = lease.expiresAt; lease.expiresAt <= granted; await sleep(20)) lease.throwIfLost();
      };
      await rs.scope(process.env.RUN_ID).claim('a').run(work);`;
    const program = startProgram(t, source, (await startRun(t)).env);
    assert.deepEqual([await program.exited, program.stderr], [0, '']);
  });

  it('lets its function finish after a loss, and then throws', async (t) => {
    const { run, revoke } = await startRun(t);
    let finished = false;
    const work = async (lease) => {
      await revoke('a');
      await assert.rejects(lease.renew(), { name: 'LeaseLostError' });
      finished = lease.signal.aborted;
    };
    await assert.rejects(run.claim('a').run(work), { name: 'LeaseLostError', message: /claim 'a' was lost/ });
    assert.ok(finished);
  });

  it('is lost in an outage, before the server lets it expire', async (t) => {
    await realTime(t, "the lease must run out on the renewal thread's clock");
    const { proxy, run } = await startRun(t);
    const lease = await run.claim('a').acquire({ leaseSeconds: 4 });
    proxy.fault = () => 'hang'; // only now, because a slow acquisition includes a renewal
    // This also holds if the test is descheduled, which the time of the abort event would not.
    await eventually(() => Date.now() >= lease.expiresAt - 100);
    assert.equal(lease.isLost, true);
    assert.match(lease.signal.reason.message, /could not be renewed in time/);
  });

  for (const [name, fault] of [
    ['a lost connection', 'reset'],
    ['a 429', { status: 429 }],
    ['a 500', { status: 500 }],
    ['a response without results', json(200, {})],
  ]) {
    it(`survives ${name}`, async (t) => {
      useTimings(FREQUENT_CHECKS);
      const { proxy, run } = await startRun(t);
      const lease = await run.claim('a').acquire({ leaseSeconds: 600 });
      const faults = [fault];
      proxy.fault = () => faults.pop();
      await eventually(() => faults.length === 0);
      await renewed(lease);
    });
  }

  for (const leaseSeconds of [undefined, 30]) {
    it(`${leaseSeconds ? 'names the' : 'names no'} duration if the program chose ${leaseSeconds ?? 'none'}`, async (t) => {
      const { proxy, run } = await startRun(t);
      await (await run.claim('a').acquire({ leaseSeconds })).renew();
      const [acquisition] = proxy.requests.filter(({ path }) => path.endsWith('/claims'));
      const [[renewal]] = renewals(proxy);
      assert.deepEqual([JSON.parse(acquisition.body).leaseSeconds, renewal.leaseSeconds], [leaseSeconds, leaseSeconds]);
    });
  }

  it('uses the duration of a manual renewal from then on', async (t) => {
    await realTime(t, 'the next renewal must be due after a third of a real lease');
    const { proxy, run } = await startRun(t);
    const lease = await run.claim('a').acquire({ leaseSeconds: 600 });
    await assert.rejects(lease.renew(0), { name: 'ConfigError' });
    const delays = [1100]; // longer than a tick of the renewer
    proxy.fault = () => sleep(delays.pop() ?? 0);
    await lease.renew(12);
    assert.ok(lease.expiresAt - Date.now() <= 13_000);
    await eventually(() => renewals(proxy).length > 1);
    assert.deepEqual(new Set(renewals(proxy).map(([{ leaseSeconds }]) => leaseSeconds)), new Set([12]));
  });

  it('counts as shortened by a renewal whose response never arrived', async (t) => {
    const { proxy, run } = await startRun(t);
    const lease = await run.claim('a').acquire({ leaseSeconds: 600 });
    proxy.fault = () => 'hold-response';
    await assert.rejects(lease.renew(1), { name: /LeaseLostError|UnavailableError/ });
    await lost(lease);
  });

  it('is not lost when a renewal is rejected because of its release', async (t) => {
    const { server, proxy, run } = await startRun(t);
    const lease = await run.claim('a').acquire();
    const gate = deferred();
    proxy.fault = ({ path }) => (path.endsWith('/renew') ? gate.promise : undefined);
    const renewing = lease.renew();
    await eventually(() => renewals(proxy).length > 0);
    await lease.release();
    gate.resolve();
    await renewing;
    assert.deepEqual([lease.isLost, server.warnings], [false, []]);
  });

  it('expires without a warning after its close', async (t) => {
    const { server, proxy, run } = await startRun(t);
    const lease = await run.claim('a').acquire({ leaseSeconds: 600 }); // a short one may be renewed before the close
    lease.close();
    await lease.renew(2).catch(() => {}); // this shortens the lease even if it times out
    await lost(lease);
    assert.match(lease.signal.reason.message, /was not renewed in time/);
    assert.deepEqual([proxy.requests.filter(({ path }) => path.endsWith('/batch')), server.warnings], [[], []]);
  });

  it('is renewed and released where it was acquired, despite configure', async (t) => {
    const [{ rs, run, row }, other] = [await startRun(t), await startServer(t)];
    const lease = await run.claim('a').acquire();
    rs.configure({ endpoints: other.url, apiKey: other.env.RUNSTATE_API_KEY, spaceId: other.env.RUNSTATE_SPACE_ID });
    await assert.rejects(run.status(), { name: 'NotFoundError' });
    await lease.renew();
    await lease.release();
    assert.notEqual((await row('a')).state, 'HELD');
  });

  it('is not renewed if its client closes as the grant arrives', async () => {
    const leases = new Leases({}, assert.fail);
    const tracking = leases.track({ label: "claim 'a'" });
    leases.close();
    await assert.rejects(tracking, { name: 'UnavailableError', message: /claim 'a': the client was closed/ });
  });

  it('is lost when its client is disposed, but not when a view of it is', async (t) => {
    const { rs, run, rival, row } = await startRun(t);
    const [lease, others] = [await run.claim('a').acquire(), await rival.claim('b').acquire()];
    const waiting = assert.rejects(run.claim('b').acquire({ wait: true }), { message: /client was closed/ });
    await eventually(async () => (await row('b')).waiting === 1);
    await rs.run('other').close();
    assert.equal(lease.isLost, false);

    await Promise.all([rs[Symbol.asyncDispose](), once(lease.signal, 'abort'), waiting]);
    assert.match(lease.signal.reason.message, /the client was closed/);
    await lease.release();
    await others.renew();
    rs.configure({ retries: 1 });
    await assert.rejects(run.status(), { name: 'UnavailableError', message: /client is closed/ });
  });
});
