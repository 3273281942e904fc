// In a history without facts, a child run without a key is new at each replay, but the jobs in it are not.

import assert from 'node:assert/strict';
import { after, before, describe, mock } from 'node:test';
import { receive, RetryLater, StoppedError, TimeoutError, use } from 'runstate-cluster-sdk';
import { Origin } from '../../../dist/durable/history/upcast.js';
import { definitionOf } from '../../../dist/queues/queue.js';
import { deferred, eventually, HANG_SECONDS } from '../../support/server.js';
import { useTimings } from '../../support/timings.js';
import { test } from '../scene.js';

const result = ({ job }) => job.result({ timeout: HANG_SECONDS });

/** Defines sub-agents that return their names. The one named `slow` first waits until it is released. */
function defineAgents({ rs }) {
  const agents = { started: [], released: deferred() };
  const handle = async (name) => {
    agents.started.push(name);
    if (name === 'slow') await agents.released.promise;
    return name;
  };
  agents.queue = rs.queue('agents', handle, { concurrency: 8 });
  return agents;
}

async function serveUntilPause(scene, agents, lead, options) {
  useTimings({ pauseCheckMs: 20, cancellationPollMs: 200 });
  await scene.start(lead, options);
  scene.serve({}, scene.rs);
  await eventually(async () => agents.started.length > 0 && (await scene.job.status()).state === 'delayed');
}

describe('a child run without a key', { concurrency: true }, () => {
  before(() => mock.getter(Origin.prototype, 'lacksFacts', () => true));
  after(() => mock.restoreAll());

  for (const [isNested, name] of [
    [false, undefined],
    [true, 'sources'],
  ]) {
    test(`keeps the gather of a lead that has paused (nested ${isNested}, name ${name})`, async (scene) => {
      const agents = defineAgents(scene);
      const lead = () => {
        const part = scene.rs.child('research', { tags: { agent: 'researcher' } });
        return use(isNested ? part.child('web', { key: 'web' }) : part, () => agents.queue.gather(['slow'], { name }));
      };
      await serveUntilPause(scene, agents, lead, { isAgent: true, pauseAfter: 0 });
      agents.released.resolve();
      assert.deepEqual(await result(scene), ['slow']);
      assert.deepEqual(agents.started, ['slow']);
    });
  }

  test('keeps the job of a send whose outcome was not recorded', async (scene) => {
    const agents = defineAgents(scene);
    const definition = definitionOf(agents.queue);
    const submitting = definition.submitting.bind(definition);
    definition.submitting = async (...args) => {
      const sent = await submitting(...args);
      if (scene.firstTime('send')) throw new RetryLater(0);
      return sent;
    };
    assert.equal(await scene.run(() => use(scene.rs.child('research'), () => agents.queue('tides'))), 'tides');
    assert.deepEqual(agents.started, ['tides']);
  });

  test('shares the jobs of earlier calls with those after a replay', async (scene) => {
    const agents = defineAgents(scene);
    const research = async () => {
      await agents.queue('tides');
      await assert.rejects(agents.queue.gather(['slow'], { name: 'sources', timeout: 0.2 }), TimeoutError);
      await receive('ok');
      agents.released.resolve();
      return [await agents.queue('tides'), ...(await agents.queue.gather(['slow'], { name: 'sources' }))];
    };
    await serveUntilPause(scene, agents, async () => [
      ...(await use(scene.rs.child('research'), research)),
      await use(scene.rs.child('research'), () => agents.queue('tides')),
    ]);
    await scene.job.send('ok', true);
    assert.deepEqual(await result(scene), ['tides', 'slow', 'tides']);
    assert.deepEqual(agents.started.sort(), ['slow', 'tides', 'tides']);
  });

  test('takes a new call if the first run has ended', async (scene) => {
    const agents = defineAgents(scene);
    const lead = () => {
      const part = scene.rs.child('research');
      return use(part, async () => {
        const first = await agents.queue('tides');
        if (!scene.again) await part.finish();
        await receive('ok');
        return [first, await agents.queue('moons')];
      });
    };
    assert.deepEqual(await scene.restart(lead, { approve: true, attempts: 1 }), ['tides', 'moons']);
  });

  test('takes a gather only after that has failed with the first run', async (scene) => {
    const agents = defineAgents(scene);
    const runIds = [];
    const research = async () => {
      runIds.push(await scene.rs.runId());
      return agents.queue.gather(['slow']).catch((error) => {
        scene.effects.push(error instanceof StoppedError);
        agents.released.resolve();
        throw error;
      });
    };
    await serveUntilPause(scene, agents, () => use(scene.rs.child('research'), research), { pauseAfter: 0 });
    await scene.rs.run({ id: runIds[0] }).stop();
    assert.deepEqual(await result(scene), ['slow']);
    assert.deepEqual(scene.effects, [true]);
    assert.deepEqual(agents.started, ['slow', 'slow']);
  });

  test('names the retry that sends a gather again if the first run is gone', async (scene) => {
    const agents = defineAgents(scene);
    const parts = [];
    const accepting = deferred();
    const accept = async () => {
      accepting.resolve();
      await scene.crash();
      return true;
    };
    await scene.start(() => {
      parts.push(scene.rs.child('research'));
      return use(parts.at(-1), () => agents.queue.gather(['tides'], { accept }));
    });
    const worker = scene.serve({}, scene.rs);
    await accepting.promise;
    await worker.stop();
    scene.again = true;
    await parts[0].finish();
    await parts[0].purge();
    assert.match(await scene.finish(), new RegExp(`runstate retry ${scene.job.id} --from-step 1`));
    assert.deepEqual(agents.started, ['tides']);
    await scene.job.retry({ fromStep: 1 });
    assert.deepEqual(await scene.finish(), ['tides']);
  });

  for (const [key, notes, markers] of [
    ['research', 0, 0],
    [undefined, 2, 1],
  ]) {
    test(`alone costs notes and a marker (key ${key})`, async (scene) => {
      const { queue } = defineAgents(scene);
      let runId;
      await scene.start(() =>
        use(scene.rs.child('research', { key }), async () => {
          await queue.send('tides');
          await queue.send('moons');
          runId = await scene.rs.runId();
          await receive('ok');
        }),
      );
      await scene.pause();
      const { records } = await scene.server.http('GET', `/tasks/${scene.job.id}/steps?bodies=true`);
      const { scopes } = await scene.server.http('GET', `/scopes?parentId=${runId}`);
      assert.equal(records.filter(({ kind }) => kind === 'note').length, notes);
      assert.equal(scopes.length, markers);
    });
  }
});
