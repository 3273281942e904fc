// A job that began in an earlier format: the translation of its notes, its polls, and the races that it has not recorded.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { deflateSync } from 'node:zlib';
import { context, receive, RetryLater, step } from 'runstate-cluster-sdk';
import { FORMAT } from '../../../dist/durable/history/rules.js';
import { decode } from '../../../dist/durable/history/store.js';
import { upcast } from '../../../dist/durable/history/upcast.js';
import { routines } from '../../../dist/durable/state/routines.js';
import { cases } from '../../support/fixtures.js';
import { json } from '../../support/proxy.js';
import { eventually } from '../../support/server.js';
import { paused, result, serve, subAgents } from '../agents.js';
import { STUCK, test } from '../scene.js';

describe('the upcaster', () => {
  for (const { name, records, imported, bodies, origin } of cases('upcast', 'histories')) {
    it(`reads ${name}`, () => {
      const stored = records.map((fields) => ({ parent: 0, body: {}, continuations: 0, size: 0, ...fields }));
      const read = upcast(structuredClone(stored), new Set(imported));
      assert.deepEqual(
        read.records,
        stored.map((each) => ({ ...each, body: bodies[each.number] ?? each.body })),
      );
      assert.deepEqual({ ...read.origin, jobIds: [...read.origin.jobIds].sort() }, origin);
    });
  }
});

/** Lets a scene's later attempts read the records of its first as `toOld` returns them, and defines its sub-agents. */
async function beginInOldFormat(scene, toOld) {
  const { proxy, client } = await scene.proxied();
  scene.rs = client;
  const agents = subAgents(scene);
  proxy.fault = async ({ method, path }) => {
    if (method !== 'GET' || !path.includes('/steps')) return undefined;
    const page = await scene.server.http('GET', path.slice(path.indexOf('/tasks/')));
    for (const record of page.records.filter(({ body }) => body)) {
      const { beganIn, ...body } = decode(record.body);
      if (beganIn === FORMAT) record.body = deflateSync(JSON.stringify(toOld(body, agents))).toString('base64');
    }
    return json(200, page);
  };
  return agents;
}

/** A worker of format 1 recorded nothing about other jobs. */
function inFormat1(body) {
  return 'awaits' in body ? {} : { ...body, job: undefined };
}

/** A worker of format 2 recorded endings, but not their order. */
function inFormat2(body) {
  return 'awaits' in body ? { child: body.child, task: body.task } : body;
}

/** The worker of a plain queue named a job by its ID. Here, every miss is one of `slow`. */
function inFormat3(body, { ids }) {
  if ('key' in body) return { ...body, firstFormat: 3 };
  if (!('misses' in body)) return body;
  const [[first, last, seconds]] = Object.values(body.misses);
  if (seconds === null) return { timeouts: { [ids.slow]: [first, last] }, open: {}, ordered: false };
  return { timeouts: {}, open: { [ids.slow]: seconds }, ordered: false };
}

const ended = ({ queue, ids }) =>
  eventually(async () => ids.slow && (await queue.job(ids.slow).status()).state === 'succeeded');

describe('a race that was never recorded', { concurrency: true }, () => {
  const RACES = {
    'two handles': async (queue) => {
      const jobs = [await queue.send('slow'), await queue.send('fast')];
      return Promise.race(jobs.map((job) => job.result()));
    },
    'two calls of a queue': (queue) => Promise.race([queue('slow'), queue('fast')]),
  };
  for (const [between, toOld, warnings] of [
    ['two handles', inFormat1, 1],
    ['two calls of a queue', inFormat1, 1],
    ['two handles', inFormat2, 0],
  ]) {
    const expected = warnings ? 'the job that ended first, with a warning' : 'the job that has a note';
    test(`between ${between} is won by ${expected}`, async (scene) => {
      const agents = await beginInOldFormat(scene, toOld);
      const winners = [];
      const lead = async () => {
        const winner = await RACES[between](agents.queue);
        winners.push(winner);
        await scene.act(winner);
        await receive('ok');
        await receive('again');
      };
      await serve(scene, lead, { attempts: 1, ...STUCK });
      await paused(scene);
      agents.released.add('slow');
      await ended(agents);
      await eventually(() => winners.length > 1); // the end of the loser wakes the job
      assert.deepEqual(new Set(winners), new Set(['fast']));
      await scene.job.send('ok', true);
      await eventually(async () => (await scene.job.steps()).at(-1).name === 'again');
      await paused(scene);
      await scene.job.send('again', true);
      await result(scene);
      assert.deepEqual([new Set(winners), scene.effects], [new Set(['fast']), ['fast']]);
      assert.equal(scene.warned('did not record which of the jobs that it waited for ended first'), warnings);
    });
  }

  test('is not suspected between waits that follow one another', async (scene) => {
    const { queue } = await beginInOldFormat(scene, inFormat1);
    const lead = async () => [await scene.act([await queue('a'), await queue('b')]), await receive('ok')];
    assert.deepEqual(await scene.restart(lead, { approve: true, ...STUCK }), ['did a,b', true]);
    assert.deepEqual([scene.effects, scene.server.warnings], [[['a', 'b'], '|'], []]);
  });
});

