// Claims, quotas and pools, as an application calls them.

import assert from 'node:assert/strict';
import { ConflictError, Runstate, WaitTimeoutError } from 'runstate-cluster-sdk';

const client = new Runstate();
const audit = await client.scopes.create();

let audited = false;
await audit.claim('ledger:2031').run(async () => {
  await assert.rejects(audit.claim('ledger:2031').acquire(), { code: 'CLAIM_HELD' });
  audited = true;
});
assert.ok(audited);
await (await audit.claim('ledger:2031').acquire({ wait: true })).release();

// The window is sliding, so that no boundary can pass during the test.
await client.quotas.ensure('geocoder', { unitsPerWindow: 10, windowSeconds: 3600, mode: 'SLIDING' });
await client.quotas.ensure('geocoder', { unitsPerWindow: 10, windowSeconds: 3600 });
await assert.rejects(client.quotas.ensure('geocoder', { unitsPerWindow: 11, windowSeconds: 3600 }), ConflictError);

const geocoder = audit.quota('geocoder');
assert.equal((await geocoder.take()).remaining, 9);
assert.equal((await geocoder.take({ units: 3, wait: true, timeoutMs: 30_000 })).remaining, 6);
const tried = await geocoder.tryTake({ units: 4 });
assert.equal(tried.kind === 'exhausted' ? null : tried.consumption.remaining, 2);
await assert.rejects(geocoder.take({ units: 3, wait: false }), WaitTimeoutError);
await assert.rejects(geocoder.take({ units: 3, timeoutMs: 50 }), WaitTimeoutError);

await geocoder.cooldown(45, 'the geocoder is throttling us');
assert.deepEqual(await geocoder.tryTake(), { kind: 'exhausted' });
const { unitsLimit, windowStart, consumed, cooldownUntil } = await geocoder.status();
assert.deepEqual([unitsLimit, consumed], [10, 8]);
assert.ok(cooldownUntil && windowStart < cooldownUntil);

await client.pools.ensure('printers', { capacity: 2 });
const printers = audit.pool('printers');

async function print(file: string, { signal }: { signal: AbortSignal }): Promise<string> {
  signal.throwIfAborted();
  return `printed ${file}`;
}
const receipt: string = await printers.run(async (lease) => print('ledger.pdf', { signal: lease.signal }), {
  timeoutMs: 90_000,
});
assert.equal(receipt, 'printed ledger.pdf');

const both = await printers.acquire({ units: 2, leaseSeconds: 20 });
assert.deepEqual(await printers.tryAcquire(), { kind: 'capacity-unavailable' });
await assert.rejects(printers.acquire({ wait: false }), { name: 'ConflictError', code: 'CAPACITY_UNAVAILABLE' });
await both.release();
