// Purging runs, and what the other clients of a purged run see.

import assert from 'node:assert/strict';
import { describe, test } from 'node:test';
import { NonRetryableError, use } from 'runstate-cluster-sdk';
import { eventually, startServer } from '../support/server.js';

describe('purging', { concurrency: true }, () => {
  test('a run is purged only after it has ended and its leases are gone', async (t) => {
    const rs = (await startServer(t)).client({ run: 'nightly' });
    await assert.rejects(rs.purge(), { name: 'ConflictError', message: /has not used it/ });
    const run = rs.scope(await rs.runId());
    await assert.rejects(run.purge(), { name: 'ConflictError', message: /it is active/ });
    const lease = await run.claim('key').acquire();
    await rs.finish();
    await assert.rejects(rs.purge(), { name: 'ConflictError', message: /still holds a lease/ });
    await lease.release();
    await rs.purge();
    await rs.purge(); // a repeat does nothing
    await assert.rejects(run.status(), { name: 'NotFoundError' });
  });

  test('a failed undo refuses a purge, but not an erasure', async (t) => {
    const rs = (await startServer(t)).client({ run: 'shop' });
    const book = rs.agent('book', () => {});
    book.onFailure(() => Promise.reject(new NonRetryableError('the airline is down')), { undo: true });
    const request = rs.child('request', { key: 'trip' });
    await use(request, () => book.send('acme'));
    await request.stop();
    const serving = rs.serve({ queues: [book.hook], handleSignals: false });
    await eventually(async () => (await book.hook.failed()).length > 0);
    await assert.rejects(request.purge(), { name: 'ConflictError', message: /has failed to undo/ });
    await request.purge({ erase: true });
    await rs.stop();
    await serving;
  });

  test('an erasure removes the text or says that it cannot', async (t) => {
    const server = await startServer(t);
    const rs = server.client({ run: 'service' });
    const customer = rs.child('customer', { key: 'acme' });
    await customer.emit('text', { text: 'secret' });
    await customer.stop();
    await customer.purge({ erase: true });
    assert.doesNotMatch(JSON.stringify(await server.http('GET', '/events')), /secret|acme/);
    await rs.stop();
    await rs.purge();
    await assert.rejects(rs.purge({ erase: true }), { name: 'NotFoundError' });
  });

  test('ended runs are purged by age', async (t) => {
    const rs = (await startServer(t)).client();
    await rs.run('young').stop();
    assert.equal((await rs.scopes.purge({ olderThan: '1h' })).purged, 0);
    assert.equal((await rs.scopes.purge()).purged, 1);
  });

  test('clients that missed the end of a purged run stop and rerun no work', async (t) => {
    const server = await startServer(t);
    const clients = Array.from({ length: 4 }, () => server.client({ run: 'nightly' }));
    const [owner, caller, worker, finisher] = clients;
    let calls = 0;
    const fetchPage = caller.once(() => ++calls, { name: 'fetch' });
    await fetchPage();
    worker.queue('jobs', () => ++calls);
    await Promise.all(clients.map((client) => client.runId()));
    await owner.finish();
    await owner.purge();
    await assert.rejects(fetchPage(), { name: 'StoppedError', message: /purged/ });
    await worker.serve();
    await finisher.finish();
    assert.equal(calls, 1);
  });
});
