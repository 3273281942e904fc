// A routine that throws keeps a timeout that a step has followed. All restarts that the SDK decides are limited.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { context, NonRetryableError, RetryLater, step, TimeoutError } from 'runstate-cluster-sdk';
import { Restart } from '../../../dist/durable/state/restarts.js';
import { eventually } from '../../support/server.js';
import { subAgents } from '../agents.js';
import { test } from '../scene.js';

const look = (job) =>
  job.result({ timeout: 0.05 }).catch((error) => (error instanceof TimeoutError ? null : Promise.reject(error)));
const ended = (queue, id) =>
  eventually(async () => id() && ['succeeded', 'failed'].includes((await queue.job(id()).status()).state));

describe('a lead that throws', { concurrency: true }, () => {
  test('after parallel calls starts once for each attempt', async (scene) => {
    const { queue, released } = subAgents(scene);
    const lead = async () => {
      scene.effects.push('start');
      await Promise.all([queue('slow'), queue('fast').then(() => released.add('slow'))]);
      await scene.work('write', 0);
      throw new Error('the report is too short');
    };
    assert.match(await scene.run(lead, { attempts: 3 }), /too short/);
    assert.equal(scene.effects.length, 3);
  });

  for (const writer of ['succeeds', 'fails']) {
    test(`in a busy step keeps its timeout, although the late job ${writer}`, async (scene) => {
      let id;
      const writers = scene.rs.queue('writers', async () => {
        await eventually(() => scene.effects.length);
        if (writer === 'fails') throw new NonRetryableError('a bug');
        return 'late draft';
      });
      const publish = async (draft) => {
        scene.effects.push(`${draft} ${context().key}`);
        await ended(writers, () => id);
        if (scene.effects.length <= 3) throw new RetryLater(0);
        return draft;
      };
      const lead = async () => {
        const job = await writers.send('tides');
        id = job.id;
        return step(publish, { name: 'publish' })((await look(job)) ?? 'own draft');
      };
      assert.equal(await scene.run(lead, { attempts: 1, replayTimeout: '10m' }), 'own draft');
      assert.equal(new Set(scene.effects).size, 1);
    });
  }
});

describe('restarts', { concurrency: true }, () => {
  const restart = step(() => Promise.reject(new Restart('of a bug in the SDK')), { name: 'restart' });

  test('that add nothing to the history back off, warn and use an attempt', async (scene) => {
    const lead = () => scene.effects.push('start') && restart();
    assert.match(await scene.run(lead, { attempts: 1 }), /restarted 6 times without adding to its history.*a bug/);
    assert.equal(scene.effects.length, 8);
    assert.equal(scene.server.warnings.filter((each) => each.includes('It now backs off')).length, 3);
  });
});
