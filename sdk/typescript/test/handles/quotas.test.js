import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { StoppedError } from 'runstate-cluster-sdk';
import { startClient } from '../support/verbs.js';

const settings = { unitsPerWindow: 5, windowSeconds: 60, mode: 'SLIDING' };

async function startQuota(t) {
  const started = await startClient(t);
  const { id } = await started.rs.quotas.ensure('search', settings);
  return { ...started, id, quota: started.run.quota('search') };
}

describe('quota handles', { concurrency: true }, () => {
  it('take units by name or ID until the quota is exhausted', async (t) => {
    const { quota, run, id, held } = await startQuota(t);
    const { units, remaining } = await quota.take({ units: 4 });
    assert.deepEqual([units, remaining], [4, 1]);
    assert.equal((await run.quotaById(id).tryTake()).consumption.remaining, 0);
    assert.deepEqual(await quota.tryTake(), { kind: 'exhausted' });
    for (const options of [{ wait: false }, { timeoutMs: 50 }]) {
      await assert.rejects(quota.take(options), { name: 'TimeoutError', message: /quota 'search'/ });
    }
    assert.equal((await held()).waiters, 0);
  });

  it('grant units to a waiter before a later tryTake', async (t) => {
    const { quota, server, holds } = await startQuota(t);
    await quota.take({ units: 3 });
    const waiting = quota.take({ units: 4, timeoutMs: 600_000 });
    await holds({ waiters: 1 });
    assert.deepEqual(await quota.tryTake(), { kind: 'exhausted' });
    await server.advance(61);
    const { units, remaining, consumptionId } = await waiting;
    assert.deepEqual([units, remaining, typeof consumptionId], [4, 1, 'string']);
  });

  it('grant nothing during a cooldown', async (t) => {
    const { quota, server } = await startQuota(t);
    const { cooldownUntil } = await quota.cooldown(599.5, 'the provider returned 429');
    assert.equal((await quota.status()).cooldownUntil, cooldownUntil);
    assert.equal((await quota.tryTake()).kind, 'exhausted');
    await server.advance(601);
    assert.equal((await quota.tryTake()).kind, 'consumed');
  });

  it('end a wait when the signal aborts or the run ends', async (t) => {
    const { quota, run, holds } = await startQuota(t);
    await quota.take({ units: 5 });
    const controller = new AbortController();
    const aborted = assert.rejects(quota.take({ signal: controller.signal }), { name: 'AbortError' });
    const stopped = assert.rejects(quota.take(), StoppedError);
    await holds({ waiters: 2 });
    controller.abort();
    await aborted;
    await holds({ waiters: 1 });
    await Promise.all([run.cancel(), stopped]);
  });

  it('reject invalid arguments, other settings and a missing quota', async (t) => {
    const { quota, rs, run } = await startQuota(t);
    for (const [call, message] of [
      [() => quota.take(2), /expected an object/],
      [() => quota.take({ units: 0.5 }), /units/],
      [() => quota.take({ timeoutMs: '30s' }), /timeoutMs/],
      [() => quota.cooldown('30'), /seconds/],
      [() => rs.quotas.ensure('search', { unitsPerWindow: 5 }), /windowSeconds/],
    ]) {
      await assert.rejects(call, { name: 'ConfigError', message });
    }
    await assert.rejects(rs.quotas.ensure('search', { ...settings, mode: 'FIXED' }), { name: 'ConflictError' });
    await assert.rejects(run.quota('embed').take(), { name: 'NotFoundError' });
    assert.equal((await quota.status()).consumed, 0);
  });
});
