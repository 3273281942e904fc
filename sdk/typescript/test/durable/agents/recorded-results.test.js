// A durable job's history has each result that it has got, in the order in which it got them.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { context, NonRetryableError, receive, step } from 'runstate-cluster-sdk';
import { routines } from '../../../dist/durable/state/routines.js';
import { subAgents } from '../agents.js';
import { STUCK, test } from '../scene.js';
import { eventually } from '../../support/server.js';

const APPROVED = { approve: true };

describe('a retry', { concurrency: true }, () => {
  test('keeps a failure that was read while another branch replayed', async (scene) => {
    const { queue, failing, started } = subAgents(scene);
    const lead = async () => {
      const job = await queue.send('buggy');
      await step(() => job.result(), { name: 'look' })().catch(() => {});
      const read = async () => {
        if (context().attempt === 1 && !scene.again) await new Promise(() => {});
        return job.result().catch(() => 'own draft');
      };
      const [text] = await Promise.all([read(), sleep(200).then(() => scene.flaky('settings'))]);
      await scene.act('show');
      if (!scene.again) throw new NonRetryableError('the database is down');
      return text;
    };
    failing.add('buggy');
    assert.match(await scene.run(lead), /the database is down/);
    failing.clear();
    scene.again = true;
    await scene.job.retry();
    assert.deepEqual([await scene.finish(), started], ['own draft', ['buggy']]);
  });

  for (const shape of ['catch', 'finally', 'catch in a branch']) {
    test(`keeps the failure of a job after a clean-up in ${shape}`, async (scene) => {
      const { queue, failing, started } = subAgents(scene);
      const lead = async () => {
        await Promise.all([scene.act('book'), shape === 'catch in a branch' && scene.work('other', 0)]);
        if (shape === 'finally') return queue('buggy').finally(() => scene.act('release'));
        return queue('buggy').catch(async (error) => {
          await scene.act('release');
          throw error;
        });
      };
      failing.add('buggy');
      assert.match(await scene.run(lead, STUCK), /a bug/);
      failing.clear();
      await scene.job.retry();
      assert.match(await scene.finish(), /This error is final/);
      assert.deepEqual([scene.effects, started], [['book', 'release'], ['buggy']]);
      await scene.job.retry({ fromStep: 1 });
      assert.deepEqual([await scene.finish(), scene.effects[2]], ['buggy', 'book']);
    });
  }

  test('reads a result again that has only followed a thrown failure', async (scene) => {
    const { queue, failing } = subAgents(scene);
    const lead = async () => {
      const [buggy, good] = await Promise.all([queue.send('buggy'), queue.send('good')]);
      return buggy.result().finally(() => good.result());
    };
    failing.add('buggy');
    assert.match(await scene.run(lead), /a bug/);
    failing.clear();
    await scene.job.retry();
    assert.equal(await scene.finish(), 'buggy');
  });
});

describe('a replay', { concurrency: true }, () => {
  test('keeps the winner of a race if another branch waits for one of its jobs', async (scene) => {
    const { queue } = subAgents(scene);
    const lead = async () => {
      const jobs = [await queue.send('a'), await queue.send('b')];
      const hasEnded = async (job) => (await job.status()).state === 'succeeded';
      await step(() => Promise.all(jobs.map((job) => eventually(() => hasEnded(job)))), { name: 'both' })();
      const [watcher, ...calls] = [jobs[1], ...jobs].map((job) => job.result());
      scene.effects.push(await Promise.race(calls));
      await Promise.all([watcher, ...calls]);
      await receive('ok');
    };
    await scene.restart(lead, APPROVED);
    assert.equal(scene.effects[2], scene.effects[0]);
  });

  test('can read results in another order if it has no branches', async (scene) => {
    const { queue } = subAgents(scene);
    const lead = async () => {
      const jobs = [await queue.send('a'), await queue.send('b')];
      const drafts = [];
      for (const job of scene.again ? jobs.reverse() : jobs) drafts.push(await job.result());
      await receive('ok');
      return drafts.sort();
    };
    assert.deepEqual([await scene.restart(lead, APPROVED), scene.server.warnings], [['a', 'b'], []]);
  });

  test('gets the error of a wait again', async (scene) => {
    const { queue } = subAgents(scene);
    const lead = async () => {
      await queue
        .job('tsk_unknown')
        .result()
        .catch(({ name }) => scene.act(name));
      return receive('ok');
    };
    assert.deepEqual([await scene.restart(lead, APPROVED), scene.effects], [true, ['NotFoundError', '|']]);
  });

  test('does not wait for the results that followed a discarded reply', async (scene) => {
    const { queue } = subAgents(scene);
    const lead = async () => {
      const jobs = await Promise.all([queue.send('a'), queue.send('b')]);
      const draft = await jobs[Number((await scene.ask('choose')) === 'choose-2')].result();
      if (draft === 'a') throw new Error('a bad choice');
      return draft;
    };
    assert.deepEqual([await scene.run(lead), scene.warned('did not repeat')], ['b', 0]);
  });

  test('diverges if it omits a parallel result', async (scene) => {
    const { queue } = subAgents(scene);
    const lead = async () => {
      const jobs = await Promise.all([queue.send('a'), queue.send('b')]);
      await Promise.all(scene.again ? [] : jobs.map((job) => job.result()));
      return receive('ok');
    };
    assert.match(await scene.restart(lead, { ...APPROVED, ...STUCK }), /did not repeat the wait for job/);
  });

  for (const limit of ['timeout', 'signal']) {
    test(`has one note for a loop that polls with a ${limit}`, async (scene) => {
      const { queue, released } = subAgents(scene);
      const lead = async () => {
        const job = await queue.send('slow');
        const options = () => (limit === 'timeout' ? { timeout: 0 } : { signal: AbortSignal.timeout(20) });
        for (let looks = 1; !(await job.result(options()).catch(() => {})); looks++) {
          if (looks === 10) released.add('slow');
        }
        scene.effects.push(routines.getStore().execution.store.history.recordsWith('misses').length);
        return receive('ok');
      };
      assert.deepEqual([await scene.restart(lead, APPROVED), scene.effects], [true, [1, '|', 1]]);
    });
  }
});
