// A replay gets the same from a handle with `within` as the first run did.

import assert from 'node:assert/strict';
import { NotFoundError, receive, use } from 'runstate-cluster-sdk';
import { test } from '../scene.js';

/** Runs a job of the customer acme, and returns a function that reads its result as any customer. */
async function finishedJob({ rs, serve }) {
  const queue = rs.queue('notes', (text) => text.toUpperCase());
  const worker = serve();
  const job = await use(rs.child('customer', { key: 'acme' }), () => queue.send('notes'));
  await job.result();
  await worker.stop();
  return (key) => queue.job(job.id, { within: rs.child('customer', { key }) }).result();
}

test('a recorded result answers no handle of another run', async (scene) => {
  const read = await finishedJob(scene);
  const unlessMissing = (error) => (error instanceof NotFoundError ? 'not found' : Promise.reject(error));
  await scene.start(async () => {
    const seen = [];
    for (const customer of ['globex', 'acme', 'globex']) seen.push(await read(customer).catch(unlessMissing));
    await scene.act(seen);
    await receive('ok');
    return seen;
  });
  await scene.pause();
  await scene.job.send('ok', true);
  const expected = ['not found', 'NOTES', 'not found'];
  assert.deepEqual([await scene.finish(), scene.effects], [expected, [expected]]);
});

test('a recorded result outlives its job and its run', async (scene) => {
  const read = await finishedJob(scene);
  await scene.start(async () => {
    const notes = await read('acme');
    await scene.act(notes);
    await receive('ok');
    return notes;
  });
  await scene.pause();
  const acme = scene.rs.child('customer', { key: 'acme' });
  await acme.finish();
  await acme.purge();
  await scene.job.send('ok', true);
  assert.deepEqual([await scene.finish(), scene.effects], ['NOTES', ['NOTES']]);
});
