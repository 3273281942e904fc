import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { startRun } from '../../support/claims.js';
import { useWallClock } from '../../support/clocks.js';
import { json, nextRequest } from '../../support/proxy.js';
import { BEFORE_EXPIRY_MS, eventually, range } from '../../support/server.js';
import { DEFAULTS, useTimings } from '../../support/timings.js';

describe('a claim', { concurrency: true }, () => {
  it('has one owner at a time, each with a higher generation', async (t) => {
    const { run, rival, row } = await startRun(t);
    const key = 'src/../é 😀?#%.ts';
    const lease = await run.claim(key).acquire();
    await lease.renew();
    await assert.rejects(rival.claim(key).acquire(), { name: 'ConflictError', code: 'CLAIM_HELD' });
    assert.deepEqual(await rival.claim(key).tryAcquire(), { kind: 'busy' });
    await Promise.all([lease.release({ lines: 12 }), lease.release({ lines: 12 })]);
    await lease.release();
    assert.deepEqual([(await row(key)).observation, lease.isLost], [{ lines: 12 }, false]);
    assert.equal((await rival.claim(key).tryAcquire()).lease.generation, lease.generation + 1);
  });

  it('is released when its function returns or throws, and when it is disposed', async (t) => {
    const claim = (await startRun(t)).run.claim('a');
    assert.equal(await claim.run((lease) => lease.key), 'a');
    await assert.rejects(
      claim.run(() => JSON.parse('{')),
      SyntaxError,
    );
    await (await claim.acquire())[Symbol.asyncDispose]();
    assert.equal((await claim.acquire()).generation, 4);
  });

  it('goes to its waiters in order', async (t) => {
    const { run, rival, row } = await startRun(t);
    const [held, order, calls] = [await rival.claim('a').acquire(), [], []];
    for (const number of range(3)) {
      calls.push(run.claim('a').run(() => order.push(number), { wait: true, timeoutMs: Infinity }));
      await eventually(async () => (await row('a')).waiting === number + 1);
    }
    await held.release();
    await Promise.all(calls);
    assert.deepEqual(order, [0, 1, 2]);
  });

  it("keeps a waiter's position after a 202", async (t) => {
    const { proxy, run, rival, row } = await startRun(t);
    proxy.fault = (request) => void (request.body = request.body.replace('"waitMs":30000', '"waitMs":  100'));
    const options = { wait: true, timeoutMs: 600_000 };
    const held = await rival.claim('a').acquire();
    const first = run.claim('a').run((lease) => lease.generation, options);
    await eventually(async () => (await row('a')).waiting === 1);
    const second = rival.claim('a').run((lease) => lease.generation, options);
    await eventually(async () => (await row('a')).waiting === 2);
    const polls = proxy.requests.length;
    await eventually(() => proxy.requests.length >= polls + 2);
    assert.equal(new Set(proxy.requests.map(({ headers }) => headers['idempotency-key'])).size, 1);
    await held.release();
    assert.deepEqual([await first, await second], [2, 3]);
  });

  it('times out without leaving a waiter', async (t) => {
    const { run, rival, row } = await startRun(t);
    await rival.claim('a').acquire();
    for (const timeoutMs of [0, 200]) {
      const message = new RegExp(`claim 'a' within ${timeoutMs} ms`);
      await assert.rejects(run.claim('a').acquire({ wait: true, timeoutMs }), { name: 'TimeoutError', message });
    }
    await eventually(async () => (await row('a')).waiting === 0, BEFORE_EXPIRY_MS);
  });

  it('times out while no node responds', async (t) => {
    useTimings({ overtimeMs: DEFAULTS.overtimeMs });
    const { run, proxy } = await startRun(t);
    proxy.fault = ({ method }) => (method === 'POST' ? 'hang' : undefined);
    await assert.rejects(run.claim('a').acquire({ wait: true, timeoutMs: 10 }), { name: 'TimeoutError' });
  });

  it('keeps waiting after the cluster limited its long polls', async (t) => {
    const { run, proxy } = await startRun(t);
    const error = { code: 'CONCURRENCY_LIMITED', message: 'too many waiters' };
    proxy.fault = nextRequest('/claims', json(429, { error }, { 'retry-after': '0.05' }));
    assert.equal((await run.claim('a').acquire({ wait: true })).generation, 1);
  });

  it('stops waiting when its run is cancelled', async (t) => {
    const { run, rival, row } = await startRun(t);
    await rival.claim('a').acquire();
    const ended = assert.rejects(run.claim('a').acquire({ wait: true }), { name: 'ScopeCancelledError' });
    await eventually(async () => (await row('a')).waiting === 1);
    await rival.cancel();
    await ended;
  });

  it('is acquired again if its lease expired before the response arrived', async (t) => {
    const clock = useWallClock();
    const { server, proxy, run } = await startRun(t);
    const expire = async () => {
      clock.aheadMs = 300_000; // the client renews so old a grant before it uses it
      await server.advance(601);
    };
    const faults = [() => 'lose-response', expire];
    proxy.fault = () => faults.shift()?.();
    assert.equal((await run.claim('a').acquire({ leaseSeconds: 600 })).generation, 2);
  });

  it('rejects invalid options without a request', async (t) => {
    const { run, proxy } = await startRun(t);
    for (const options of [{ leaseSeconds: 0 }, { timeoutMs: NaN }, { wait: 5000 }, { lease: 30 }, { signal: {} }]) {
      const message = new RegExp(Object.keys(options)[0]);
      await assert.rejects(run.claim('a').acquire(options), { name: 'ConfigError', message });
      await assert.rejects(run.pool('gpu').acquire(options), { name: 'ConfigError', message });
    }
    await assert.rejects(run.claim('a').run('work'), { name: 'ConfigError' });
    await assert.rejects(run.claim('a').acquire({ signal: AbortSignal.abort() }), { name: 'AbortError' });
    assert.deepEqual(proxy.requests, []);
  });

  it('is released in the background after an outage', async (t) => {
    const { server, proxy, run, row } = await startRun(t, { retries: 0 });
    const lease = await run.claim('a').acquire({ leaseSeconds: 600 });
    proxy.fault = () => 'reset';
    await assert.rejects(lease.release(), { name: 'UnavailableError' });
    proxy.fault = nextRequest('/release', 'reset');
    await eventually(async () => (await row('a')).state !== 'HELD');
    assert.deepEqual(server.warnings, []);
  });

  it("returns its function's result although the release meets an outage", async (t) => {
    const { proxy, run, row } = await startRun(t, { retries: 0 });
    proxy.fault = nextRequest('/release', 'reset');
    assert.equal(await run.claim('a').run(() => 'done', { leaseSeconds: 600 }), 'done');
    await eventually(async () => (await row('a')).state !== 'HELD');
  });
});

