// `job.offer` sends a message only to a job that can still read it.

import assert from 'node:assert/strict';
import { receive, testing, use } from 'runstate-cluster-sdk';
import { forever } from '../../queues/helpers.js';
import { eventually } from '../../support/server.js';
import { test } from '../scene.js';

/** Offers a message for each key, whose text is that key. */
async function offer(job, ...keys) {
  const answers = [];
  for (const key of keys) answers.push(await job.offer('more', key ?? 'text', { key }));
  return answers;
}

test('an offer is taken until the topic closes, and a repeated one also afterwards', async (scene) => {
  const poll = () => receive('more', { timeout: 0, close: true });
  await scene.start(async () => [await poll(), await poll(), await receive('ok')]);
  assert.deepEqual(await offer(scene.job, '1', '1'), [true, true]);
  await scene.pause();
  assert.deepEqual(await offer(scene.job, '1', '2'), [true, false]);
  await scene.job.send('ok', true);
  assert.deepEqual(await scene.finish(), ['1', null, true]);
  assert.deepEqual(await offer(scene.job, '1', '2', undefined), [true, false, false]);
});

test('a cancelled job has taken only what it has read, and keeps no offer for its retry', async (scene) => {
  const poll = () => receive('more', { timeout: 0 });
  await scene.start(async () => [await poll(), await receive('ok'), await poll(), await poll()]);
  await offer(scene.job, 'read', 'unread');
  await scene.pause();
  await scene.job.cancel();
  assert.deepEqual(await offer(scene.job, 'read', 'unread', 'new', undefined), [true, false, false, false]);
  await scene.job.retry();
  await scene.job.send('ok', true);
  assert.deepEqual(await scene.finish(), ['read', true, 'unread', null]);
});

test('a running job of an ended run takes no offer, nor does a missing job, but mistakes throw', async (scene) => {
  const queue = scene.rs.queue('turns', forever, { lease: '10m' });
  const run = scene.rs.child('chat');
  const job = await use(run, () => queue.send('ticket'));
  scene.serve();
  await eventually(async () => (await job.status()).state === 'running');
  await run.stop();
  assert.deepEqual(await offer(job, '1'), [false]);
  assert.deepEqual(await offer(queue.job('tsk_00000000000000000000'), '1'), [false]);
  await assert.rejects(job.offer('more', null), { name: 'ConfigError' });
  await assert.rejects(job.offer('more', 'x'.repeat(70_000)), { name: 'ResultTooLargeError' });
  await assert.rejects(offer(scene.rs.queue('other', String).job(job.id), '1'), /belongs to queue/);
});

test('a replay gets the first answer to an offer, but a fake job asks the cluster', async (scene) => {
  const other = await scene.rs.queue('other', () => receive('ok'), { durable: true }).send('ticket');
  await scene.start(async () => [await other.offer('more', 1), await receive('ok'), await other.offer('more', 1)]);
  await scene.pause();
  await testing.job({}, async () => assert.equal(await other.offer('more', 1), true));
  await other.cancel();
  await scene.job.send('ok', 'go');
  assert.deepEqual(await scene.finish(), [true, 'go', false]);
});