describe('an old ending', { concurrency: true }, () => {
  test('answers the wait before a step, although a later worker has written it after that', async (scene) => {
    let ending;
    const { queue } = await beginInOldFormat(scene, (body) => {
      if ('awaits' in body) ending = { ...inFormat2(body), ordered: true };
      return body.isLaterNote ? ending : inFormat1(body);
    });
    const lead = async () => {
      const shown = await scene.act(await queue('fast'));
      if (!scene.again) routines.getStore().execution.store.appendNote(0, { isLaterNote: true });
      return [shown, await receive('ok')];
    };
    assert.deepEqual(await scene.restart(lead, { approve: true, attempts: 1, ...STUCK }), ['did fast', true]);
    assert.deepEqual(scene.effects, ['fast', '|']);
  });

  test('that is a handled failure outlasts the retry of its job, and answers no later wait', async (scene) => {
    const { queue, failing, ids } = await beginInOldFormat(scene, inFormat2);
    const lead = async () => {
      const job = await queue.send('buggy');
      const first = await job.result().catch(() => scene.act('escalate'));
      return [first, await receive('ok'), await job.result()];
    };
    failing.add('buggy');
    await scene.start(lead, { attempts: 1, ...STUCK });
    await scene.pause();
    failing.clear();
    await queue.job(ids.buggy).retry();
    await scene.job.send('ok', true);
    assert.deepEqual([await scene.finish(), scene.effects], [['did escalate', true, 'buggy'], ['escalate']]);
  });
});

describe('a job that began in a plain queue', { concurrency: true }, () => {
  const look = async ({ queue }, limit = { timeout: 0.05 }) =>
    (await queue.send('slow')).result(limit).catch(() => undefined);

  /** Lets the job `slow` end, and then postpones the caller. */
  async function postpone(agents) {
    agents.released.add('slow');
    await ended(agents);
    throw new RetryLater(0);
  }

  for (const [what, limit] of [
    ['a timeout', () => ({ timeout: 0.05 })],
    ['a signal', () => ({ signal: AbortSignal.timeout(200) })],
  ]) {
    test(`polls with RetryLater after ${what} and a step`, async (scene) => {
      const agents = await beginInOldFormat(scene, inFormat3);
      const lead = async () => {
        const draft = await look(agents, limit());
        await scene.act('acknowledge');
        return draft ?? postpone(agents);
      };
      assert.deepEqual([await scene.run(lead, { attempts: 1 }), scene.effects], ['slow', ['acknowledge']]);
    });
  }

  test('polls from a step for its caller, and keeps the late result', async (scene) => {
    const agents = await beginInOldFormat(scene, inFormat3);
    const lead = async () => {
      const video = await look(agents);
      const receipt = await step(() => (video ? `delivered ${video}` : postpone(agents)), { name: 'deliver' })();
      if (scene.firstTime('delivery')) throw new RetryLater(0);
      return [video, receipt];
    };
    assert.deepEqual(await scene.run(lead, { attempts: 1 }), ['slow', 'delivered slow']);
  });

  test('returns to its timeout if a busy step depends on that', async (scene) => {
    const agents = await beginInOldFormat(scene, inFormat3);
    const drafts = [];
    const publish = (draft) => (scene.effects.push(`${draft} ${context().key}`) <= 3 ? postpone(agents) : draft);
    const lead = async () => {
      drafts.push((await look(agents)) ?? 'own draft');
      return step(publish, { name: 'publish' })(drafts.at(-1));
    };
    assert.equal(await scene.run(lead, { attempts: 1, ...STUCK }), 'own draft');
    assert.deepEqual(drafts, ['own draft', 'own draft', 'slow', 'own draft', 'own draft']);
    assert.equal(new Set(scene.effects).size, 1);
  });

  test('returns to its timeout if the late result makes it throw before a recorded step', async (scene) => {
    const agents = await beginInOldFormat(scene, inFormat3);
    const lead = async () => {
      assert.equal(await look(agents), undefined);
      await scene.act('acknowledge');
      return scene.effects.push('busy') <= 3 ? postpone(agents) : 'own draft';
    };
    assert.equal(await scene.run(lead, { attempts: 1 }), 'own draft');
  });

  test('keeps a timeout that a message has followed', async (scene) => {
    const agents = await beginInOldFormat(scene, inFormat3);
    const lead = async () => {
      const draft = (await look(agents)) ?? 'own draft';
      await receive('ok');
      return scene.effects.push(draft) <= 3 ? postpone(agents) : draft;
    };
    await scene.start(lead, { attempts: 1 });
    await scene.job.send('ok', true);
    assert.deepEqual([await scene.finish(), new Set(scene.effects)], ['own draft', new Set(['own draft'])]);
  });
});
