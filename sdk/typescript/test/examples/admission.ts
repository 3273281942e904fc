// A producer and a worker with tasks that require several resources, as an application calls them.

import assert from 'node:assert/strict';
import { Runstate, type TaskTicket } from 'runstate-cluster-sdk';

const producer = new Runstate();
await producer.mailboxes.ensure('scans', { mode: 'WORK' });
await producer.pools.ensure('scanners', { capacity: 4 });
await producer.quotas.ensure('ocr', { unitsPerWindow: 50, windowSeconds: 5 });
const batch = await producer.scopes.create();
await producer.workLimits.ensure('intake', { scopeId: batch.id, maxOutstanding: 1 });

const tickets: TaskTicket[] = [];
for (const file of ['invoice.tiff', 'memo.tiff']) {
  const requirements = { pools: [{ name: 'scanners', units: 1 }], quotas: [{ name: 'ocr', units: 1 }] };
  tickets.push(
    await batch.mailbox('scans').submit({ file }, { key: `scan:${file}`, requirements, workLimit: 'intake' }),
  );
}

const scans = new Runstate({ holder: 'scan-station-4' }).scope(batch.id).mailbox('scans');
const admit = () => scans.admit<{ file: string }>({ leaseSeconds: 45 });

const jammed = await admit();
assert.ok(jammed !== null);
assert.equal((await tickets[0].awaitAdmission()).state, 'RUNNING');
assert.equal(await admit(), null, 'the work limit holds back the second task');
await jammed.delivery.retry();

const attempts: number[] = [];
for (let admitted; (admitted = await admit()) !== null;) {
  attempts.push(admitted.attempt);
  await admitted.delivery.renew();
  await admitted.delivery.complete({ payload: { characters: admitted.delivery.data.file.length } });
}
assert.deepEqual(attempts, [2, 1]);
assert.deepEqual(await Promise.all(tickets.map(async (ticket) => (await ticket.result()).outcome)), [
  { characters: 12 },
  { characters: 9 },
]);
