import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { gated, startClient } from '../support/verbs.js';

const daily = { max: 2, per: 'day', mode: 'SLIDING' };

describe('keys of limits and pools', { concurrency: true }, () => {
  it('gives each key its own units, through limit, take and the handle', async (t) => {
    const { rs, run } = await startClient(t);
    const search = rs.limit('search', () => 'found', { ...daily, key: (tenant) => tenant, timeout: 0 });
    await search(7);
    await rs.take('search', { key: '7' });
    await assert.rejects(search(7n), /TimeoutError: limit 'search' \(key '7'\)/);
    await rs.limit('search', () => 2, { key: 'a/b c', cost: Number })();

    const quota = run.quota('search');
    assert.equal((await quota.take({ key: 'acme' })).remaining, 1);
    await quota.cooldown(60, undefined, { key: 'acme' });
    assert.equal((await quota.tryTake({ key: 'acme' })).kind, 'exhausted');
    await assert.rejects(quota.take({ key: 'acme', timeoutMs: 50 }), { name: 'TimeoutError' });
    assert.equal((await quota.status({ key: 'a/b c' })).consumed, 2);
    assert.equal((await quota.status()).consumed, 0);
  });

  it('gives each key its own slots, through slots and the handle', async (t) => {
    const { rs, run } = await startClient(t);
    const work = gated();
    const options = { max: 1, key: (host) => host, timeout: '50ms' };
    const running = rs.slots('hosts', work, options)('a.example');
    await work.started;
    const visit = rs.slots('hosts', (host) => host, options);
    assert.equal(await visit('b.example'), 'b.example');
    await assert.rejects(visit('a.example'), /TimeoutError: .*pool 'hosts' \(key 'a.example'\)/);

    const pool = run.pool('hosts');
    assert.equal((await pool.tryAcquire({ key: 'a.example' })).kind, 'capacity-unavailable');
    assert.equal((await pool.status({ key: 'a.example' })).unitsInUse, 1);
    assert.equal((await pool.status()).unitsInUse, 0);
    work.resolve();
    await running;
    await pool.run(() => {}, { key: 'a.example', wait: false });
  });

  it('rejects a missing or invalid key instead of using the shared limit', async (t) => {
    const { rs } = await startClient(t);
    for (const key of [undefined, null, '', 1.5, true, {}, 'x'.repeat(513)]) {
      assert.throws(() => rs.slots('hosts', Number, { key }), /ConfigError: key: must be/);
      await assert.rejects(rs.take('search', { key }), /ConfigError: key: must be/);
      await assert.rejects(rs.limit('search', assert.fail, { key: () => key })(), /ConfigError: key: must be/);
    }
  });
});
