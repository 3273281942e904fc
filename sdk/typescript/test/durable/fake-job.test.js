// `testing.job`, in which a unit test calls a tool without a cluster.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import runstate, {
  ask as askPerson,
  context,
  emit,
  jobStartedAt,
  jobVersion,
  NonRetryableError,
  receive,
  receiveAny,
  RetryLater,
  step,
  testing,
} from 'runstate-cluster-sdk';
import { start } from '../queues/helpers.js';

const keyOf = step(() => context().key, { name: 'keyOf' });

describe('a fake job', () => {
  for (const [messages, result] of [
    [[true], 'refunded'],
    [[false], 'declined'],
    [[], 'declined'],
  ]) {
    it(`lets an approval tool return ${result} for the messages [${messages}]`, async () => {
      const mail = new Map();
      const ask = step((order) => void mail.set(context().key, order), { name: 'ask' });
      const tool = async (order) => {
        await ask(order);
        return (await receive(`approval:${order}`, { timeout: '3d' })) ? 'refunded' : 'declined';
      };
      const refund = step(tool, { name: 'refund' });
      assert.equal(await runstate.testing.job({ messages: { 'approval:17': messages } }, () => refund('17')), result);
      assert.deepEqual([...mail.values()], ['17']);
    });
  }

  it('answers questions in the order of the calls, and collects them', async () => {
    const mails = [];
    const mail = async (question) => {
      if (question.data.amount === 9000) await sleep(5);
      mails.push([JSON.parse(JSON.stringify(question)), context().key]);
      await assert.rejects(question.answer(true), /Pass answers/);
    };
    const notify = step(mail, { name: 'mail' });
    await testing.job({ answers: [false, { amount: 4 }, null] }, async (job) => {
      const answers = [9000, 5, 7].map((amount) => askPerson({ amount }, { timeout: '3d', notify }));
      assert.deepEqual(await Promise.all(answers), [false, { amount: 4 }, null]);
      assert.deepEqual(job.questions, [{ amount: 9000 }, { amount: 5 }, { amount: 7 }]);
      await assert.rejects(askPerson('Pay 8?'), /no answer is left for 'Pay 8\?'/);
    });
    assert.equal(new Set(mails.map(([, key]) => key)).size, 3);
    assert.equal(Date.parse(mails[0][0].until) - Date.parse(mails[0][0].since), 3 * 86_400_000);
  });

  it('takes its answers from a function, and asks once through the tries of a step', async () => {
    const seen = [];
    const tool = async () => {
      if (seen.push(await askPerson({ amount: 5 })) === 1) throw new Error('the bank is down');
    };
    await testing.job({ answers: ({ amount }) => amount < 100 }, async (job) => {
      await step(tool, { name: 'pay', attempts: 2 })();
      assert.deepEqual([seen, job.questions.length], [[true, true], 1]);
    });
  });

  it('rejects invalid questions and answers', async () => {
    await assert.rejects(askPerson('Pay?'), /only the handler of a durable job/);
    await assert.rejects(testing.job({ answers: true }, askPerson), /answers: must be an array/);
    await testing.job({ answers: [null] }, async () => {
      await assert.rejects(askPerson(null), /question: must not be null/);
      await assert.rejects(askPerson({ due: new Date() }), /question.due is an instance of Date/);
      await assert.rejects(askPerson('é'.repeat(16_384)), { name: 'ValidationError', message: /has 32770 bytes/ });
      await assert.rejects(askPerson('Pay?', { notify: 'ops@example.com' }), /notify: must be a function/);
      await assert.rejects(askPerson('Pay?'), /that question has no timeout/);
    });
  });

  it('has a context, a version and one start time', async () => {
    await testing.job({ version: 3 }, async () => {
      const { run, jobId, key, attempt, signal } = context();
      assert.ok(run.id && jobId && key);
      assert.deepEqual([attempt, signal.aborted, jobVersion()], [1, false, 3]);
      const started = jobStartedAt();
      await sleep(5);
      assert.deepEqual(jobStartedAt(), started);
      assert.equal(await testing.job({}, jobVersion), 1);
    });
    assert.equal(context(), undefined);
    await assert.rejects(receive('approval'), /only the handler of a durable job/);
  });

  it('gives each step call its own key, in any order', async () => {
    const keys = await testing.job({}, () => Promise.all([keyOf('17'), keyOf('17'), keyOf('18'), context().key]));
    assert.deepEqual(await testing.job({}, () => Promise.all([keyOf('18'), keyOf('17')])), [keys[2], keys[0]]);
    assert.equal(new Set(keys).size, 4);
    assert.ok(keys.every((key) => key.length <= 39));
  });

  it('tries a step again at once, with its key and the outcomes of its nested calls', async () => {
    const tries = [];
    let asked = 0;
    const ask = step(() => void asked++, { name: 'ask' });
    const tool = async () => {
      await ask();
      tries.push([context().key, await receive('amount')]);
      throw new Error('the bank is down');
    };
    const pay = step(tool, { name: 'pay', attempts: 3, backoff: '1h' });
    await assert.rejects(
      testing.job({ messages: { amount: [40, 50] } }, () => pay()),
      /the bank is down/,
    );
    assert.deepEqual([tries, asked], [Array(3).fill([tries[0][0], 40]), 1]);
  });

  it('does not try a step again after a final error or a postponement', async () => {
    for (const error of [new NonRetryableError('no such order'), new RetryLater('1h')]) {
      let tries = 0;
      const pay = step(() => (tries++, Promise.reject(error)), { name: 'pay', attempts: 3 });
      await testing.job({}, () => assert.rejects(pay(), error));
      assert.equal(tries, 1);
    }
  });

  it('restores a result from its record, and fails a step that a real job cannot record', async () => {
    const returning = (value) => step(() => value, { name: 'pay' })();
    await testing.job({}, async () => {
      assert.deepEqual(await returning({ id: 5n, at: new Date(0) }), { id: 5n, at: new Date(0) });
      assert.equal(await returning(undefined), undefined);
      await assert.rejects(returning(new WeakMap()), { name: 'NonRetryableError', message: /cannot be recorded/ });
      await assert.rejects(keyOf(Symbol()), { name: 'NonRetryableError', message: /step 'keyOf'/ });
    });
  });

  it('delivers messages in the given order, as JSON', async () => {
    const messages = { paid: [{ order: '17', note: undefined }, 2], cancelled: [0], note: ['hi'] };
    const topics = ['cancelled', 'paid'];
    await testing.job({ messages }, async () => {
      assert.equal(await receive('note'), 'hi');
      assert.deepEqual(await receiveAny(topics), { topic: 'paid', data: { order: '17' } });
      assert.equal(await receive('paid'), 2);
      assert.deepEqual(await receiveAny(topics), { topic: 'cancelled', data: 0 });
      assert.equal(await receiveAny(topics, { timeout: '3d' }), null);
      await assert.rejects(receive('paid'), { name: 'ConfigError', message: /left on 'paid'.*testing\.job/ });
    });
    assert.equal(messages.paid.length, 2);
  });

  it('validates and collects events, apart from those of a parallel test', async () => {
    const run = (order) =>
      testing.job({}, async (job) => {
        assert.notEqual(await emit('paid', { order }), await emit('done'));
        await assert.rejects(emit('task.failed'), { name: 'ConfigError' });
        await assert.rejects(emit('draft', { text: 'x'.repeat(5000) }), { name: 'ValidationError' });
        assert.deepEqual(job.events, [
          { type: 'paid', data: { order } },
          { type: 'done', data: {} },
        ]);
      });
    await Promise.all([run('17'), run('18')]);
  });

  it('refuses invalid arguments', async () => {
    for (const [options, message] of [
      [{ messages: [true] }, /must map topics to arrays/],
      [{ messages: { approval: true } }, /'approval' needs an array of messages; pass \[true\]/],
      [{ messages: { approval: [null] } }, /has null/],
      [{ messages: { approval: [new Map()] } }, /failed to store the message/],
      [{ messages: { '': [true] } }, /topic: must be a name/],
      [{ version: 0 }, /version: must be a whole number/],
      [{ message: {} }, /unknown option 'message'/],
    ]) {
      await assert.rejects(testing.job(options, assert.fail), { name: 'ConfigError', message });
    }
    await assert.rejects(testing.job({}), { name: 'ConfigError', message: /expected a function/ });
  });

  it('leaves other verbs to the cluster, and a once function outside the job', async (t) => {
    const { rs } = await start(t);
    const tool = async () => [context().jobId, await receive('approval')];
    const limited = rs.limit('search', rs.slots('browser', tool, { max: 1 }), { max: 10, per: 'minute' });
    const work = async () => {
      await rs.emit('shared');
      await assert.rejects(receive('approval'), /only the handler of a durable job/);
    };
    await testing.job({ messages: { approval: [true] } }, async (job) => {
      await rs.once(work, { name: 'shared' })();
      assert.deepEqual(await limited(), [context().jobId, true]);
      assert.deepEqual(job.events, []);
    });
  });
});
