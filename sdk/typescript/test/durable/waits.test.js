// Deadlines of waits, waits for several topics, and the branches that run beside a wait.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { context, receive, receiveAny, step } from 'runstate-cluster-sdk';
import { Store } from '../../dist/durable/history/store.js';
import { aborted, range } from '../support/server.js';
import { test } from './scene.js';

const IMPATIENT = { replayTimeout: 0.5 };

describe('a late worker', () => {
  for (const [hours, result] of [
    [71, ['yes', null]],
    [73, [null, 'yes']],
  ]) {
    test(`${result[0] ? 'takes' : 'leaves'} a message that was sent after ${hours} of 72 hours`, async (scene) => {
      await scene.start(async () => [await receive('ok', { timeout: '3d' }), await receive('ok', { timeout: 0 })]);
      await scene.pause();
      await scene.server.advance(hours * 3600);
      await scene.job.send('ok', 'yes');
      await scene.server.advance(86_400);
      assert.deepEqual(await scene.finish(), result);
    });
  }
});

describe('receiveAny', () => {
  test('returns the earliest message, also in a replay', async (scene) => {
    const topics = ['confirmed', 'cancelled'];
    await scene.start(async () => {
      topics.reverse(); // their order does not identify the wait
      const first = await receiveAny(topics, { timeout: '1h' });
      await receive('closed');
      return [first, await receiveAny(topics), await receiveAny(topics, { timeout: 0 })];
    });
    await scene.pause();
    await scene.job.send('unrelated', 0);
    assert.equal((await scene.job.status()).state, 'delayed');
    await scene.job.send('confirmed', 7);
    await scene.job.send('cancelled', { by: 'customer' });
    await scene.pause();
    await scene.job.send('closed', true);
    const messages = [{ topic: 'confirmed', data: 7 }, { topic: 'cancelled', data: { by: 'customer' } }, null];
    assert.deepEqual(await scene.finish(), messages);
    assert.equal((await scene.job.steps())[0].name, 'cancelled, confirmed');
  });

  test('rejects invalid topics', async (scene) => {
    const program = async () => {
      for (const topics of ['ok', [], [''], range(65).map(String), undefined]) {
        await assert.rejects(receiveAny(topics), { name: 'ConfigError', message: /topic/ });
      }
    };
    assert.equal(await scene.run(program), null);
  });

  for (const inStep of [false, true]) {
    test(`is named by the warning about a race in ${inStep ? 'a step' : 'the handler'}`, async (scene) => {
      const race = () =>
        Promise.race([receive('transcribed'), receive('rejected')]).then(() => scene.work('save', 300));
      await scene.start(inStep ? step(race, { name: 'race' }) : race);
      await scene.pause();
      assert.deepEqual(scene.server.warnings, []);
      await scene.job.send('transcribed', 'the text');
      await scene.pause();
      assert.deepEqual([scene.warned("wait for 'rejected'"), scene.warned('receiveAny')], [1, 1]);
    });
  }
});

describe('a branch beside a wait', () => {
  for (const isStep of [true, false]) {
    test(`asks, and acts on its own answer, as a ${isStep ? 'step' : 'plain function'}`, async (scene) => {
      const refund = async (order) => {
        await scene.work(`look up ${order}`, 200 * order);
        await scene.act(`ask ${order}`);
        await receive(String(order), { timeout: '3d' });
        return scene.act(`pay ${order}`);
      };
      const tool = isStep ? step(refund, { name: 'refund' }) : refund;
      await scene.start(() => Promise.all(range(3).map((order) => tool(order))));
      await scene.pause();
      assert.deepEqual(scene.effects.toSorted(), ['ask 0', 'ask 1', 'ask 2']);
      for (const order of ['2', '0', '1']) {
        await scene.job.send(order, true);
        await (order === '1' ? scene.finish() : scene.pause());
      }
      assert.deepEqual([scene.effects.slice(3), scene.server.warnings], [['pay 2', 'pay 0', 'pay 1'], []]);
    });
  }

  test('warns if it loops, and does not keep the answer from the wait', async (scene) => {
    const program = async () => {
      let answered = false;
      const remind = async () => {
        while (!answered) await scene.work('reminder', 0);
      };
      await Promise.all([
        step(() => receive('ok').then(() => (answered = true)), { name: 'ask' })(),
        step(remind, { name: 'remind' })(),
      ]);
    };
    assert.equal(await scene.restart(program, { approve: true, ...IMPATIENT }), null);
    assert.equal(scene.warned("call of 'work' starts only at its next wake"), 1);
  });

  test('warns if it is no step, and makes its next call after the pause', async (scene) => {
    const late = () => aborted(context().signal).then(() => scene.act('ask'));
    await scene.start(() => Promise.all([receive('ok'), late()]));
    await scene.pause();
    assert.deepEqual([scene.effects, scene.warned("call of 'act' starts only at its next wake")], [[], 1]);
  });

  test('starts no call in a wrapper that has released its slot', async (scene) => {
    const late = () => scene.interrupted.promise.then(() => scene.act('in the slot'));
    const both = () => (
      aborted(context().signal).then(scene.interrupted.resolve),
      Promise.all([receive('ok'), late()])
    );
    await scene.start(() => Promise.all([scene.rs.slots('browser', both, { max: 1 })(), scene.work('slow', 500)]));
    await scene.pause();
    assert.deepEqual(scene.effects, []);
  });

  for (const isCaught of [true, false]) {
    test(`${isCaught ? 'records' : 'fails the attempt with'} its error`, async (scene) => {
      const lookUp = async () => {
        await scene.work('slow', 300);
        scene.effects.push('look up');
        throw new RangeError('order-17');
      };
      const program = () =>
        Promise[isCaught ? 'allSettled' : 'all']([receive('ok'), step(lookUp, { name: 'lookUp' })()]);
      if (isCaught) await scene.restart(program, { approve: true });
      else assert.match(await scene.run(program, { attempts: 1 }), /order-17/);
      assert.deepEqual(scene.effects, isCaught ? ['look up', '|'] : ['look up']);
    });
  }
});

