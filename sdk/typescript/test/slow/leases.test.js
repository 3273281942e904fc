import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { startRun } from '../support/claims.js';
import { realTime } from '../support/clocks.js';
import { startProgram } from '../support/program.js';
import { nextRequest } from '../support/proxy.js';
import { eventually, HANG_MS } from '../support/server.js';
import { FREQUENT_CHECKS, useTimings } from '../support/timings.js';

const PRELUDE = `
  import assert from 'node:assert/strict';
  import { once } from 'node:events';
  import { setTimeout as sleep } from 'node:timers/promises';
  import rs from 'runstate-cluster-sdk';
  const run = rs.scope(process.env.RUN_ID);
  const block = (ms) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
  const blockUntilLost = (lease) => { for (;;) { lease.throwIfLost(); block(20); } };
  const suspend = (ms) => { const { now } = Date; Date.now = () => now() + ms; };`;

const NO_WORKERS = ['--permission', '--allow-fs-read=*', '--allow-net', '--no-warnings'];
const OPTIONS = { concurrency: 4 };

async function succeeds(program) {
  assert.equal(await program.exited, 0, program.stderr);
  return program;
}

async function runProgram(t, source, flags) {
  return succeeds(startProgram(t, PRELUDE + source, (await startRun(t)).env, flags));
}

describe('a blocked event loop', OPTIONS, () => {
  it('keeps a lease for longer than its duration', async (t) => {
    await realTime(t, 'the event loop must stay blocked for longer than a real lease');
    const source = `
      await run.claim('a').run(async (lease) => {
        block(6000);
        lease.throwIfLost();
        await lease.renew();
      }, { leaseSeconds: 4 });`;
    assert.equal((await runProgram(t, source)).stderr, '');
  });

  it('loses its leases after maxBlocked', async (t) => {
    await realTime(t, 'the event loop must stay blocked for longer than a real lease');
    const source = `
      rs.configure({ maxBlocked: '100ms' });
      const lease = await run.claim('a').acquire({ leaseSeconds: 3 });
      assert.throws(() => blockUntilLost(lease), { name: 'LeaseLostError', message: /maxBlocked/ });`;
    await runProgram(t, source);
  });

  it('learns of a revocation from throwIfLost', async (t) => {
    useTimings(FREQUENT_CHECKS);
    const { env, revoke } = await startRun(t);
    const source = `
      const lease = await run.claim('a').acquire();
      console.log('held');
      assert.throws(() => blockUntilLost(lease), (error) => error.cause.status === 409);
      assert.ok(lease.signal.aborted);`;
    const program = startProgram(t, PRELUDE + source, env);
    await program.printed('held');
    await revoke('a');
    await succeeds(program);
  });

  it('does not time out a request whose response has arrived', async (t) => {
    await realTime(t, 'the response must arrive within a real timeout');
    const source = `
      rs.configure({ timeout: '2s', retries: 0 });
      await run.status();
      setImmediate(block, 2500);
      await run.status();`;
    await runProgram(t, source);
  });
});

describe('a suspend that outlasts a lease', OPTIONS, () => {
  it('is seen by the next check, and stays a loss if the clock is set back', async (t) => {
    const source = `
      const lease = await run.claim('a').acquire({ leaseSeconds: 600 });
      suspend(3_600_000);
      assert.ok(lease.isLost);
      suspend(-3_600_000);
      await assert.rejects(lease.renew(), { name: 'LeaseLostError', message: /stalled or suspended for 360\\d s/ });`;
    await runProgram(t, source);
  });

  // Without a thread, the renewer reads the replaced clock too.
  it('aborts the signal without any check', async (t) => {
    const source = `
      const lease = await run.claim('a').acquire({ leaseSeconds: 600 });
      suspend(3_600_000);
      await assert.rejects(sleep(30_000, null, { signal: lease.signal }), { name: 'AbortError' });
      assert.match(lease.signal.reason.message, /stalled or suspended/);`;
    await runProgram(t, source, NO_WORKERS);
  });

  it('does not lose a grant whose first renewal succeeds too late', async (t) => {
    const { proxy, env } = await startRun(t);
    const source = `
      let count = 0;
      process.on('SIGUSR2', () => (suspend(3_600_000), console.log('suspend', ++count)));
      const lease = await run.claim('a').acquire({ leaseSeconds: 600 });
      assert.deepEqual([lease.generation, lease.isLost], [1, false]);`;
    // The grant is late, and so are two renewals. The renewer ticks during the first, but not during the second.
    const delays = [0, 1100, 0];
    let count = 0;
    proxy.fault = async ({ method }) => {
      if (method !== 'POST' || count === delays.length) return;
      program.kill('SIGUSR2');
      await Promise.all([sleep(delays[count++]), program.printed(`suspend ${count}`)]);
    };
    const program = startProgram(t, PRELUDE + source, { ...env, RUNSTATE_ENDPOINTS: proxy.url }, NO_WORKERS);
    assert.doesNotMatch((await succeeds(program)).stderr, /was lost/);
    assert.equal(count, delays.length);
  });

  for (const [name, inner] of [
    ['a hold', '() => 0.0004'],
    ['a merged hold', "rs.slots('browser', () => 0.0004, { max: 1 })"],
  ]) {
    it(`refunds ${name} that expired in transit before it reserves again`, async (t) => {
      const { server, proxy, env } = await startRun(t);
      const source = `
        process.on('SIGUSR2', () => (suspend(60_000), console.log('suspended')));
        const ask = rs.budget('llm', ${inner}, { limit: 1, reserve: 0.8, onExpiry: 'charge', cost: (usd) => usd });
        await ask(); // declares the resources
        await ask();
        const { spent, reserved } = await rs.scope(await rs.runId()).budget('llm').status();
        assert.deepEqual([spent, reserved].map(Number), [0.0008, 0]);`;
      let acquisitions = 0;
      proxy.fault = async ({ path }) => {
        if (/\/(holds|begin)$/.test(path) && ++acquisitions === 2) {
          program.kill('SIGUSR2');
          await program.printed('suspended');
        }
        if (path.endsWith('/renew') && acquisitions === 2) await server.advance(60);
        if (/holds.*release$/.test(path)) await sleep(300);
      };
      const program = startProgram(t, PRELUDE + source, { ...env, RUNSTATE_ENDPOINTS: proxy.url }, NO_WORKERS);
      await succeeds(program);
      assert.equal(acquisitions, 3);
    });
  }
});