describe('a pool', { concurrency: true }, () => {
  it('grants several units atomically', async (t) => {
    const { rs, run } = await startRun(t);
    const pool = run.pool('gpu');
    await assert.rejects(pool.acquire(), { name: 'NotFoundError' });
    const { id } = await rs.pools.ensure('gpu', { capacity: 3 });
    await assert.rejects(rs.pools.ensure('gpu', { capacity: 4 }), { name: 'ConflictError' });
    const lease = await run.poolById(id).acquire({ units: 2 });
    await lease.renew();
    assert.deepEqual(await pool.tryAcquire({ units: 2 }), { kind: 'capacity-unavailable' });
    await assert.rejects(pool.acquire({ units: 2, timeoutMs: 50 }), { name: 'TimeoutError', message: /pool 'gpu'/ });
    const { unitsInUse, grants } = await pool.status();
    assert.deepEqual([unitsInUse, lease.units, grants[0].id], [2, 2, lease.grantId]);
  });

  it('never runs more functions than its capacity', async (t) => {
    const { rs, run } = await startRun(t);
    await rs.pools.ensure('gpu', { capacity: 3 });
    let [running, most] = [0, 0];
    const work = async () => {
      most = Math.max(most, ++running);
      await eventually(() => most >= 3);
      await run.status();
      running--;
    };
    await Promise.all(range(20).map(() => run.pool('gpu').run(work)));
    assert.deepEqual([most, (await run.pool('gpu').status()).unitsInUse], [3, 0]);
  });
});

