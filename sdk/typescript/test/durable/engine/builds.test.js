// A job that a new build cannot replay waits for the build that began it.

import assert from 'node:assert/strict';
import { ask, NonRetryableError, step } from 'runstate-cluster-sdk';
import { definedSteps } from '../../../dist/durable/state/builds.js';
import { eventually } from '../../support/server.js';
import { test } from '../scene.js';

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
    if (edit === 'after the replay') throw new TypeError('the old result has no amount');
    await scene.act(`pay ${order}`);
    if (edit === 'after its own step') throw new RangeError('the mail server is down');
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

for (const edit of ['wording', 'new step', 'error', 'error in a step', 'after the replay']) {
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
  ['new', 'after its own step', /the mail server is down/],
]) {
  test(`fails a job if no other build can help: ${build}, ${edit}`, async (scene) => {
    await approved(scene, deploy(scene, 'old'));
    deploy(scene, build, edit);
    assert.match(await scene.finish(), error);
  });
}

test('leaves a hook to the build that defines the steps of its job', async (scene) => {
  const released = [];
  const reserve = step(() => 'seat 7', { name: 'reserve in the old build' });
  const define = (build) => {
    scene.rs = scene.server.client({ build });
    const book = scene.rs.agent('flights', async () => (await reserve(), ask('Book it?')));
    book.onFailure(({ steps }) => void released.push([build, steps[0].content.result]), { undo: true });
    return book;
  };
  scene.job = await define('old').send('LH 400');
  await scene.pause();
  await scene.job.cancel();
  definedSteps.delete('reserve in the old build'); // as in the process of the new build
  define('new');
  const worker = scene.serve({}, scene.rs);
  await eventually(() => scene.server.warnings.some((text) => /another build.*must undo step 'reserve/.test(text)));
  await worker.stop();
  definedSteps.set('reserve in the old build', true);
  define('old');
  scene.serve({}, scene.rs);
  await eventually(() => released.length > 0);
  assert.deepEqual(released, [['old', 'seat 7']]);
});

test('counts the diverging jobs by build', async (scene) => {
  for (const [at, build] of ['a', 'b', 'b'].entries()) {
    scene.job = await deploy(scene, build).send(`A-${at}`);
    await scene.pause();
  }
  deploy(scene, 'c', 'wording');
  assert.deepEqual((await scene.rs.checkReplay({ progress: false })).builds, { a: 1, b: 2 });
});
