// A durable job that waits for a child keeps its attempt, and one that polls a child sees it end.
//
// The long waits take real time. A worker that paused a waiting parent would do so by a timer of its own, which the
// server's clock does not move. The tests therefore run concurrently.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { context, Meter, receive, RetryLater, step, TimeoutError } from 'runstate-cluster-sdk';
import { start } from '../queues/helpers.js';
import { deferred, eventually, HANG_MS, range } from '../support/server.js';

const LONG_WAIT_MS = 25_000;
/** A limit that ends during a long wait, but outlasts a pause of the process. */
const LIMIT_SECONDS = 18;

/** Like `start`, with a function that defines a queue, by default a durable one. */
async function startQueues(t) {
  const { rs, serve } = await start(t);
  const queue = (name, handler, options) =>
    rs.queue(name, handler, { durable: true, concurrency: 8, lease: '10m', ...options });
  return { rs, serve, queue };
}

const resultOf = (job) => job.result({ timeout: HANG_MS / 1000 });
const waitUntilReceiving = (job) => eventually(async () => (await job.steps()).some(({ kind }) => kind === 'wait'));

async function resultOrNull(job) {
  try {
    return await job.result({ timeout: 0.2 });
  } catch (error) {
    if (error instanceof TimeoutError) return null;
    throw error;
  }
}

/** Each returns the child's result, or null to ask for another poll. */
const POLLS = {
  async 'polls the status'(child) {
    const job = await child.send('film');
    return (await job.status()).state === 'succeeded' ? job.result() : null;
  },
  'catches a timeout': async (child) => resultOrNull(await child.send('film')),
  'fails at a timeout': async (child) => (await child.send('film')).result({ timeout: 0.2 }),
  'fails in a gather': async (child) => (await child.gather(['film'], { timeout: 1 }))[0],
};