const RESOURCES = {
  claim: { path: '/claims', of: (run) => run.claim('a') },
  pool: { path: '/acquire', of: (run) => run.pool('gpu') },
};

for (const [kind, { path, of }] of Object.entries(RESOURCES)) {
  async function start(t, options) {
    const setup = await startRun(t, options);
    await setup.rs.pools.ensure('gpu', { capacity: 1 });
    const usage = async () => {
      if (kind === 'pool') return setup.rival.pool('gpu').status();
      const { state, waiting } = (await setup.row('a')) ?? {};
      return { unitsInUse: state === 'HELD' ? 1 : 0, waiting };
    };
    const reaches = (units, waiters) =>
      eventually(
        () => usage().then(({ unitsInUse, waiting }) => unitsInUse === units && waiting === waiters),
        BEFORE_EXPIRY_MS,
      );
    return { ...setup, reaches, controller: new AbortController() };
  }

  // The leases last ten minutes, so only a release frees the resource in time.
  describe(`an abandoned request for a ${kind}`, { concurrency: true }, () => {
    for (const [name, wait] of [
      ['without a wait', { wait: false }],
      ['with a short wait', { wait: true, timeoutMs: 25_000 }],
      ['with a long wait', { wait: true, timeoutMs: 600_000 }],
    ]) {
      const options = { ...wait, leaseSeconds: 600 };

      it(`${name} releases a grant whose response was in flight`, async (t) => {
        const { server, proxy, run, reaches, controller } = await start(t);
        proxy.fault = nextRequest(path, 'hold-response');
        const acquiring = of(run).acquire({ ...options, signal: controller.signal });
        await reaches(1, 0);
        controller.abort('enough');
        await assert.rejects(acquiring, (reason) => reason === 'enough');
        await reaches(0, 0);
        assert.deepEqual(server.warnings, []);
      });

      it(`${name} releases a grant whose response was lost`, async (t) => {
        const { proxy, run, reaches } = await start(t, { retries: 0 });
        proxy.fault = nextRequest(path, 'lose-response');
        await assert.rejects(of(run).acquire(options), { outcomeUnknown: true });
        await reaches(0, 0);
      });

      if (!wait.wait) continue;

      for (const granted of [false, true]) {
        it(`${name} ${granted ? 'releases a grant that follows the abort' : 'leaves the wait queue'}`, async (t) => {
          const { run, rival, reaches, controller } = await start(t);
          const held = await of(rival).acquire();
          const acquiring = of(run).acquire({ ...options, signal: controller.signal });
          await reaches(1, 1);
          controller.abort();
          await assert.rejects(acquiring, { name: 'AbortError' });
          if (granted) await held.release();
          await reaches(granted ? 0 : 1, 0);
        });
      }
    }

    it('releases a grant if the abort comes during its first renewal', async (t) => {
      const clock = useWallClock();
      const { proxy, run, reaches, controller } = await start(t);
      proxy.fault = (request) => {
        if (request.path.endsWith(path)) clock.aheadMs = 300_000; // the client renews so old a grant before it uses it
        if (request.path.endsWith('/renew')) controller.abort();
      };
      const acquiring = of(run).acquire({ wait: false, leaseSeconds: 600, signal: controller.signal });
      await assert.rejects(acquiring, { name: 'AbortError' });
      await eventually(() => proxy.requests.some((request) => request.path.endsWith('/release')));
      await reaches(0, 0);
    });
  });
}
