// What a gather makes of retries: of its cancelled or failed lead, after a top-up, and of its members.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { context, NonRetryableError, receive, RetryLater, step, TaskFailedError } from 'runstate-cluster-sdk';
import { aborted, deferred, eventually, HANG_SECONDS } from '../../support/server.js';
import { useTimings } from '../../support/timings.js';
import { test } from '../scene.js';

const reaches = (job, state) => eventually(async () => (await job.status()).state === state);
const result = ({ job }) => job.result({ timeout: HANG_SECONDS });

async function serve(scene, lead, options) {
  useTimings({ pauseCheckMs: 20, cancellationPollMs: 200 });
  await scene.start(lead, options);
  scene.serve({}, scene.rs);
}

/**
 * Defines a sub-agent whose search fails once. It goes on without the search, and sleeps until `approve`.
 *
 * No record follows that failure, so it would run the search again if it worked for a retry.
 *
 * For the topic `bug`, it only acts out the state of `bug`.
 */
function defineAnalyst({ rs }) {
  const analyst = { searches: 0, needsSearch: false, isApproved: false, bug: 'hidden' };
  const search = rs.queue('search', () => {
    if (++analyst.searches === 1) throw new NonRetryableError('the search is down');
    return 'rumours';
  });
  const handle = async (topic) => {
    if (topic === 'bug') {
      await eventually(() => analyst.bug !== 'hidden');
      if (analyst.bug === 'fails') throw new NonRetryableError('a bug');
      return analyst.bug;
    }
    const text = await search('prices').catch((error) => {
      if (!(error instanceof TaskFailedError)) throw error;
      if (analyst.needsSearch) throw new NonRetryableError('nothing to report');
      return 'our own figures';
    });
    analyst.job = analyst.queue.job(context().jobId);
    if (!analyst.isApproved) throw new RetryLater('1h');
    return text;
  };
  analyst.queue = rs.queue('analysts', handle, { durable: true, concurrency: 2 });
  analyst.hasDraft = async () => reaches(await eventually(() => analyst.job), 'delayed');
  analyst.approve = () => {
    analyst.isApproved = true;
    return analyst.job.wake();
  };
  return analyst;
}

async function cancelAndRetry({ job }, analyst) {
  await analyst.hasDraft();
  await reaches(job, 'delayed');
  await job.cancel();
  await reaches(analyst.job, 'cancelled');
  await job.retry();
  await eventually(async () => (await analyst.job.status()).state !== 'cancelled');
}

describe('the retry of a lead', { concurrency: true }, () => {
  for (const [need, depth] of [
    ['all', 1],
    [1, 1],
    [1, 2],
  ]) {
    test(`keeps the failure that a resumed member went on without (need ${need}, depth ${depth})`, async (scene) => {
      const analyst = defineAnalyst(scene);
      const delegate = async (topic) => (await analyst.queue.gather([topic], { need }))[0];
      const middle = scene.rs.queue('middle', delegate, { durable: true, pauseAfter: 0 });
      await serve(scene, () => (depth === 2 ? middle : analyst.queue).gather(['prices'], { need }), { pauseAfter: 0 });
      await cancelAndRetry(scene, analyst);
      await cancelAndRetry(scene, analyst);
      await analyst.approve();
      assert.deepEqual([await result(scene), analyst.searches], [['our own figures'], 1]);
    });
  }

  test('reaches a resumed member that then fails', async (scene) => {
    const analyst = defineAnalyst(scene);
    await serve(scene, () => analyst.queue.gather(['prices'], { need: 1 }), { pauseAfter: 0 });
    await analyst.hasDraft();
    analyst.needsSearch = true;
    await cancelAndRetry(scene, analyst);
    await eventually(() => analyst.searches === 2);
    await analyst.approve();
    assert.deepEqual(await result(scene), ['rumours']);
  });

  test('that has failed reaches the members that its missed need cancelled', async (scene) => {
    const analyst = defineAnalyst(scene);
    await serve(scene, () => analyst.queue.gather(['prices', 'bug'], { need: 2 }), { attempts: 1 });
    await analyst.hasDraft();
    analyst.bug = 'fails';
    await reaches(scene.job, 'failed');
    await reaches(analyst.job, 'cancelled');
    analyst.bug = 'fixed';
    await scene.job.retry();
    await eventually(() => analyst.searches === 2);
    await analyst.approve();
    assert.deepEqual(await result(scene), ['rumours', 'fixed']);
  });
});