describe('a durable parent', { concurrency: true }, () => {
  it('runs the code around a slow child once', async (t) => {
    const { queue, serve } = await startQueues(t);
    const runs = [];
    const asking = new Set();
    const review = queue('review', async (text) => {
      if (text !== 'easy') {
        asking.add(context().jobId);
        await receive('verdict');
      }
      return text;
    });
    function openTicket(kind) {
      runs.push(kind);
      return review(kind);
    }
    function accept(_, text) {
      runs.push(`accept ${text}`);
      return true;
    }
    const inStep = step(openTicket, { name: 'openTicket' });
    const programs = {
      handler: openTicket,
      step: inStep,
      'step beside a wait': (kind) => Promise.all([inStep(kind), receive('approval')]),
      'accept beside a wait': () => Promise.all([review.gather(['easy', 'hard'], { accept }), receive('approval')]),
    };
    const parent = queue('parent', (kind) => programs[kind](kind), { replayTimeout: LIMIT_SECONDS });
    const alone = [await parent.send('handler'), await parent.send('step')];
    const besideAWait = [await parent.send('step beside a wait'), await parent.send('accept beside a wait')];
    serve();
    await eventually(() => asking.size === 4);
    for (const job of besideAWait) {
      await waitUntilReceiving(job);
      await job.send('approval', true);
    }
    await sleep(LONG_WAIT_MS);
    for (const jobId of asking) await review.job(jobId).send('verdict', true);
    await Promise.all([...alone, ...besideAWait].map(resultOf));
    assert.deepEqual(runs.toSorted(), ['accept easy', 'accept hard', 'handler', 'step', 'step beside a wait']);
  });

  it('keeps its limits while it waits', async (t) => {
    const { rs, queue, serve } = await startQueues(t);
    await rs.setup({ slots: { staging: { max: 1 } }, limits: { starts: { max: 1, per: 'hour' } } });
    const signOff = queue('sign-off', () => receive('approval'));
    const entered = [];
    function deploy({ kind }) {
      entered.push(kind);
      return signOff('release');
    }
    function send(kind, count, options, handler = deploy) {
      const parent = queue(kind, handler, options);
      return Promise.all(range(count).map((number) => parent.send({ kind, number })));
    }
    const deployInSlot = rs.slots('wrapper', deploy, { max: 1, lease: '10m' });
    const jobs = [
      ...(await send('slots', 2, { slots: 'staging' })),
      ...(await send('wrapper', 2, {}, (release) => deployInSlot(release))),
      ...(await send('concurrency', 2, { concurrency: 1 })),
      ...(await send('partition', 3, { partition: () => 'acme', perPartition: 2 })),
      ...(await send('limit', 1, { limit: 'starts' })), // a second start would wait for an hour
    ];
    const [timed] = await send('timeout', 1, { timeout: LIMIT_SECONDS, attempts: 1 });
    const admitted = ['concurrency', 'limit', 'partition', 'partition', 'slots', 'timeout', 'wrapper'];
    serve();
    await eventually(() => entered.length >= admitted.length);
    await sleep(LONG_WAIT_MS);
    assert.deepEqual(entered.toSorted(), admitted);
    await assert.rejects(resultOf(timed), { name: 'TaskFailedError', message: /timeout/ });
    await (await signOff.send('release')).send('approval', true);
    for (const job of jobs) assert.equal(await resultOf(job), true);
  });

  it('finishes without a child that lost a race', async (t) => {
    const { queue, serve } = await startQueues(t);
    const starts = [];
    const supplier = queue('supplier', (name) => (name === 'fast' ? name : receive('never')));
    const parent = queue('parent', async (rival) => {
      starts.push(rival);
      if (rival === 'timer') return Promise.race([supplier('slow'), sleep(LONG_WAIT_MS, 'fallback')]);
      const children = [await supplier.send('slow'), await supplier.send('fast')];
      const first = await Promise.race(children.map((job) => job.result()));
      await sleep(LONG_WAIT_MS); // work outside a step, while the other result is still open
      return first;
    });
    const jobs = [await parent.send('child'), await parent.send('timer')];
    serve();
    assert.deepEqual(await Promise.all(jobs.map(resultOf)), ['fast', 'fallback']);
    assert.deepEqual(starts.toSorted(), ['child', 'timer']);
  });

  it('answers the child that it awaits', async (t) => {
    const { queue, serve } = await startQueues(t);
    const child = queue('child', async () => {
      await receive('start');
      await job.send('question', context().jobId);
      return receive('answer');
    });
    const answer = async () => child.job(await receive('question')).send('answer', 'answered');
    const handle = async (topic) => (await Promise.all([child(topic), answer()]))[0];
    // If an open result counted as work, the parent would read the question only after `replayTimeout`.
    const job = await queue('parent', handle, { replayTimeout: '1h' }).send('tides');
    serve();
    await waitUntilReceiving(job);
    await (await child.send('tides')).send('start', true);
    assert.equal(await resultOf(job), 'answered');
  });

  for (const [name, poll] of Object.entries(POLLS)) {
    it(`finishes, and its child starts once, if it ${name}`, async (t) => {
      const { queue, serve } = await startQueues(t);
      const rendered = deferred();
      let renders = 0;
      let polls = 0;
      function render() {
        renders++;
        return rendered.promise;
      }
      async function handle() {
        if (renders > 0) polls++;
        const video = await poll(child);
        if (video === null) throw new RetryLater(0.2);
        return video;
      }
      const child = queue('child', render, { durable: false });
      const job = await queue('parent', handle, { attempts: 100, backoff: 0 }).send('order');
      serve();
      await eventually(() => polls >= 3);
      rendered.resolve('video');
      assert.equal(await resultOf(job), 'video');
      assert.equal(renders, 1);
    });
  }
});

describe('a job that is not durable', () => {
  it('succeeds with a partial result at its cap if its queue allows that', async (t) => {
    const { rs, queue, serve } = await startQueues(t);
    const body = JSON.stringify({ model: 'gpt-4o', max_tokens: 50, messages: [{ role: 'user', content: 'tides' }] });
    const choices = [{ message: { role: 'assistant', content: 'a finding' }, finish_reason: 'stop' }];
    const usage = { prompt_tokens: 9, completion_tokens: 200_000 }; // $2
    const meter = new Meter('llm', {
      budgets: { request: { limit: 1, per: 'run' } },
      provider: 'openai',
      runstate: rs,
      fetch: async () => Response.json({ choices, usage }),
    });
    async function research() {
      const findings = [];
      while (findings.length < 2) {
        const reply = await meter.fetch('http://provider.test/v1/chat/completions', { method: 'POST', body });
        if (reply.status === 402) return { partial: findings };
        findings.push((await reply.json()).choices[0].message.content);
      }
      return { complete: findings };
    }
    const job = await queue('research', research, { durable: false, failAtCap: false }).send('tides');
    serve();
    assert.deepEqual(await resultOf(job), { partial: ['a finding'] });
  });
});