describe('a pause', () => {
  const outlastIdleTime = (scene) => scene.interrupted.promise.then(() => sleep(200));

  test('lets a once call finish', async (scene) => {
    const lookUp = scene.rs.once(() => outlastIdleTime(scene).then(() => scene.effects.push('look up')), {
      name: 'lookUp',
    });
    await scene.restart(() => Promise.all([lookUp().then(() => scene.act('email')), scene.approval()]), {
      approve: true,
    });
    assert.deepEqual([scene.effects, scene.server.warnings], [['look up', 'email', '|'], []]);
  });

  for (const verb of ['limit', 'take']) {
    test(`lets the wait of ${verb} finish`, async (scene) => {
      const limit = scene.rs.limit('emails', () => {}, { max: 1, per: '5m', mode: 'SLIDING', timeout: '1h' });
      await limit();
      const wait = verb === 'limit' ? limit : () => scene.rs.take('emails', { timeout: '1h' });
      await scene.start(() => Promise.all([wait().then(() => scene.act('email')), scene.approval()]), { lease: '10m' });
      await Promise.all([scene.pause(), outlastIdleTime(scene).then(() => scene.server.advance(360))]);
      assert.deepEqual(scene.effects, ['email']);
    });
  }

  test('warns of a once call that outlasts the time for other branches', async (scene) => {
    const report = scene.rs.once(() => aborted(context().signal), { name: 'report' });
    await scene.start(() => Promise.all([report(), receive('ok')]), IMPATIENT);
    await scene.pause();
    assert.equal(scene.warned("pauses for a message before once 'report' has finished"), 1);
  });
});

describe('a wait that closes its topic', () => {
  test('reads a follow-up that arrives just before, and refuses a later one', async (scene, t) => {
    const { poll } = Store.prototype;
    t.mock.method(Store.prototype, 'poll', async function (topics) {
      const times = await poll.call(this, topics);
      if (scene.effects.length === 1 && scene.firstTime('close')) {
        await scene.server.http('POST', `/tasks/${scene.job.id}/send`, { topic: 'more', data: 'second' });
      }
      return times;
    });
    const program = async () => {
      for (let text; (text = await receive('more', { timeout: 0, close: true })) !== null;) await scene.act(text);
      return receive('ok');
    };
    await scene.start(program, { attempts: 1 });
    await scene.job.send('more', 'first');
    await scene.pause();
    await assert.rejects(scene.job.send('more', 'third'), { name: 'ConflictError', message: /closed the topic/ });
    await scene.job.send('ok', true);
    assert.deepEqual([await scene.finish(), scene.effects, scene.server.warnings], [true, ['first', 'second'], []]);
  });

  test('takes a message that was accepted after its timeout', async (scene) => {
    await scene.start(() => receive('more', { timeout: '1h', close: true }));
    await scene.pause();
    await scene.server.advance(7200);
    await scene.job.send('more', 'late');
    assert.equal(await scene.finish(), 'late');
  });

  test('is reported if it can never close or receive', async (scene) => {
    await scene.start(async () => {
      await receive('more', { timeout: 0, close: true });
      await receive('more', { close: true });
    });
    await scene.pause();
    assert.match(scene.server.warnings.join(), /the wait has no timeout.*'more', which it has closed/);
  });
});

test('a sender is warned if a retry has discarded the message with its key', async (scene) => {
  await scene.start(() => receive('ok'));
  await scene.pause();
  await scene.job.send('more', 'first', { key: '1' });
  await scene.job.cancel();
  await scene.job.retry({ fromStep: 1 });
  await scene.job.send('more', 'first', { key: '1' });
  assert.equal(scene.warned('send it with a new key'), 1);
});
