// A step or a handler throws before it is back where an earlier attempt left it.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { jobVersion, NonRetryableError, receive, RetryLater, step } from 'runstate-cluster-sdk';
import { test } from '../scene.js';

/** Returns a handler that catches its tool's error, as frameworks do. Each run of the tool takes one of `errors`. */
function support(scene, errors, topics = ['ok']) {
  const refund = async () => {
    const version = jobVersion();
    if (errors.length > 0) throw errors.pop();
    await scene.act('reserve');
    for (const topic of topics) await receive(topic);
    await scene.act('pay');
    return version;
  };
  return () => step(refund, { name: 'refund' })().catch(({ message }) => `Sorry: ${message}`);
}

describe('an early error', () => {
  test('at each wake costs the backoff, but neither an attempt nor the version', async (scene) => {
    const errors = [];
    const program = support(scene, errors, ['manager', 'finance']);
    await scene.start(program, { attempts: 1 });
    for (const topic of ['manager', 'finance']) {
      await scene.pause();
      await scene.start(program, { attempts: 1, version: 2, backoff: '1h' });
      errors.push(new Error('the database is restarting'));
      await scene.job.send(topic, true);
      await scene.pause();
      await scene.job.wake();
    }
    assert.deepEqual([await scene.finish(), scene.effects], [1, ['reserve', 'pay']]);
    assert.equal(scene.warned("restarts once, because its replay failed before step 'act'"), 2);
  });

  for (const [Kind, runs, tried] of [
    [RangeError, 2, [1, 1, 2, 1]],
    [NonRetryableError, 1, [1]],
  ]) {
    test(`of a step reaches the handler with a warning, at its run ${runs} with ${Kind.name}`, async (scene) => {
      const errors = [];
      await scene.start(support(scene, errors));
      await scene.pause();
      errors.push(...Array(runs).fill(new Kind('the offer has expired')));
      await scene.job.send('ok', true);
      assert.deepEqual([await scene.finish(), errors], ['Sorry: the offer has expired', []]);
      assert.equal(scene.warned("has failed before it came back to step 'act'"), 1);
    });

    test(`of the handler fails the job under its own version, if it always throws ${Kind.name}`, async (scene) => {
      const broken = () => {
        scene.effects.push(jobVersion());
        throw new Kind(`version ${jobVersion()} is retired`);
      };
      await scene.start(() => receive('ok'), { attempts: 1 });
      await scene.pause();
      await scene.start(broken, { attempts: 1, version: 2 });
      await scene.job.send('ok', true);
      assert.match(await scene.finish(), /version 1 is retired$/);
      assert.deepEqual(scene.effects, tried);
    });
  }

  test('of a step that polls gets a restart at each poll', async (scene) => {
    let runs = 0;
    const poll = async () => {
      if (++runs % 2 === 0) throw new Error('no connection');
      await scene.act('submit');
      if (runs < 5) throw new RetryLater(0);
      return runs;
    };
    assert.equal(await scene.run(step(poll, { name: 'poll' }), { attempts: 1 }), 5);
  });

  for (const place of ['handler', 'step']) {
    test(`in a ${place} leads to the version that can read a changed result`, async (scene) => {
      const refund = async () => {
        const quote = await scene.act('quote');
        const text = scene.again && jobVersion() === 1 ? quote.price.toFixed() : quote;
        await receive('ok');
        return text;
      };
      const program = place === 'step' ? step(refund, { name: 'refund' }) : refund;
      await scene.start(program, { attempts: 1 });
      await scene.pause();
      scene.again = true;
      await scene.start(program, { attempts: 1, version: 2 });
      assert.ok((await scene.rs.checkReplay({ progress: false })).ok);
      await scene.job.send('ok', true);
      assert.deepEqual([await scene.finish(), scene.effects], ['did quote', ['quote']]);
    });
  }
});

for (const [hasResponse, Kind, warnings] of [
  [false, TypeError, 0],
  [true, ReferenceError, 0],
  [true, TypeError, 1],
]) {
  test(`a history ${hasResponse ? 'with' : 'without'} a response is blamed ${warnings} times for ${Kind.name}`, async (scene) => {
    const program = async () => {
      await scene.act(hasResponse && (await scene.ask('draft')));
      throw new Kind('amout');
    };
    await scene.run(program, { attempts: 2 });
    assert.equal(scene.warned('--from-step'), warnings);
  });
}
