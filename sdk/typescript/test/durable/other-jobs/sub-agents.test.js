// A lead learns the same about its children at each replay, pauses for them, answers them and cancels them.

import assert from 'node:assert/strict';
import { randomBytes } from 'node:crypto';
import { describe } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import {
  context,
  LeaseLostError,
  NonRetryableError,
  receive,
  RetryLater,
  step,
  TimeoutError,
} from 'runstate-cluster-sdk';
import { routines } from '../../../dist/durable/state/routines.js';
import { GatherGroup } from '../../../dist/queues/gather/gather-group.js';
import { deferred, eventually, HANG_SECONDS } from '../../support/server.js';
import { paused, reaches, result, serve, subAgents, warned } from '../agents.js';
import { STUCK, test } from '../scene.js';

const LIMITS = {
  'a timeout': async ({ queue }) => (await queue.send('slow')).result({ timeout: 0.05 }).catch(() => 'fast'),
  'a signal': async ({ queue }) =>
    (await queue.send('slow')).result({ signal: AbortSignal.timeout(200) }).catch(() => 'fast'),
  'a race with a timer': async ({ queue }) => Promise.race([(await queue.send('slow')).result(), sleep(200, 'fast')]),
};

describe('a replay', { concurrency: true }, () => {
  const race = ({ queue }) => Promise.race([queue('slow'), queue('fast')]);

  const CHOICES = {
    'a race': race,
    ...LIMITS,
    'a timeout, before it waited on': async (agents) => {
      const draft = await LIMITS['a timeout'](agents);
      agents.released.add('slow');
      await agents.queue('slow');
      return draft;
    },
    'a race whose loser a step has read': async ({ queue, released }) => {
      const jobs = [await queue.send('slow'), await queue.send('fast')];
      const decided = new AbortController();
      const draft = await Promise.race(jobs.map((job) => job.result({ signal: decided.signal })));
      decided.abort();
      await step(() => released.add('slow') && jobs[0].result(), { name: 'archive' })();
      await jobs[0].result();
      return draft;
    },
  };

  for (const [how, choose] of Object.entries(CHOICES)) {
    test(`has the draft that was chosen by ${how}`, async (scene) => {
      const agents = subAgents(scene);
      const lead = async () => {
        scene.effects.push(await choose(agents));
        await receive('ok');
        await agents.queue('slow');
        await receive('again');
      };
      await serve(scene, lead, {}, { checkReplay: true });
      await paused(scene);
      agents.released.add('slow');
      await agents.queue('slow');
      await scene.job.send('ok', true);
      await eventually(async () => (await scene.job.steps()).at(-1).name === 'again');
      await paused(scene);
      await scene.job.send('again', true);
      await result(scene);
      assert.deepEqual([new Set(scene.effects), scene.server.warnings], [new Set(['fast']), []]);
    });
  }

  for (const inStep of [true, false]) {
    test(`keeps a timeout after an approval and two failures of ${inStep ? 'a step' : 'the handler'}`, async (scene) => {
      const agents = subAgents(scene);
      const publish = () => assert.equal(context().attempt, 3);
      await serve(scene, async () => {
        const draft = await LIMITS['a timeout'](agents);
        await receive('ok');
        await (inStep ? step(publish, { name: 'publish' }) : publish)();
        return draft;
      });
      await paused(scene);
      agents.released.add('slow');
      await agents.queue('slow');
      await scene.job.send('ok', true);
      assert.equal(await result(scene), 'fast');
    });
  }

  test('has the winner of a race between reopened jobs', async (scene) => {
    const { queue, failing, released } = subAgents(scene);
    const lead = async () => {
      const jobs = [await queue.send('slow'), await queue.send('fast')];
      scene.effects.push(await Promise.any(jobs.map((job) => job.result())));
      await receive('ok');
    };
    failing.add('slow').add('fast');
    await serve(scene, lead, { attempts: 1 });
    await reaches(scene.job, 'failed');
    failing.clear();
    await scene.job.retry();
    await paused(scene);
    released.add('slow');
    await queue('slow');
    await scene.job.send('ok', true);
    await result(scene);
    assert.deepEqual(new Set(scene.effects), new Set(['fast']));
  });

  test('keeps the winner of a race whose loser failed first, after both were retried', async (scene) => {
    const { queue, failing, released, ids } = subAgents(scene);
    const lead = async () => {
      const jobs = [await queue.send('buggy'), await queue.send('slow')];
      const results = jobs.map((job) => job.result());
      results[0].catch(() => released.add('slow'));
      return [await Promise.any(results), await receive('ok')];
    };
    failing.add('buggy');
    await serve(scene, lead);
    await paused(scene);
    failing.clear();
    await (await queue.job(ids.buggy).retry()).result();
    await scene.job.cancel();
    await (await scene.job.retry()).send('ok', true);
    assert.deepEqual(await result(scene), ['slow', true]);
  });

  test("keeps the winner of a race that ends during another branch's replay", async (scene) => {
    const { queue, released } = subAgents(scene);
    const lead = async () => {
      const jobs = [await queue.send('slow'), await queue.send('fast')];
      if (!scene.again) {
        await scene.work('other', 0);
        scene.again = true;
        throw new RetryLater(0);
      }
      const results = jobs.map((job) => job.result());
      const first = Promise.race(results).finally(() => released.add('slow'));
      await sleep(200);
      await scene.work('other', 0);
      await Promise.all(results);
      scene.effects.push(await first);
      await receive('ok');
    };
    await serve(scene, lead);
    await eventually(async () => (await scene.job.steps()).at(-1)?.name === 'ok');
    await paused(scene);
    await scene.job.send('ok', true);
    await result(scene);
    assert.deepEqual(new Set(scene.effects), new Set(['fast']));
  });

  test("keeps the winner of a retried race that begins during another branch's replay", async (scene) => {
    const { queue, failing, released, ids } = subAgents(scene);
    const lead = async () => {
      const jobs = [await queue.send('buggy'), await queue.send('slow')];
      if (!scene.again) await scene.work('other', 0);
      const results = jobs.map((job) => job.result());
      results[0].catch(() => released.add('slow'));
      const first = Promise.race(results);
      first.catch(() => {});
      if (scene.again) await sleep(100).then(() => scene.work('other', 0));
      await Promise.allSettled(results);
      scene.effects.push(await first);
      await receive('ok');
    };
    failing.add('buggy');
    await serve(scene, lead, { attempts: 1 });
    await reaches(scene.job, 'failed');
    failing.clear();
    scene.again = true;
    await (await queue.job(ids.buggy).retry()).result();
    await scene.job.retry();
    await paused(scene);
    await scene.job.send('ok', true);
    await result(scene);
    assert.deepEqual(new Set(scene.effects), new Set(['slow']));
  });

  test('keeps the winner of a race whose loser failed late, after both were retried', async (scene) => {
    const { queue, released, ids } = subAgents(scene);
    const lead = async () => {
      const results = [await queue.send('slow'), await queue.send('fast')].map((job) => job.result());
      scene.effects.push(await Promise.race(results));
      await scene.work('show', 0);
      await Promise.allSettled(results);
      await receive('ok');
      await receive('again');
    };
    await serve(scene, lead);
    await eventually(async () => ids.slow && (await scene.job.steps()).at(-1).name === 'work');
    await queue.job(ids.slow).cancel();
    await paused(scene);
    released.add('slow');
    await (await queue.job(ids.slow).retry()).result();
    await scene.job.cancel();
    await (await scene.job.retry()).send('ok', true);
    await eventually(async () => (await scene.job.steps()).at(-1).name === 'again');
    await paused(scene);
    await scene.job.send('again', true);
    await result(scene);
    assert.deepEqual(new Set(scene.effects), new Set(['fast']));
  });

  test('has the failure of a job although a step has moved its handle to a retry', async (scene) => {
    const { queue, failing, ids } = subAgents(scene);
    const lead = async () => {
      const job = await queue.send('draft');
      const tryAgain = async () => {
        await reaches(job, 'failed');
        await job.retry();
      };
      await step(tryAgain, { name: 'try again' })();
      return [await job.result().catch(() => 'fallback'), await receive('ok')];
    };
    failing.add('draft');
    await serve(scene, lead);
    await paused(scene);
    failing.clear();
    await (await queue.job(ids.draft).retry()).result();
    await scene.job.send('ok', true);
    assert.deepEqual(await result(scene), ['fallback', true]);
  });

  test('after a retry keeps a handled failure that a step had seen first', async (scene) => {
    const { queue, failing } = subAgents(scene);
    const lead = async () => {
      const job = await queue.send('buggy');
      await step(() => job.result().catch(() => {}), { name: 'look' })();
      const draft = await job.result().catch(() => 'own draft');
      await scene.act('show');
      if (scene.firstTime('outage')) throw new NonRetryableError('the database is down');
      return draft;
    };
    failing.add('buggy');
    await serve(scene, lead);
    await reaches(scene.job, 'failed');
    failing.clear();
    await scene.job.retry();
    assert.equal(await result(scene), 'own draft');
  });

  test('does not wait for the failure of a reopened job that has timed out', async (scene) => {
    const agents = subAgents(scene);
    const lead = async () => {
      await Promise.all([scene.act('a'), scene.act('b')]);
      return [await (scene.again ? LIMITS['a timeout'](agents) : agents.queue('slow')), await receive('ok')];
    };
    agents.failing.add('slow');
    assert.match(await scene.run(lead, { attempts: 1, replayTimeout: '10m' }), /a bug/);
    agents.failing.clear();
    scene.again = true;
    await scene.job.retry();
    const worker = scene.serve({}, scene.rs);
    await paused(scene);
    await scene.job.send('ok', true);
    assert.deepEqual(await result(scene), ['fast', true]);
    await worker.stop();
  });

  test('does not wait for the failure of an aborted loser after a retry', async (scene) => {
    const { queue, failing } = subAgents(scene);
    const lead = async () => {
      const jobs = [await queue.send('good'), await queue.send('buggy')];
      const decided = new AbortController();
      const results = Promise.allSettled([jobs[0].result(), jobs[1].result({ signal: decided.signal })]);
      if (scene.again) decided.abort();
      await results;
      return receive('ok');
    };
    failing.add('buggy');
    await scene.start(lead, { replayTimeout: '10m' });
    await scene.pause();
    scene.again = true;
    await scene.job.cancel();
    await (await scene.job.retry()).send('ok', true);
    assert.equal(await scene.finish(), true);
  });

  test('diverges if it omits a result that parallel branches have recorded', async (scene) => {
    const { queue } = subAgents(scene);
    const lead = async () => {
      const jobs = [await queue.send('a'), await queue.send('b')];
      if (!scene.again) await Promise.all(jobs.map((job) => job.result()));
      return receive('ok');
    };
    assert.match(
      await scene.restart(lead, { approve: true, ...STUCK }),
      /DivergedError: .* did not repeat the wait for job/,
    );
  });
});