describe('a lead with failAtCap', { concurrency: true }, () => {
  const TOPICS = ['demand', 'prices', 'rivals'];

  /** Defines a queue whose budget lasts for the first of `TOPICS`. */
  function defineResearchers({ rs }, split = { per: 'run' }) {
    const ask = rs.budget('report', (topic) => topic, { reserve: '0.10', limit: '0.10', ...split });
    return rs.queue('researchers', (topic) => ask(topic), { attempts: 1 });
  }

  for (const [what, { durable = true, retriesAll = false, split = { per: 'run' } }] of Object.entries({
    'a retry of all jobs': { retriesAll: true },
    'a retry of the lead': {},
    'a retry, if the budget is not split': { split: {} },
    'a retry, if it is not durable': { durable: false },
  })) {
    test(`has all results after a top-up and ${what}`, async (scene) => {
      const researchers = defineResearchers(scene, split);
      await serve(scene, () => researchers.gather(TOPICS, { need: 'all' }), { durable, attempts: 1 });
      await assert.rejects(result(scene), { message: /a budget refused 2 of 3 inputs/, budget: 'report' });
      await scene.rs.setup({ budgets: { report: { limit: '5', ...split } }, update: true });
      if (retriesAll) await researchers.retryFailed();
      await scene.job.retry();
      assert.deepEqual(await result(scene), TOPICS);
    });
  }

  test('can choose to go on without refused members', async (scene) => {
    const researchers = defineResearchers(scene);
    const lead = async () => (await researchers.gather(TOPICS, { returnExceptions: true })).length;
    assert.equal(await scene.run(lead, { failAtCap: false }), 3);
  });

  async function findingsOf(calls) {
    const findings = [];
    for (const call of calls) findings.push(await call().catch((error) => error));
    return findings.filter((each) => typeof each === 'string');
  }

  async function catchResults(researchers) {
    const jobs = [];
    for (const topic of TOPICS) jobs.push(await researchers.send(topic));
    return findingsOf(jobs.map((job) => () => job.result()));
  }

  const collectors = {
    returnExceptions: async (researchers) =>
      (await researchers.gather(TOPICS, { returnExceptions: true })).filter((each) => typeof each === 'string'),
    'a missed need': (researchers) => researchers.gather(TOPICS, { need: 3 }).catch(() => []),
    'a call': (researchers) => findingsOf(TOPICS.map((topic) => () => researchers(topic))),
    result: catchResults,
    'a step': (researchers) => step(() => catchResults(researchers), { name: 'tool' })(),
  };

  for (const [what, collect] of Object.entries(collectors)) {
    test(`neither acts on nor keeps a refusal that it gets through ${what}`, async (scene) => {
      const researchers = defineResearchers(scene);
      const published = [];
      const publish = step((findings) => published.push(findings), { name: 'publish' });
      await serve(scene, async () => publish(await collect(researchers)));
      await assert.rejects(result(scene), { budget: 'report', attempts: 1 });
      await scene.rs.setup({ budgets: { report: { limit: '0.30', per: 'run' } }, update: true }); // for each topic once
      await scene.job.retry();
      await result(scene);
      assert.deepEqual(published, [TOPICS]);
    });

    test(`fails without a history after a refusal that it gets through ${what}`, async (scene) => {
      const researchers = defineResearchers(scene);
      await serve(scene, () => collect(researchers), { durable: false });
      await assert.rejects(result(scene), { budget: 'report' });
    });
  }

  test('differs from one without it, which omits them', async (scene) => {
    const researchers = defineResearchers(scene);
    assert.deepEqual(await scene.run(() => researchers.gather(TOPICS, { need: 'all' }), { failAtCap: false }), [
      'demand',
    ]);
  });

  test('omits other failures', async (scene) => {
    const researchers = scene.rs.queue('researchers', () => assert.fail('a bug'), { attempts: 1 });
    assert.deepEqual(await scene.run(() => researchers.gather(['bug'], { need: 'all' })), []);
  });
});

