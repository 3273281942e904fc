// `ask` and its answers. slow/durable-questions.test.js has the failures, the deploys and the races.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { ask, receive, step } from 'runstate-cluster-sdk';
import { STUCK, test } from './scene.js';

const closed = (reason) => (error) => error.name === 'ConflictError' && error.details.reason === reason;
const dataOf = (questions) => questions.map(({ data }) => data);

describe('a question', () => {
  test('has its own content, notifies once and takes one answer', async (scene) => {
    const mails = [];
    const pay = async (amount) => {
      const approved = await ask({ text: `Pay ${amount}?` }, { timeout: '3d', notify: ({ id }) => mails.push(id) });
      return `${approved ? 'paid' : 'declined'} ${amount}`;
    };
    const tool = step(pay, { name: 'pay' });
    const queue = await scene.start(() => Promise.all([tool(9000), tool(5)]), { attempts: 1 });
    await scene.pause();
    const page = await queue.questions();
    const [large, small] = ['Pay 9000?', 'Pay 5?'].map((text) => page.find(({ data }) => data.text === text));
    await (await scene.rs.question(small.id)).answer(true);
    await assert.rejects(small.answer(true), closed('answered'));
    await scene.pause();
    assert.deepEqual(dataOf(await scene.job.questions()), [{ text: 'Pay 9000?' }]);
    await large.answer(false);
    assert.deepEqual(await scene.finish(), ['declined 9000', 'paid 5']);
    assert.deepEqual(mails.sort(), [large.id, small.id].sort());
    assert.deepEqual(scene.server.warnings, []);
  });

  test('that has changed in a replay does not get the old answer', async (scene) => {
    let amount = 5;
    await scene.start(async () => (await ask(`Pay ${amount}?`)) && scene.act(amount), STUCK);
    await scene.pause();
    amount = 900;
    await (await scene.rs.questions())[0].answer(true);
    assert.match(await scene.finish(), /did not repeat a question \(record 1\).* The question has changed/);
    assert.deepEqual(scene.effects, []);
  });
});

test("a late answer to a listed wait does not reach the job's next wait", async (scene) => {
  const refund = async (amount) =>
    (await receive('approval:17', { timeout: '1h' })) ? `refunded ${amount}` : `${amount} not approved`;
  const queue = await scene.start(async () => [await refund(5), await refund(900)]);
  await scene.pause();
  const [first] = await queue.waiting();
  assert.deepEqual(Object.keys(first), ['job', 'label', 'topics', 'since', 'until', 'event']);
  await scene.server.advance(3601);
  await scene.pause();
  await assert.rejects(first.answer(true), closed('expired'));
  await (await queue.waiting())[0].answer(false);
  assert.deepEqual(await scene.finish(), ['5 not approved', '900 not approved']);
});