describe('a gather', { concurrency: true }, () => {
  test('has the result of a job that was retried after it saw the failure', async (scene) => {
    const { queue, failing, released } = subAgents(scene);
    failing.add('buggy');
    await serve(scene, () => queue.gather(['buggy', 'slow'], { progress: (done) => scene.effects.push(done) }));
    await eventually(() => scene.effects.length);
    failing.clear();
    await queue.retryFailed();
    released.add('slow');
    assert.deepEqual(await result(scene), ['buggy', 'slow']);
    assert.deepEqual(scene.effects, [1, 2]);
  });

  test('lets accept wait for a person, or never return', async (scene) => {
    const { queue } = subAgents(scene);
    const accept = (draft) => (draft === 'a' ? new Promise(() => {}) : receive('ok'));
    const lead = () => queue.gather(['a', 'b'], { need: 1, accept });
    assert.deepEqual(await scene.restart(lead, { approve: true, replayTimeout: '10m' }), ['b']);
  });

  test('whose accept waits for a person does not restart after its deadline', async (scene) => {
    const { queue } = subAgents(scene);
    const gather = () => queue.gather(['fast'], { timeout: '5m', accept: () => receive('ok') });
    await serve(scene, () => scene.effects.push('start') && gather(), { pauseAfter: 0, attempts: 1 });
    await eventually(async () => (await scene.job.steps()).at(-1)?.kind === 'wait');
    await paused(scene);
    scene.effects.length = 0;
    await scene.server.advance(360);
    await eventually(() => scene.effects.length);
    await paused(scene);
    await scene.job.send('ok', true);
    assert.deepEqual([await result(scene), scene.effects.length], [['fast'], 2]);
  });

  test('gives its priority to its jobs', async (scene) => {
    const { queue, ids } = subAgents(scene);
    await scene.run(() => queue.gather(['urgent'], { priority: 5 }));
    assert.equal((await scene.server.http('GET', `/tasks/${ids.urgent}`)).priority, 5);
  });

  for (const isPurged of [false, true]) {
    test(`that does not fit in the history ${isPurged ? 'fails without' : 'is read from'} its group`, async (scene) => {
      const samples = scene.rs.queue('samples', (n) => scene.effects.push(n) && randomBytes(9).toString('hex'));
      const seen = [];
      await scene.start(async () => {
        routines.getStore().execution.store.hasRoomFor = () => false;
        seen.push(await samples.gather([0, 1, 2], { accept: (_, n) => n !== 1 }));
        return receive('ok');
      });
      await scene.pause();
      await scene.server.advance(20 * 86_400);
      if (isPurged) await scene.job.cancel();
      await scene.server.advance(20 * 86_400);
      await (await scene.job.retry()).send('ok', true);
      assert.match(String(await scene.finish()), isPurged ? /have been purged since/ : /^true$/);
      assert.deepEqual([seen.at(-1), seen[0].length, scene.effects], [seen[0], 2, [0, 1, 2]]);
    });
  }

  for (const pauseAfter of [undefined, 0]) {
    test(`is cancelled and reopened with a lead whose pauseAfter is ${pauseAfter}`, async (scene) => {
      const { queue, ids, released, started } = subAgents(scene);
      await serve(scene, () => queue.gather(['fast', 'slow'], { progress: () => scene.effects.push(1) }), {
        pauseAfter,
      });
      await eventually(() => scene.effects.length && ids.slow);
      if (pauseAfter === 0) await paused(scene);
      await scene.job.cancel();
      await reaches(queue.job(ids.slow), 'cancelled');
      released.add('slow');
      await scene.job.retry();
      assert.deepEqual(await result(scene), ['fast', 'slow']);
      assert.deepEqual(started.sort(), ['fast', 'slow', 'slow']);
    });
  }
});

