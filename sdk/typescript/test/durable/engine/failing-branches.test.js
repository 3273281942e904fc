// One branch fails beside another. The simulator's past faults have further cases.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { ask, context, receive, step } from 'runstate-cluster-sdk';
import { deferred, eventually } from '../../support/server.js';
import { STUCK, test } from '../scene.js';

describe('an ended try', { concurrency: true }, () => {
  test('does not run beside the next one', async (scene) => {
    const checkStock = async () => {
      if (scene.firstTime('check')) throw new Error('no answer');
    };
    const pay = async () => {
      await scene.work('price', 50);
      await sleep(10);
      await scene.act('charge');
    };
    const order = step(async () => void (await Promise.all([checkStock(), pay()])), {
      name: 'order',
      attempts: 3,
      backoff: 0,
    });
    assert.equal(await scene.run(() => order(), { attempts: 1 }), null);
    assert.deepEqual([scene.effects, scene.server.warnings], [['charge'], []]);
  });

  test('asks nothing, and the worker warns', async (scene) => {
    const approve = async () => {
      await eventually(() => scene.effects.includes('sorry'));
      await ask('Order it?', { notify: () => scene.effects.push('notified') });
    };
    const order = step(() => Promise.all([scene.flaky('stock'), approve()]), { name: 'order' });
    const program = async () => {
      await order().catch(() => scene.act('sorry'));
      await eventually(() => scene.warned('has stopped a branch before a question'));
      return scene.act('save');
    };
    assert.equal(await scene.run(program), 'did save');
    assert.deepEqual(scene.effects, ['try stock', 'sorry', 'save']);
  });

  test('can leave a nested step running if it has returned', async (scene) => {
    let receipt;
    const sendReceipt = () => eventually(() => scene.effects.includes('paid')).then(() => scene.act('receipt'));
    const pay = step(() => void (receipt = sendReceipt()), { name: 'pay' });
    const program = async () => {
      await pay();
      await scene.act('paid');
      await receipt;
    };
    await scene.run(program);
    assert.deepEqual([scene.effects, scene.server.warnings], [['paid', 'receipt'], []]);
  });

  test('withdraws its question if it has thrown', async (scene) => {
    const asked = deferred();
    const checkStock = step(() => asked.promise.then(() => sleep(50)).then(() => scene.flaky('stock')), {
      name: 'check',
    });
    const order = step(() => Promise.all([ask('Order it?', { notify: asked.resolve }), checkStock()]), {
      name: 'order',
    });
    await scene.start(() => order().catch(() => receive('ok')), { attempts: 1 });
    await scene.pause();
    await assert.rejects((await asked.promise).answer(true), (error) => error.details.reason === 'withdrawn');
    await scene.job.send('ok', 'done');
    assert.equal(await scene.finish(), 'done');
  });
});

describe('a passing error', { concurrency: true }, () => {
  for (const kind of ['step', 'model']) {
    test(`of a ${kind} is not final because a parallel branch has started a step`, async (scene) => {
      const program = async () => {
        const call =
          kind === 'step' ? scene.flaky('call') : scene.ask('draft', 'ticket', { down: scene.firstTime('call') });
        // Only the timing of the first attempt puts the step after the error.
        const other = Promise.allSettled(context().attempt === 1 ? [call] : []).then(() => scene.act('other work'));
        await Promise.allSettled([call, other, scene.work('overlap', 0)]);
        await call;
        return 'done';
      };
      assert.equal(await scene.run(program, { attempts: 2 }), 'done');
      assert.equal(scene.effects.filter((each) => each === 'other work').length, 1);
    });
  }

  test('stays final if a step has undone work because of it', async (scene) => {
    const program = async () => {
      await Promise.all([scene.act('book'), scene.work('overlap', 0)]);
      try {
        await scene.flaky('charge');
      } catch (error) {
        await scene.act('release');
        throw error;
      }
    };
    const error = await scene.run(program, { ...STUCK, attempts: 3 });
    assert.match(error, /no answer\n.*`runstate retry tsk_\w+ --from-step 5`/);
    assert.deepEqual(scene.effects, ['book', 'try charge', 'release']);
  });
});

test('a replay overtakes a record whose caller lacks a slot', async (scene) => {
  let isHeld;
  const work = async (name) => {
    await eventually(() => (name === 'a') !== scene.again || isHeld);
    const act = () => {
      isHeld = true;
      return scene.act(name);
    };
    await scene.rs.slots('one', act, { max: 1 })();
  };
  const program = async () => {
    isHeld = false;
    await Promise.all([work('a'), work('b')]);
    await receive('ok');
  };
  assert.equal(await scene.restart(program, { approve: true, ...STUCK }), null);
  assert.deepEqual(scene.effects, ['a', 'b', '|']);
});
