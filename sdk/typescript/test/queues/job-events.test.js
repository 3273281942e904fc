// `job.events`: its requests, and what it yields after a retry, and what it does when the space has dropped events.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { json, operations } from '../support/proxy.js';
import { eventually } from '../support/server.js';
import { start } from './helpers.js';

/** Starts a job, on which `worker` works over HTTP, so that the proxy sees only the reader's requests. */
async function startJob(t) {
  const { server, proxied } = await start(t);
  const { proxy, client } = await proxied();
  const queue = client.queue('research');
  const job = await queue.send('report');
  const { scopeId, mailboxId } = await server.http('GET', `/tasks/${job.id}`);
  let [messageId, token] = [];
  const worker = {
    async start() {
      const body = { scopeId, mailboxId, holder: 'worker-1', holderSession: '1' };
      ({ messageId, token } = await server.http('POST', '/tasks/admit', body));
    },
    async emit(...steps) {
      for (const step of steps) {
        await server.http('POST', '/events', { scopeId, messageId, token, type: 'progress', payload: { step } });
      }
    },
    end: (action = 'complete', fields = {}) =>
      server.http('POST', `/messages/${messageId}/${action}`, { token, ...fields }),
    async waitUntilEventsAreDropped() {
      await worker.end('postpone', { delayMs: 0 });
      await server.advance(8 * 86_400);
      await worker.start();
    },
  };
  await worker.start();
  proxy.requests.length = 0;
  return { client, proxy, queue, job, worker, warnings: server.warnings };
}

const next = async (events) => (await events.next()).value;
const count = (proxy, route) => operations(proxy).filter((each) => each === route).length;

async function steps(events) {
  const found = [];
  for await (const { data } of events) found.push(data.step);
  return found;
}

/** Returns a stream that has yielded step 1. */
async function following({ job, worker }) {
  await worker.emit(1);
  const events = job.events();
  await next(events);
  return events;
}

describe('job.events', { concurrency: true }, () => {
  it('reads its job only at the start and the end', async (t) => {
    const { proxy, queue, job, worker } = await startJob(t);
    const events = queue.job(job.id).events();
    for (let step = 0; step < 5; step++) {
      await worker.emit(step);
      assert.deepEqual((await next(events)).data, { step });
    }
    await worker.end();
    assert.deepEqual(await steps(events), []);
    const counts = ['GET /tasks/*', 'GET /events', 'GET /watch'].map((route) => count(proxy, route));
    assert.deepEqual(counts, [2, 1, 5]);
  });

  it('gives a slow reader every event of the next generation', async (t) => {
    const { job, worker } = await startJob(t);
    const events = await following({ job, worker });
    await worker.end('nack', { retry: false, error: 'the provider is down' });
    await job.retry();
    await worker.start();
    await worker.emit(2, 3);
    await worker.end();
    assert.deepEqual(await steps(events), [2, 3]);
  });

  it('follows a cancelled job through its retry', async (t) => {
    const { job, worker } = await startJob(t);
    const events = await following({ job, worker });
    await job.cancel();
    await job.retry();
    await worker.start();
    await worker.emit(2, 3);
    await worker.end();
    assert.deepEqual(await steps(events), [2, 3]);
  });

  it('fails when its job is purged', async (t) => {
    const { client, job, worker } = await startJob(t);
    const events = await following({ job, worker });
    await worker.end();
    await client.finish();
    await client.purge();
    await assert.rejects(next(events), { name: 'NotFoundError' });
  });

  it('reads its job again after several empty long polls', async (t) => {
    const { proxy, job, worker } = await startJob(t);
    let polls = 0;
    proxy.fault = async ({ path }) => {
      if (!path.includes('/watch')) return undefined;
      if (polls++ === 0) await worker.end();
      return json(200, { events: [], nextCursor: /evt_\w+/.exec(path)[0] });
    };
    assert.deepEqual([await steps(job.events()), count(proxy, 'GET /tasks/*'), polls], [[], 2, 10]);
  });

  it('starts with the latest dropped event', async (t) => {
    const { job, worker } = await startJob(t);
    await worker.emit(1, 2);
    await worker.waitUntilEventsAreDropped();
    const events = job.events();
    assert.deepEqual((await next(events)).data, { step: 2 });
    await worker.emit(3);
    await worker.end();
    assert.deepEqual(await steps(events), [3]);
  });

  it('yields the latest dropped event of an ended job once', async (t) => {
    const { job, worker } = await startJob(t);
    await worker.emit(1, 2);
    const first = await next(job.events());
    await worker.waitUntilEventsAreDropped();
    await worker.end();
    assert.deepEqual(await steps(job.events()), [2]);
    assert.deepEqual(await steps(job.events({ after: (await job.status()).event.cursor })), []);
    await assert.rejects(next(job.events({ after: first.cursor })), { name: 'CursorExpiredError' });
  });

  for (const [dropped, retained, expected] of [
    [[], [], []],
    [[2, 3], [], [3]],
    [[2], [3, 4], [3, 4]],
  ]) {
    it(`continues after its cursor has expired, with steps [${dropped}] dropped and [${retained}] retained`, async (t) => {
      const { job, worker, warnings } = await startJob(t);
      const events = await following({ job, worker });
      await worker.emit(...dropped);
      await worker.waitUntilEventsAreDropped();
      await worker.emit(...retained);
      await worker.end();
      assert.deepEqual(await steps(events), expected);
      assert.equal(warnings.length, dropped.length > 0 ? 1 : 0);
    });
  }

  it('warns of dropped events once for each stream', async (t) => {
    const { job, worker, warnings } = await startJob(t);
    await worker.emit(1, 2);
    await worker.waitUntilEventsAreDropped();
    const events = job.events();
    await next(events);
    assert.match(warnings[0], new RegExp(`may have missed events of job ${job.id}.*job.stream.*eventCount`));
    await worker.emit(3, 4);
    await worker.waitUntilEventsAreDropped();
    await worker.end();
    assert.deepEqual([await steps(events), warnings.length], [[4], 1]);
    assert.deepEqual([await steps(job.events()), warnings.length], [[4], 2]);
  });

  it('does not warn for a job that is newer than the dropped events', async (t) => {
    const { queue, worker, warnings } = await startJob(t);
    await worker.waitUntilEventsAreDropped();
    await worker.end();
    const job = await queue.send('summary');
    await worker.start();
    await worker.emit(1, 2);
    await worker.end();
    assert.deepEqual([await steps(job.events()), warnings], [[1, 2], []]);
  });

  it('does not warn for a job that had emitted nothing', async (t) => {
    const { proxy, job, worker, warnings } = await startJob(t);
    await worker.waitUntilEventsAreDropped();
    const reading = steps(job.events());
    await eventually(() => count(proxy, 'GET /events'));
    await worker.emit(1, 2);
    await worker.end();
    assert.deepEqual([await reading, warnings], [[1, 2], []]);
  });

  it('does not warn when it resumes after the latest dropped event', async (t) => {
    const { job, worker, warnings } = await startJob(t);
    await worker.emit(1);
    const { cursor } = await next(job.events());
    await worker.waitUntilEventsAreDropped();
    await worker.end();
    assert.deepEqual([await steps(job.events({ after: cursor })), warnings], [[], []]);
  });
});
