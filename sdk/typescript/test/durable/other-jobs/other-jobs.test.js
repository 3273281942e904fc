// How a durable job keeps the endings of its children, and its own ID.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { context, NotFoundError, receive, step, TaskFailedError } from 'runstate-cluster-sdk';
import { openHistory } from '../../../dist/durable/state/identity.js';
import { History } from '../../../dist/durable/history/rules.js';
import { json } from '../../support/proxy.js';
import { test } from '../scene.js';

const NOTES = { id: 2n ** 63n };

/** Defines a queue whose jobs fail while `scene.isDown`. */
function research(scene) {
  const handler = () => (scene.effects.push('research'), scene.isDown ? Promise.reject(new Error('outage')) : NOTES);
  return scene.rs.queue('research', handler, { attempts: 1 });
}

describe('a replay', () => {
  const summary = (error) => [error.constructor, error.message, error.input, error.attempts, error.jobId];

  for (const [what, isDown] of [
    ['result', false],
    ['failure', true],
  ]) {
    test(`has the ${what} of a child that was purged`, async (scene) => {
      const [{ rs }, child, seen] = [Object.assign(scene, { isDown }), research(scene), []];
      await scene.start(async () => {
        const part = rs.child('research', { key: 'tides' });
        seen.push(await rs.use(part, () => child('tides')).catch(summary));
        await part.finish();
        await scene.act('email');
        return receive('ok');
      });
      await scene.pause();
      assert.equal((await rs.scopes.purge()).purged, 1);
      await scene.job.send('ok', true);
      assert.deepEqual([await scene.finish(), scene.effects], [true, ['research', 'email']]);
      const expected = isDown ? [TaskFailedError, 'Error: outage', 'tides', 1, seen[0][4]] : NOTES;
      assert.deepEqual(seen, [expected, expected]);
    });
  }

  test('has the result of a child that an import has not moved', async (scene) => {
    const { proxy, client } = await scene.proxied();
    scene.rs = client;
    const child = scene.rs.queue('research', (topic) => `notes on ${topic}`);
    await scene.start(async () => [await child('tides'), await child('waves'), await receive('ok')]);
    await scene.pause();
    proxy.fault = async ({ method, path }) => {
      if (path.includes('taskKey=')) return json(200, { tasks: [] });
      if (method !== 'GET' || !path.includes('/steps')) return undefined;
      const page = await scene.server.http('GET', path.slice(path.indexOf('/tasks/')));
      return json(200, { ...page, importedDelivery: 1 });
    };
    await scene.job.send('ok', true);
    assert.deepEqual(await scene.finish(), ['notes on tides', 'notes on waves', true]);
  });

  test('keeps the failure of a child that was retried, until the handler asks again', async (scene) => {
    const [child, seen] = [research(Object.assign(scene, { isDown: true })), []];
    const retry = step(
      (id) => (
        (scene.isDown = false),
        child
          .job(id)
          .retry()
          .then(() => {})
      ),
      { name: 'retry' },
    );
    const program = async () => {
      const job = await child.send('tides');
      await job.result().catch((error) => (seen.push(error.message), retry(job.id)));
      return job.result();
    };
    assert.deepEqual([await scene.runTwice(program), seen], [NOTES, Array(2).fill('Error: outage')]);
  });
});

describe('a retry', () => {
  for (const [when, recordsFrom] of [
    ['after', 1],
    ['before', 3],
  ]) {
    test(`keeps the ID that the handler sees ${when} the first record`, async (scene) => {
      const seen = [];
      const program = async () => {
        if (seen.push(context().jobId) >= recordsFrom) await scene.act(context().jobId);
        if (seen.length < 3) throw new Error('outage');
        return receive('ok');
      };
      await scene.start(program, { attempts: 1 });
      const { id } = scene.job;
      for (let round = 0; round < 2; round++) {
        assert.match(await scene.finish(), /outage$/);
        await scene.job.retry();
      }
      await scene.rs.queue('tickets').job(id).send('ok', true);
      assert.deepEqual([await scene.finish(), seen, scene.effects], [true, [id, id, id], [id]]);
    });
  }

  it('keeps the ID that SDK 0.2.0 gave to the generation of the newest call', async () => {
    async function idSeen(generation, { oldest = 1 } = {}) {
      const call = async (_, { params: { taskId } }) => {
        if (Number(taskId) < oldest) throw new NotFoundError('purged');
        return { id: taskId, generation: Number(taskId), retryOf: taskId === '1' ? undefined : String(taskId - 1) };
      };
      const space = { call };
      const job = { taskId: '4', originId: '1', delivery: { message: { retryOf: '3' } }, space };
      const store = {
        load() {},
        updateKeepMs() {},
        retry: (send) => send(),
        history: new History(),
        imported: new Set(),
      };
      store.history.add({ number: 1, kind: 'step', parent: 0, body: { key: 's#1' }, generation });
      await openHistory({ job, store, settings: { version: 1 } });
      return job.jobId;
    }
    const seen = [idSeen(1), idSeen(2), idSeen(1, { oldest: 4 }), idSeen(3, { oldest: 4 })];
    assert.deepEqual(await Promise.all(seen), ['1', '2', '1', '3']);
  });
});
