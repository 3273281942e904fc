import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { startRun } from '../support/claims.js';
import { BEFORE_EXPIRY_MS, eventually } from '../support/server.js';

describe('many concurrent calls', () => {
  it('acquire and release 2,000 claims in few requests, with one signal', async (t) => {
    const { server, proxy, run } = await startRun(t);
    const warning = t.mock.fn();
    process.on('warning', warning);
    const { signal } = new AbortController();
    const keys = Array.from({ length: 2000 }, (_, index) => `file:${index}`);
    const options = { signal, leaseSeconds: 600 }; // or else a slow machine adds renewals to the count
    const done = await Promise.all(keys.map((key) => run.claim(key).run((lease) => lease.key, options)));
    assert.deepEqual([done, server.warnings, warning.mock.callCount()], [keys, [], 0]);
    assert.ok(proxy.requests.length < 2000, `${proxy.requests.length} requests`);
  });

  for (const timeoutMs of [25_000, 600_000]) {
    it(`leave no slot or waiter when they abort a wait of ${timeoutMs} ms`, async (t) => {
      const { rs, run, rival } = await startRun(t);
      await rs.pools.ensure('gpu', { capacity: 3 });
      const [pool, controller] = [rival.pool('gpu'), new AbortController()];
      const held = await pool.acquire({ units: 3 });
      const options = { timeoutMs, leaseSeconds: 600, signal: controller.signal };
      const calls = Array.from({ length: 60 }, () => run.pool('gpu').run(assert.fail, options));
      await eventually(async () => (await pool.status()).waiting === 60);
      controller.abort();
      await Promise.all([held.release(), ...calls.map((call) => assert.rejects(call, { name: 'AbortError' }))]);
      await pool.run(() => {}, { units: 3, timeoutMs: BEFORE_EXPIRY_MS });
      await eventually(
        () => pool.status().then(({ waiting, unitsInUse }) => waiting + unitsInUse === 0),
        BEFORE_EXPIRY_MS,
      );
    });
  }
});