describe('a lead that returns', { concurrency: true }, () => {
  for (const [what, gather, waits] of [
    ['a gather', (queue) => queue.gather(['slow'])],
    ['a gather with a callback', (queue) => queue.gather(['slow'], { progress() {} })],
    ['a gather in a step', (queue) => step(() => queue.gather(['slow']), { name: 'tool' })()],
    ['a gather from before a pause', (queue) => queue.gather(['slow']), true],
  ]) {
    test(`ends ${what}, and cancels its jobs`, async (scene) => {
      const { queue, ids } = subAgents(scene);
      const lead = async () => {
        await Promise.race([gather(queue), eventually(() => ids.slow).then(() => scene.work('winner', 0))]);
        return waits ? receive('ok') : true;
      };
      await serve(scene, lead, { pauseAfter: 0.2 }, { checkReplay: true });
      if (waits) await paused(scene).then(() => scene.job.send('ok', true));
      assert.equal(await result(scene), true);
      await reaches(queue.job(ids.slow), 'cancelled');
      assert.deepEqual(scene.server.warnings, []);
    });
  }
});

test('a lead that is cancelled just before its group exists sends no jobs', async (scene, t) => {
  const { queue, started } = subAgents(scene, { cancellationPollMs: 1500 });
  const submitting = t.mock.method(GatherGroup.prototype, 'submit', async function (...args) {
    submitting.mock.restore();
    await scene.job.cancel();
    return this.submit(...args).finally(() => scene.effects.push('ended'));
  });
  await serve(scene, () => queue.gather(['member']));
  await eventually(() => scene.effects.length);
  await queue('later');
  assert.deepEqual(started, ['later']);
  await scene.job.retry();
  assert.deepEqual(await result(scene), ['member']);
});