describe('the renewal thread', OPTIONS, () => {
  it('is replaced by timers, with one warning, where threads are not allowed', async (t) => {
    useTimings(FREQUENT_CHECKS);
    const source = `
      const leases = [await run.claim('a').acquire(), await run.claim('b').acquire()];
      for (const lease of [...leases, ...leases]) {
        for (const before = lease.expiresAt; lease.expiresAt <= before; await sleep(20)) lease.throwIfLost();
      }
      await Promise.all(leases.map((lease) => lease.renew()));`;
    const { stderr } = await runProgram(t, source, NO_WORKERS);
    assert.match(stderr, /^runstate: failed to start the lease renewal thread .* on the event loop .*\n$/);
  });

  it('serves a client in a worker thread, which has its own name', async (t) => {
    const inner = `
      import('runstate-cluster-sdk').then(async ({ default: rs }) => {
        await rs.scope(process.env.RUN_ID).claim('a').run((lease) => lease.renew());
        await rs.scope(process.env.RUN_ID).claim('b').acquire();
        require('node:worker_threads').parentPort.postMessage(rs.holder);
      });`;
    const source = `
      import { Worker } from 'node:worker_threads';
      const [holder] = await once(new Worker(${JSON.stringify(inner)}, { eval: true, execArgv: [] }), 'message');
      assert.notEqual(holder, rs.holder);`;
    assert.equal((await runProgram(t, source)).stderr, '');
  });

  it("ignores the program's NODE_OPTIONS", async (t) => {
    const env = { ...(await startRun(t)).env, NODE_OPTIONS: '--input-type=module' };
    const program = startProgram(t, `${PRELUDE} await run.claim('a').run((lease) => lease.renew());`, env);
    assert.equal((await succeeds(program)).stderr, '');
  });
});

describe('a process', OPTIONS, () => {
  it('exits with an idle client and a lease, without anything that keeps it alive', async (t) => {
    await realTime(t, "the process must exit before any of the client's timers could end");
    const source = `
      await (await run.claim('a').acquire({ leaseSeconds: 600 })).renew();
      setTimeout(() => process.exit(1), 2500).unref();`;
    await runProgram(t, source);
  });

  it('stays alive while it waits through an outage and for a claim', async (t) => {
    const { env, proxy, rival, row } = await startRun(t);
    const held = await rival.claim('a').acquire();
    const faults = ['reset', { status: 503 }, 'reset'];
    proxy.fault = () => faults.pop();
    // After so long a wait, it also stays alive for the first renewal.
    const source = `
      process.on('SIGUSR2', () => (suspend(300_000), console.error('suspended')));
      await run.claim('a').run(() => console.log('mine'), { wait: true, leaseSeconds: 600 });`;
    const program = startProgram(t, PRELUDE + source, { ...env, RUNSTATE_ENDPOINTS: proxy.url });
    await eventually(async () => (await row('a')).waiting === 1);
    program.kill('SIGUSR2');
    await eventually(() => program.stderr.includes('suspended'));
    await held.release();
    assert.equal((await succeeds(program)).stdout, 'mine\n');
  });

  it('releases an abandoned grant before it exits', async (t) => {
    useTimings({ graceMs: HANG_MS });
    const { env, proxy, row } = await startRun(t);
    proxy.fault = nextRequest('/claims', 'lose-response');
    const source = `
      rs.configure({ retries: 0 });
      await assert.rejects(run.claim('a').acquire({ leaseSeconds: 600 }), { outcomeUnknown: true });`;
    await succeeds(startProgram(t, PRELUDE + source, { ...env, RUNSTATE_ENDPOINTS: proxy.url }));
    assert.notEqual((await row('a')).state, 'HELD');
  });

  it('exits although its release is still being retried', async (t) => {
    const { env, proxy } = await startRun(t);
    proxy.fault = ({ path }) => (path.endsWith('/release') ? 'reset' : undefined);
    const source = `
      rs.configure({ retries: 0 });
      await run.claim('a').run(() => {});`;
    await succeeds(startProgram(t, PRELUDE + source, { ...env, RUNSTATE_ENDPOINTS: proxy.url }));
  });
});
