// `ask`: its answers, its notification, and the lists of questions.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { ask, step } from 'runstate-cluster-sdk';
import { test } from './scene.js';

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
});