describe('a deploy that changes returnExceptions', { concurrency: true }, () => {
  function defineWriters({ rs, effects }) {
    return rs.queue('writers', (topic) => {
      if (topic === 'bug') throw new NonRetryableError('a bug');
      effects.push(topic);
      return topic;
    });
  }

  test('repairs the job whose gather has advised it', async (scene) => {
    const writers = defineWriters(scene);
    assert.match(await scene.run(() => writers.gather(['bug', 'draft'])), /pass need: 'all' or returnExceptions: true/);
    scene.define(async () => (await writers.gather(['bug', 'draft'], { returnExceptions: true })).length);
    await scene.job.retry();
    assert.equal(await scene.finish(), 2);
    assert.deepEqual(scene.effects, ['draft']);
  });

  for (const [what, topic, before, after, outcome] of [
    ['replays a complete list', 'notes', {}, { returnExceptions: true }, /^notes,draft$/],
    ['refuses a shortened list', 'bug', { need: 'all' }, { returnExceptions: true }, /now has returnExceptions/],
    [
      'refuses a list with errors',
      'bug',
      { returnExceptions: true },
      { need: 'all' },
      /no longer has returnExceptions/,
    ],
  ]) {
    test(what, async (scene) => {
      const writers = defineWriters(scene);
      const lead = (options) => async () => {
        const items = await writers.gather([topic, 'draft'], options);
        await receive('ok');
        return String(items);
      };
      await scene.start(lead(before), { attempts: 1 });
      await scene.pause();
      scene.define(lead(after), { attempts: 1 });
      await scene.job.send('ok', true);
      assert.match(await scene.finish(), outcome);
    });
  }
});

describe('a gather with a numeric need', { concurrency: true }, () => {
  /** Defines sources that return their names. `bug` fails until it is fixed, and `slow` runs until it is cancelled. */
  function defineSources({ rs }) {
    let isFixed = false;
    const handle = async (name) => {
      if (name === 'bug' && !isFixed) throw new NonRetryableError('a bug');
      if (name === 'slow') await aborted(context().signal);
      return name;
    };
    const queue = rs.queue('sources', handle, { concurrency: 3 });
    return { queue, fix: () => ((isFixed = true), queue.retryFailed()) };
  }

  for (const [lead, options] of Object.entries({
    'is not durable': { durable: false },
    'keeps its worker': {},
    'is paused': { pauseAfter: 0 },
  })) {
    test(`counts a retried member while its lead ${lead}`, async (scene) => {
      const { queue, fix } = defineSources(scene);
      const progress = (done) => scene.effects.push(done);
      await serve(scene, () => queue.gather(['fast', 'bug', 'slow'], { need: 2, progress }), {
        attempts: 1,
        ...options,
      });
      await eventually(() => scene.effects.includes(2));
      if ('pauseAfter' in options) await reaches(scene.job, 'delayed');
      await fix();
      assert.deepEqual(await result(scene), ['fast', 'bug']);
    });
  }

  for (const name of [undefined, 'drafts']) {
    test(`counts a member that is retried during the last judgement, ${name ? 'with' : 'without'} a name`, async (scene) => {
      const { queue, fix } = defineSources(scene);
      const hasFailed = deferred();
      const accept = async (draft) => {
        if (draft === 'bug') return true;
        if (name === undefined) await hasFailed.promise;
        await eventually(async () => (await queue.failed()).length);
        await fix();
        return false;
      };
      const options = { name, need: 1, accept, progress: () => hasFailed.resolve() };
      await serve(scene, () => queue.gather(['bug', 'fast'], options), { attempts: 1 });
      assert.deepEqual(await result(scene), ['bug']);
    });
  }

  test('lets its lead sleep after a member has failed again', async (scene) => {
    const { queue, fix } = defineSources(scene);
    const progress = () => scene.effects.push('ended');
    await serve(scene, () => queue.gather(['bug', 'slow'], { need: 1, progress }), { pauseAfter: 0 });
    for (const retry of [() => queue.retryFailed(), fix]) {
      await eventually(() => scene.effects.length === (retry === fix ? 2 : 1));
      await reaches(scene.job, 'delayed');
      await retry();
    }
    assert.deepEqual([await result(scene), scene.effects.length], [['bug'], 3]);
  });
});

test('a paused lead counts all resumed members', async (scene) => {
  const members = scene.rs.queue('members', () => receive('sign-off'), { durable: true });
  await serve(scene, () => members.gather([1, 2, 3]), { pauseAfter: 0 });
  await reaches(scene.job, 'delayed');
  await eventually(async () => (await members.waiting()).length === 3);
  await scene.job.cancel();
  await eventually(async () => (await members.waiting()).length === 0);
  await scene.job.retry();
  await reaches(scene.job, 'delayed');
  assert.equal((await scene.job.status()).waitsFor.jobs, 3);
});
