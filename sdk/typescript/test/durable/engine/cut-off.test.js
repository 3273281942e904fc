// The worker reports the work and timers that a pause loses, and is quiet about correct programs.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { receive } from 'runstate-cluster-sdk';
import { deferred } from '../../support/server.js';
import { paused, serve, subAgents, warned } from '../agents.js';
import { test } from '../scene.js';

describe('a pause', { concurrency: true }, () => {
  test('reports a branch that comes back from plain work too late, also with pauseAfter', async (scene) => {
    const saved = deferred();
    const delegate = async () => {
      await scene.act('research');
      await saved.promise;
      await scene.job.send('done', true);
    };
    await serve(scene, () => Promise.all([delegate(), receive('done')]), { pauseAfter: '10s' });
    await paused(scene);
    saved.resolve();
    await warned(scene, "its parallel call of 'message:done' starts only at its next wake");
  });

  test('lets a branch emit its events', async (scene) => {
    const delegate = async () => {
      for (let page = 0; page < 30; page++) await scene.rs.emit('progress', { page });
      await scene.job.send('done', true);
    };
    assert.equal(await scene.run(async () => (await Promise.all([delegate(), receive('done')]))[1]), true);
  });

  const WAITS = {
    'a result': (queue, signal) => queue('slow', { signal }),
    'a gather': (queue, signal) => queue.gather(['slow'], { signal }),
  };
  for (const [what, wait] of Object.entries(WAITS)) {
    for (const name of ['TimeoutError', 'AbortError']) {
      test(`for ${what} reports only a signal that times out, given ${name}`, async (scene) => {
        const { queue } = subAgents(scene);
        const timer = new AbortController();
        await serve(scene, () => wait(queue, timer.signal), { pauseAfter: 0 });
        await paused(scene);
        timer.abort(new DOMException('too late', name));
        assert.equal(scene.server.warnings.join().includes('under a timer of its own'), name === 'TimeoutError');
      });
    }
  }

  for (const pauseAfter of [undefined, '1h']) {
    test(`for a message ${pauseAfter ? 'keeps' : 'reports'} the timeout of a result`, async (scene) => {
      const { queue } = subAgents(scene);
      await serve(scene, () => Promise.all([queue('slow', { timeout: '10m' }), receive('done')]), { pauseAfter });
      await paused(scene);
      assert.equal(scene.server.warnings.join().includes('does not fire'), !pauseAfter);
    });
  }
});
