// A job that a new build cannot replay waits for the build that began it.

import assert from 'node:assert/strict';
import { ask, NonRetryableError, step } from 'runstate-cluster-sdk';
import { eventually } from '../support/server.js';
import { test } from './scene.js';

/** Deploys a build of a refund, with a client of its own. */
function deploy(scene, build, edit, options) {
  const approve = async (order) => {
    if (edit?.startsWith('error')) throw new RangeError('no such tool');
    if (edit === 'decision') throw new NonRetryableError('orders are closed');
    return ask(edit === 'wording' ? `May I refund ${order}?` : `Refund ${order}?`);
  };
  const refund = async (order) => {
    await scene.act(`look up ${order}`);
    if (edit === 'new step') await scene.act(`screen ${order}`);
    const approved = await (order === 'in a step' ? step(approve, { name: 'approve' }) : approve)(order);
    await scene.act(`pay ${order}`);
    return [build, approved];
  };
  scene.rs = scene.server.client({ build, ...options });
  return scene.rs.agent('refunds', refund, { attempts: 2, backoff: 0, replayTimeout: 0.2 });
}

async function approved(scene, queue, order = 'A-1') {
  scene.job = await queue.send(order);
  await scene.pause();
  await (await scene.job.questions())[0].answer(true);
}

for (const edit of ['wording', 'new step', 'error', 'error in a step']) {
  test(`lets the old build finish a job that a new one declines: ${edit}`, async (scene) => {
    const order = edit === 'error in a step' ? 'in a step' : 'A-1';
    await approved(scene, deploy(scene, 'old'), order);
    deploy(scene, 'new', edit);
    const worker = scene.serve({}, scene.rs);
    await eventually(() => scene.server.warnings.some((text) => text.includes('waits for another build')));
    await worker.stop();
    const fresh = await deploy(scene, 'old', undefined, { leftovers: true }).send('A-2', { priority: 1 });
    assert.deepEqual(await scene.finish(), ['old', true]);
    assert.deepEqual([scene.effects, (await fresh.status()).state], [[`look up ${order}`, `pay ${order}`], 'waiting']);
  });
}

for (const [build, edit, error] of [
  ['old', 'wording', /DivergedError.*a RUNSTATE_BUILD of its own/],
  [undefined, 'wording', /DivergedError.*restore it and retry/],
  ['new', 'decision', /orders are closed/],
]) {
  test(`fails a job if no other build can help: ${build}, ${edit}`, async (scene) => {
    await approved(scene, deploy(scene, 'old'));
    deploy(scene, build, edit);
    assert.match(await scene.finish(), error);
  });
}

test('counts the diverging jobs by build', async (scene) => {
  for (const [at, build] of ['a', 'b', 'b'].entries()) {
    scene.job = await deploy(scene, build).send(`A-${at}`);
    await scene.pause();
  }
  deploy(scene, 'c', 'wording');
  assert.deepEqual((await scene.rs.checkReplay({ progress: false })).builds, { a: 1, b: 2 });
});
