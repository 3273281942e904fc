// An error keeps its meaning when it is wrapped, and the step that has thrown it is shown as failed.

import assert from 'node:assert/strict';
import { context, NonRetryableError, RetryLater, step, testing } from 'runstate-cluster-sdk';
import { eventually } from '../../support/server.js';
import { test } from '../scene.js';

class CardError extends Error {
  name = 'CardError';
}

const states = (steps) => steps.map(({ name, state, content }) => [name, state, content.error]);
const wrapped = (work) => () => work().catch((cause) => Promise.reject(new Error('the tool failed', { cause })));

for (const Kind of [NonRetryableError, CardError]) {
  for (const where of ['around', 'inside']) {
    test(`tries a ${Kind.name} once that is wrapped ${where} a step`, async (scene) => {
      const charge = async () => {
        scene.effects.push('charge');
        throw new Kind('the card was declined');
      };
      const options = { name: 'charge', attempts: 3, backoff: 0, errors: [CardError] };
      const pay = where === 'around' ? wrapped(step(charge, options)) : step(wrapped(charge), options);
      const book = scene.rs.agent('trips', () => Promise.any([pay()]), { backoff: 0, nonRetryable: [CardError] });
      scene.job = await book.send('Oslo');
      assert.match(await scene.finish(), /the card was declined/);
      assert.deepEqual(scene.effects, ['charge']);
    });
  }
}

for (const durable of [false, true]) {
  test(`uses no attempt for a wrapped RetryLater, durable ${durable}`, async (scene) => {
    const poll = async () => {
      if (scene.effects.push('poll') < 3) throw new RetryLater(0);
      return scene.effects.length;
    };
    const work = durable ? step(wrapped(poll), { name: 'poll' }) : wrapped(poll);
    scene.job = await scene.rs.queue('exports', () => work(), { durable, attempts: 1 }).send(1);
    assert.equal(await scene.finish(), 3);
  });
}

for (const undo of [true, false]) {
  test(`tells a hook which step has failed, undo ${undo}`, async (scene) => {
    const failures = [];
    const translate = step(() => Promise.reject(new NonRetryableError('unknown language')), { name: 'translate' });
    const publish = scene.rs.agent('pages', async (url) => translate(await scene.act(url)));
    publish.onFailure((failure) => void failures.push(failure), { undo });
    scene.serve({ queues: [publish] });
    await publish.send('page 1');
    await eventually(() => failures.length > 0);
    const expected = [
      ['translate', 'failed', 'NonRetryableError: unknown language'],
      ['act', 'succeeded', undefined],
    ];
    assert.deepEqual([failures[0].step, states(failures[0].steps)], ['translate', undo ? expected : []]);
  });
}

test('shows a step as failed until a retry runs it again with its key', async (scene) => {
  const charge = async () => {
    if (scene.effects.push(context().key) === 1) throw new RangeError('the bank is down');
    return (await scene.job.steps())[0].state;
  };
  scene.job = await scene.rs.agent('trips', () => step(charge, { name: 'charge' })(), { attempts: 1 }).send('Oslo');
  await scene.finish();
  const steps = await scene.job.steps({ content: true });
  assert.deepEqual(states(steps), [['charge', 'failed', 'RangeError: the bank is down']]);
  scene.job = await scene.job.retry();
  assert.deepEqual([await scene.finish(), scene.effects[1]], ['started', scene.effects[0]]);
});

test('makes up a failure with a failed step', () => {
  const failure = testing.failure('page 1', { steps: [['translate', new RangeError('xx')]] });
  assert.deepEqual([failure.step, states(failure.steps)], ['translate', [['translate', 'failed', 'RangeError: xx']]]);
});
