// A gather whose `accept` makes recorded calls resumes after a pause, also if it has a deadline.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { context, receive, step, TimeoutError } from 'runstate-cluster-sdk';
import { deferred, eventually, HANG_SECONDS } from '../../support/server.js';
import { useTimings } from '../../support/timings.js';
import { test } from '../scene.js';

const reaches = (job, state) => eventually(async () => (await job.status()).state === state);
const result = ({ job }) => job.result({ timeout: HANG_SECONDS });

/** Defines writers that return their names. One whose name begins with `slow` first waits until it is released. */
function defineWriters({ rs }) {
  useTimings({ pauseCheckMs: 20 });
  const jobs = {};
  const write = async (name) => {
    jobs[name] = queue.job(context().jobId);
    if (name.startsWith('slow')) await receive('go');
    return name;
  };
  const queue = rs.queue('writers', write, { durable: true });
  const release = async (name) => {
    await (await eventually(() => jobs[name])).send('go', true);
    await jobs[name].result({ timeout: HANG_SECONDS });
  };
  return { queue, release };
}

/** Serves a lead until it has judged some drafts and paused. Its writers keep their worker. */
async function pause(scene, writers, judged, choose) {
  const putOffThePause = step(() => eventually(() => scene.effects.length === judged), { name: 'putOffThePause' });
  const lead = async () => (await Promise.all([choose(), putOffThePause()]))[0];
  const leads = await scene.start(lead, { pauseAfter: 0, attempts: 1 });
  const serve = (queue) => scene.serve({ queues: [queue], shutdownTimeout: HANG_SECONDS }, scene.rs);
  serve(writers.queue);
  const worker = serve(leads);
  await reaches(scene.job, 'delayed');
  await worker.stop();
  return () => serve(leads);
}

describe('a gather with a timeout', { concurrency: true }, () => {
  for (const [need, end] of [
    [2, 'in time'],
    [2, 'late'],
    ['all', 'late'],
  ]) {
    test(`replays overlapping judgements for need ${need}, and then meets a draft that ends ${end}`, async (scene) => {
      const writers = defineWriters(scene);
      const overlap = deferred();
      const judge = async (draft) => {
        if (scene.effects.push(draft) === 2) overlap.resolve();
        await overlap.promise;
        return draft !== 'bad';
      };
      const accept = step(judge, { name: 'judge' });
      const resume = await pause(scene, writers, 2, () =>
        writers.queue
          .gather(['bad', 'good', 'slow'], { need, timeout: '1h', accept: (draft) => accept(draft) })
          .catch((error) => (error instanceof TimeoutError ? 'timeout' : Promise.reject(error))),
      );
      if (end === 'late') await scene.server.advance(4000);
      await writers.release('slow');
      await scene.server.advance(4000);
      resume();
      assert.deepEqual(await result(scene), end === 'late' ? 'timeout' : ['good', 'slow']);
      assert.deepEqual(scene.effects, end === 'late' ? ['bad', 'good'] : ['bad', 'good', 'slow']);
    });
  }

  test('judges the drafts that ended during its pause one at a time', async (scene) => {
    const writers = defineWriters(scene);
    const accept = async (draft) => (await scene.act(draft)) !== 'did bad';
    const resume = await pause(scene, writers, 1, () =>
      writers.queue.gather(['bad', 'slow', 'slower'], { need: 1, timeout: '1h', accept }),
    );
    await writers.release('slow');
    await writers.release('slower');
    resume();
    assert.deepEqual([await result(scene), scene.effects], [['slow'], ['bad', 'slow']]);
  });
});
