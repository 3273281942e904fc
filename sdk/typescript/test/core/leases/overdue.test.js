// A wait without a timeout outlasts the stretched lease of a dead holder, and no other lease.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { startRun } from '../../support/claims.js';
import { useWallClock } from '../../support/clocks.js';

const origin = process.hrtime.bigint() - BigInt(Math.round(performance.now() * 1e6));

/**
 * Lets a holder that has died 15 seconds ago block a waiter, and returns the waiter's outcome with the seconds that it took.
 *
 * Each long poll takes no real time: the clocks move, and the request then does not wait.
 */
async function outcomeOf(t, kind, { timeout, leaseSeconds = 120, renewsFrom = Infinity, slots = 1 } = {}) {
  let seconds = 0;
  let skippedMs = 0;
  Object.defineProperty(useWallClock(), 'monotonicNs', {
    get: () => BigInt(Math.round((performance.now() + skippedMs) * 1e6)) + origin,
  });
  const { server, proxy, rs, run } = await startRun(t);
  const { id: permitId } = await server.http('PUT', '/permits/by-name/gpu', { units: slots });
  const acquire = (leaseSeconds) =>
    server.http('POST', kind === 'claim' ? '/claims' : `/permits/${permitId}/acquire`, {
      ...(kind === 'claim' ? { key: 'gpu' } : { units: 1 }),
      scopeId: run.id,
      holder: 'holder',
      holderSession: '1',
      leaseSeconds,
    });
  const { grantId, token } = await acquire(leaseSeconds);
  if (slots > 1) await acquire(3600);
  await server.advance(15);
  proxy.fault = async (request) => {
    const { waitMs, ttlSeconds = waitMs / 1000, ...body } = JSON.parse(request.body || '{}');
    if (!waitMs) return;
    for (let step = 0; step < Math.round(ttlSeconds / 10); step++) {
      await server.advance(10);
      seconds += 10;
      skippedMs += 10_000;
      const isDue = seconds >= renewsFrom && (seconds - renewsFrom) % 40 === 0;
      if (isDue) await server.http('POST', `/grants/${grantId}/renew`, { token });
    }
    request.body = JSON.stringify(body);
    request.headers['content-length'] = Buffer.byteLength(request.body);
  };
  const work = () => 'acquired';
  const timeoutMs = timeout && 1000 * timeout;
  const waits = {
    slots: () => rs.slots('gpu', work, { timeout, units: slots })(),
    pool: () => run.pool('gpu').run(work, { timeoutMs }),
    claim: () => run.claim('gpu').run(work, { wait: true, timeoutMs }),
  };
  return [await waits[kind]().catch((error) => error.name), seconds];
}

describe('a wait behind a stretched lease', { concurrency: true }, () => {
  for (const [kind, timeout] of Object.entries({ slots: 60, pool: 60, claim: 30 })) {
    it(`of ${kind} lasts until the lease of a dead holder expires`, async (t) => {
      const [outcome, seconds] = await outcomeOf(t, kind);
      assert.deepEqual([outcome, seconds >= 100 && seconds <= 110], ['acquired', true]);
    });

    it(`of ${kind} keeps the program's timeout, even if it equals the default`, async (t) => {
      assert.deepEqual(await outcomeOf(t, kind, { timeout }), ['TimeoutError', timeout]);
    });
  }

  for (const [name, options, seconds] of [
    ['its holder is alive', { renewsFrom: 30 }, 60],
    ['its holder renews it late', { renewsFrom: 80 }, 80],
    ['it has another duration', { leaseSeconds: 100 }, 60],
    ['it would free too few slots', { slots: 2 }, 60],
  ]) {
    it(`times out if ${name}`, async (t) => {
      assert.deepEqual(await outcomeOf(t, 'slots', options), ['TimeoutError', seconds]);
    });
  }
});