describe('a lead', { concurrency: true }, () => {
  const WAITS = {
    'a result': (queue) => queue('slow'),
    'a step': (queue) => step(() => queue('slow'), { name: 'tool' })(),
    'a gather': async (queue) => (await queue.gather(['fast', 'slow']))[1],
    'a gather with need': async (queue) =>
      (await queue.gather(['slow', 'slower', 'fast'], { need: 1, accept: (draft) => draft !== 'fast' }))[0],
  };
  for (const [what, wait] of Object.entries(WAITS)) {
    test(`pauses for ${what}, and replays once`, async (scene) => {
      const { queue, released } = subAgents(scene);
      await serve(scene, () => scene.effects.push('start') && wait(queue), { pauseAfter: 0, attempts: 1 });
      await paused(scene);
      released.add('slow');
      assert.deepEqual([await result(scene), scene.effects.length, scene.server.warnings], ['slow', 2, []]);
    });
  }

  for (const how of ['result', 'gather']) {
    for (const end of ['in time', 'late', 'never']) {
      test(`keeps the timeout of a ${how} through a pause, for a child that ends ${end}`, async (scene) => {
        const { queue, ids } = subAgents(scene);
        const wait = () =>
          how === 'result' ? queue('draft', { timeout: '1h' }) : queue.gather(['draft'], { timeout: '1h' });
        const leads = await scene.start(() => wait().then(String, (error) => error instanceof TimeoutError), {
          pauseAfter: 0,
        });
        const serveUntil = (only, done) => {
          const worker = scene.serve({ queues: [only], shutdownTimeout: HANG_SECONDS }, scene.rs);
          return done.finally(() => worker.stop());
        };
        await serveUntil(leads, paused(scene));
        await scene.server.advance(end === 'in time' ? 3000 : 4200);
        if (end !== 'never')
          await serveUntil(
            queue,
            eventually(() => ids.draft),
          );
        await scene.server.advance(3600);
        assert.equal(await serveUntil(leads, result(scene)), end === 'in time' ? 'draft' : true);
      });
    }
  }

  const holds = (scene, begin) => async () => {
    begin();
    await warned(scene, 'cannot pause, because its code holds');
    await scene.act('done'); // here, because the job may pause as soon as the release has begun
  };
  const OTHER_WORK = {
    step: (scene, begin) => (begin(), scene.work('search', 2000).then(() => scene.act('done'))),
    slot: (scene, begin) => scene.rs.slots('gpu', holds(scene, begin), { max: 1 })(),
    budget: (scene, begin) => scene.rs.budget('tools', holds(scene, begin), { limit: '1', reserve: '0.0004' })(),
  };
  for (const [what, work] of Object.entries(OTHER_WORK)) {
    test(`pauses only after a parallel ${what}`, async (scene) => {
      const { queue } = subAgents(scene);
      const begun = deferred(); // a job can pause while it still waits for a slot or a budget
      const lead = () => Promise.all([begun.promise.then(() => queue('slow')), work(scene, begun.resolve)]);
      await serve(scene, lead, { pauseAfter: 0.5 });
      await paused(scene);
      assert.deepEqual(scene.effects, ['done']);
    });
  }

  test('pauses only after a parallel sleep', async (scene) => {
    const { queue, ids } = subAgents(scene);
    const options = { durable: true, pauseAfter: 0.5, lease: '10m' };
    const nap = () => scene.rs.sleep('nap', '2m').then(() => scene.act('done'));
    const later = scene.rs.queue('later leads', () => queue('slower'), options);
    await serve(scene, () => Promise.all([queue('slow'), nap()]), options);
    await eventually(() => ids.slow);
    await reaches(await later.send('x'), 'delayed'); // so the first lead has had the time to pause too
    assert.equal((await scene.job.status()).state, 'running');
    await scene.server.advance(120);
    await paused(scene);
    assert.deepEqual(scene.effects, ['done']);
  });

  test('keeps its attempt when its lease cannot be renewed', async (scene) => {
    const { queue, released } = subAgents(scene);
    const lead = () => scene.effects.push(routines.getStore().execution) && queue.gather(['slow']);
    await serve(scene, lead, { attempts: 1 });
    await eventually(() => [...(scene.effects[0]?.jobWaits ?? [])].some((wait) => wait.isBlocked));
    scene.effects[0].job.delivery.lease.lose(
      new LeaseLostError('held for a day', { code: 'LEASE_RENEWALS_EXHAUSTED' }),
    );
    await eventually(() => scene.effects.length === 2);
    released.add('slow');
    assert.deepEqual(await result(scene), ['slow']);
  });

  test('is woken by a result that a receive has cut off', async (scene) => {
    const { queue, released } = subAgents(scene);
    const approve = async (order) => (await scene.act(await queue(order))) && receive(order);
    await serve(scene, () => Promise.all([approve('fast'), approve('slow')]));
    await paused(scene);
    released.add('slow');
    await eventually(() => scene.effects.includes('slow'));
  });

  for (const [outcome, inStep, pauseAfter] of [
    ['answers a question during a gather', false, undefined],
    ['answers a question during a step, with pauseAfter', true, 0],
    ['names the option if a step holds up a question', true, undefined],
  ]) {
    test(outcome, async (scene) => {
      const { queue, ids, released, started } = subAgents(scene);
      const gather = () => queue.gather(['slow']);
      const delegate = inStep ? step(gather, { name: 'tool' }) : gather;
      const answer = async () => void released.add(await receive('question'));
      await serve(scene, async () => (await Promise.all([delegate(), answer()]))[0], { pauseAfter });
      await eventually(async () => ids.slow && (await scene.job.steps()).some(({ kind }) => kind === 'wait'));
      await scene.job.send('question', 'slow');
      if (inStep && pauseAfter === undefined) {
        await warned(scene, 'has a message that it cannot receive');
        released.add('slow');
      }
      assert.deepEqual([await result(scene), started], [['slow'], ['slow']]);
    });
  }

  for (const error of [new Error('overloaded'), new RetryLater(0)]) {
    for (const [outcome, inStep, pauseAfter] of [
      ['ends its attempt during a gather', false, undefined],
      ['ends its attempt during a step, with pauseAfter', true, '1h'],
      ['names the option if a step holds up its attempt', true, undefined],
    ]) {
      test(`${outcome}, after ${error.name} in another branch`, async (scene) => {
        const { queue, ids, released, started } = subAgents(scene);
        const gather = () => queue.gather(['slow']);
        const delegate = inStep ? step(gather, { name: 'tool' }) : gather;
        const answer = async () => {
          await eventually(() => ids.slow);
          if (scene.firstTime('answer')) throw error;
          released.add('slow');
        };
        await serve(scene, async () => (await Promise.all([delegate(), answer()]))[0], { pauseAfter });
        if (inStep && pauseAfter === undefined) {
          await warned(scene, 'has met an error, but cannot start again');
          released.add('slow');
        }
        assert.deepEqual([await result(scene), started], [['slow'], ['slow']]);
      });
    }
  }

  test('pauses at a shutdown, if it only waits', async (scene) => {
    const unserved = scene.rs.queue('unserved');
    const worker = await serve(
      scene,
      () => unserved.gather(['slow']),
      { pauseAfter: '1h' },
      { shutdownTimeout: HANG_SECONDS },
    );
    await eventually(async () => (await unserved.jobs()).length > 0);
    await worker.stop();
    assert.equal((await scene.job.status()).state, 'delayed');
  });

  test('reports no error if a shutdown finds one of its steps waiting', async (scene) => {
    const { queue, ids, released } = subAgents(scene);
    const delegate = step(() => queue.gather(['slow']), { name: 'tool' });
    let isStopping = false;
    const plan = async () => {
      await eventually(() => isStopping);
      await scene.work('plan', 0);
    };
    const lead = () => Promise.all([delegate(), plan()]);
    const worker = await serve(scene, lead, {}, { shutdownTimeout: HANG_SECONDS });
    await eventually(() => ids.slow);
    const stopped = worker.stop();
    isStopping = true;
    await sleep(500); // ten polls for messages
    released.add('slow');
    await stopped;
    assert.deepEqual([(await scene.job.status()).state, scene.server.warnings], ['waiting', []]);
  });

  test('restarts at once if it plans for long beside a receive', async (scene) => {
    const plan = () => scene.work('plan', 1000).then(() => scene.job.send('done', true));
    const lead = async () => (await Promise.all([plan(), receive('done')]))[1];
    assert.equal(await scene.run(lead, { pauseAfter: 0, ...STUCK }), true);
  });
});

test('a worker suggests pauseAfter to a lead that has waited for long', async (scene) => {
  const { queue } = subAgents(scene, { pauseHintMs: 0 });
  await serve(scene, () => queue('slow'));
  await warned(scene, 'To free it, set pauseAfter');
});

describe('an application', () => {
  test('lists and answers the sub-agents that wait for a message', async (scene) => {
    const analyse = async (company) => {
      await scene.rs.emit('question', { publish: company });
      return receive('sign-off', { timeout: '3d' });
    };
    const analysts = scene.rs.queue('analysts', analyse, { durable: true });
    await serve(scene, () => analysts.send('acme').then(() => analysts.gather(['globex', 'initech'])));
    await eventually(async () => (await analysts.waiting()).length === 3);
    const [{ job, label, topics, since, until, event }, ...others] = await analysts.waiting({ limit: 1 });
    assert.deepEqual([label, topics, event.data, others], ['acme', ['sign-off'], { publish: 'acme' }, []]);
    assert.equal(Math.round((until - since) / 3_600_000), 72);
    assert.deepEqual((await job.status()).waitsFor, { topics, until, jobs: 0 });
    await eventually(async () => (await scene.job.status()).waitsFor?.jobs === 2);
    assert.deepEqual(await scene.rs.use(scene.rs.child('customer', { key: 'other' }), () => analysts.waiting()), []);
    for (const waiting of await analysts.waiting()) {
      assert.equal((await waiting.job.status()).parentId, scene.job.id);
      await waiting.job.send('sign-off', waiting.label);
    }
    assert.deepEqual(await analysts.waiting(), []);
    assert.deepEqual(await result(scene), ['globex', 'initech']);
  });
});
