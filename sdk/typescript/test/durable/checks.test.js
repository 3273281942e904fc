// `serve({ checkReplay: true })` and `checkReplay()`.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { AuthError, context, jobVersion, receive, reportCost, RetryLater, step } from 'runstate-cluster-sdk';
import { NO_MODEL_CALL } from '../../dist/durable/history/divergence.js';
import { forever } from '../queues/helpers.js';
import { withSteadyClock } from '../support/clocks.js';
import { eventually, HANG_SECONDS } from '../support/server.js';
import { STUCK, test } from './scene.js';

/** Returns the result of a program on a worker that checks it, or the text of its failure. */
async function checked(scene, program, options) {
  await scene.start(program, options);
  await scene.job.send('ok', true);
  scene.serve({ checkReplay: true, shutdownTimeout: HANG_SECONDS });
  return scene.job.result({ timeout: HANG_SECONDS }).catch((error) => error.message);
}

describe('the check before a job succeeds', { concurrency: true }, () => {
  test('runs the handler twice, but nothing else', async (s) => {
    const [starts, lookUp] = [[], s.rs.once((note) => s.effects.push(note), { name: 'look_up' })];
    const cursors = new Set();
    const program = async () => {
      starts.push(context().jobId);
      cursors.add(await s.rs.emit('progress'));
      await s.rs.emit('start', { number: starts.length });
      await s.agent('ticket');
      const result = [await lookUp('customer'), await receive('ok')];
      await s.rs.finish();
      return result;
    };
    assert.deepEqual(await checked(s, program), [4, true]);
    assert.deepEqual([starts, s.effects.length, s.paid, s.server.warnings], [[s.job.id, s.job.id], 4, [4, 0], []]);
    const { events } = await s.server.http('GET', '/events');
    const count = (wanted) => events.filter(({ type }) => type === wanted).length;
    assert.deepEqual([count('progress'), count('start'), cursors.size], [1, 1, 1]);
  });

  for (const [what, call, expected] of [
    [
      'returns another result',
      (_, start) => ({ seat: start }),
      /DivergedError: checkReplay: .* returns \{"seat":1\} instead of \{"seat":0\}/,
    ],
    ['changes a step', (s, start) => s.act(start), /did not repeat step 'act' \(record 1\)/],
    [
      'changes its tail',
      (s, start) => s.ask('draft', `${start}`),
      /did not repeat the call of model 'gpt-4o' \(record 1\)/,
    ],
    ['adds a step', (s, start) => start && s.act(1), /comes to step 'act', which has no record/],
    ['throws', (_, start) => assert.equal(start, 0), /throws AssertionError/],
  ]) {
    test(`fails a job whose replay ${what}`, async (s) => {
      let starts = 0;
      const options = what.startsWith('changes') ? STUCK : {};
      assert.match(await checked(s, () => call(s, starts++), options), expected);
      assert.deepEqual([starts, s.effects.length + s.paid[0] <= 1], [2, true]);
    });
  }

  test('warns of a job that it cannot check', async (s) => {
    assert.equal(await checked(s, () => s.rs.together('all', 1)), null);
    assert.equal(s.warned(`cannot check job ${s.job.id}`), 1);
  });
});

async function reader({ server }, permissions = ['read', 'content']) {
  return server.client({ apiKey: (await server.http('POST', '/keys', { permissions })).key, run: 'elsewhere' });
}

/** Checks the scene's job with another handler, and a key that can only read. */
async function deploy(scene, program, options) {
  const other = await reader(scene);
  other.queue('tickets', program, { durable: true, replayTimeout: HANG_SECONDS, ...options });
  return withSteadyClock(() => other.checkReplay({ progress: false }));
}

async function park(scene, program, options) {
  await scene.start(program, options);
  await scene.pause();
  scene.again = true;
}

describe('the check before a deploy', { concurrency: true }, () => {
  test('passes safe changes, and leaves the job as it was', async (s) => {
    const program = async () => (await s.agent('ticket'), await receive('ok'), s.again && s.act('after the wait'));
    await park(s, program);
    const observe = async () => [
      await s.job.status(),
      await s.job.steps(),
      [...s.effects],
      [...s.paid],
      [...s.server.warnings],
    ];
    const before = await observe();
    assert.deepEqual(await deploy(s, program), {
      ok: true,
      passed: 1,
      diverged: [],
      unchecked: [],
      versions: { tickets: { 1: 1 } },
    });
    assert.deepEqual(await observe(), before);
  });

  test('reports a change with its cause', async (s) => {
    const program = async () => (
      await s.act(await s.ask('draft', s.again ? 'Ticket: 17' : 'Ticket 17')),
      receive('ok')
    );
    await park(s, program);
    const {
      ok,
      diverged: [{ jobId, queue, cause }],
    } = await deploy(s, program, STUCK);
    assert.deepEqual([ok, jobId, queue], [false, s.job.id, 'tickets']);
    assert.match(cause, /The call that came instead differs in: message 1 \(user\)\.$/);
  });

  for (const [change, expected] of [
    [undefined],
    ['step', /did not repeat the wait for 'legal'/],
    ['error', /throws before its last record: TypeError/],
  ]) {
    test(`enters each of several waiting steps, with ${change ? `a new ${change}` : 'no change'}`, async (s) => {
      const approve = async (who) => {
        if (s.again && who === 'legal' && change)
          await sleep(300).then(() => s[change === 'step' ? 'act' : 'missing']('log'));
        await receive(who);
        s.effects.push('paid');
      };
      const program = () => Promise.all(['finance', 'legal'].map((who) => step(approve, { name: 'approve' })(who)));
      await park(s, program);
      const { diverged, unchecked } = await deploy(s, program, STUCK);
      assert.deepEqual(
        [diverged.map(({ cause }) => expected.test(cause)), unchecked, s.effects],
        [change ? [true] : [], [], []],
      );
    });
  }

  for (const where of ['the handler', 'a step', 'a step without records']) {
    test(`never runs the code after the last record of a running job, in ${where}`, async (s) => {
      const pay = async () => {
        if (!where.endsWith('records')) await receive('ok');
        s.effects.push('paid');
        await forever();
      };
      const program = where === 'the handler' ? pay : step(pay, { name: 'pay' });
      await s.start(program);
      await s.job.send('ok', true);
      s.serve();
      await eventually(() => s.effects.length > 0);
      assert.deepEqual([(await deploy(s, program)).passed, s.effects], [1, ['paid']]);
    });
  }

  test('tries versions, and counts the jobs of each', async (s) => {
    const program = (since) => async () => (await s.act(jobVersion() >= since ? 'new' : 'old'), receive('ok'));
    const ids = [];
    // The second deploy has forgotten its version.
    for (const [version, since] of [
      [1, 2],
      [1, 1],
      [2, 2],
    ]) {
      s.job = await s.server.client().queue('tickets').send(ids.length);
      s.rs = s.server.client();
      s.rs.queue('tickets', program(since), { durable: true, version });
      ids.push(s.job.id);
      await s.pause();
    }
    const { passed, versions } = await deploy(s, program(2), { version: 2, ...STUCK });
    assert.deepEqual([passed, versions], [3, { tickets: { 1: 1, 2: 2 } }]);
    const { diverged } = await deploy(s, program(2), STUCK);
    assert.deepEqual(diverged.map(({ jobId }) => jobId).sort(), ids.slice(1));
    assert.ok(diverged.some(({ cause }) => cause === 'it waits for a worker with at least version 2.'));
  });

  test('takes no capacity, and reads stored results', async (s) => {
    const define = (rs) => {
      const lookUp = rs.once(() => (s.effects.push('once'), 'acme'), { name: 'look_up' });
      const handle = async () => {
        reportCost(0.5);
        await rs.take('searches');
        await rs.sleep('nap', 0);
        await rs.emit('progress');
        await s.act(await lookUp());
        await receive('ok');
      };
      const limited = rs.limit('searches', rs.slots('browsers', handle, { max: 1 }), { max: 2, per: '1h' });
      return rs.queue('tickets', rs.budget('llm', limited, { limit: 10, reserve: 1 }), { durable: true });
    };
    s.job = await define(s.rs).send('x');
    await s.pause();
    const other = await reader(s);
    define(other);
    assert.deepEqual([(await other.checkReplay({ progress: false })).passed, s.effects], [1, ['once', 'acme']]);
  });

  for (const [what, action, expected] of [
    ['a write', (s) => s.rs.together('all', 1), 'its handler sends PUT /barriers/by-name/all outside a step'],
    [
      'a new once key',
      (s) => s.rs.once(() => s.effects.push('once'), { name: 'new' })(),
      "needs a new result of once 'new'",
    ],
    [
      'an upload',
      (s) => s.meter.fetch('http://provider.test/v1/files', { method: 'POST' }),
      'its handler uses POST /v1/files',
    ],
    ['a hang', forever, "makes no progress before the wait for 'ok' (record 1)"],
    ['a postponement', () => Promise.reject(new RetryLater(0)), "pauses before the wait for 'ok' (record 1)"],
  ]) {
    test(`leaves a job unchecked after ${what}`, async (s) => {
      const program = async () => (s.again && (await action(s)), receive('ok'));
      await park(s, program);
      const { ok, diverged, unchecked } = await deploy(s, program, action === forever ? STUCK : {});
      assert.deepEqual([ok, diverged, s.effects], [false, [], []]);
      assert.ok(unchecked[0].cause.includes(expected), unchecked[0].cause);
    });
  }

  test('shows its progress, and limits its concurrency', async (s, t) => {
    let [running, most] = [0, 0];
    const handle = async (number) => {
      most = Math.max(most, ++running);
      await sleep(10);
      running--;
      await receive(number ? 'ok' : `ok ${Number(s.again)}`);
    };
    const queue = s.rs.queue('tickets', handle, { durable: true, concurrency: 4, ...STUCK });
    const jobs = await Promise.all([0, 1, 2, 3, 4, 5].map((number) => queue.send(number)));
    for (s.job of jobs) await s.pause();
    await Promise.all([queue.send('not begun'), s.job.cancel()]);
    [s.again, most] = [true, 0];
    const write = t.mock.method(process.stderr, 'write', () => true);
    await withSteadyClock(() => s.rs.checkReplay({ concurrency: 2 }));
    assert.ok(most <= 2);
    assert.deepEqual(
      write.mock.calls.map(({ arguments: [text] }) => text.replace('checkReplay: ', '').trim()),
      [
        "replaying the unfinished jobs. This runs their handlers' code, including tools that are not steps",
        `job ${jobs[0].id} of queue 'tickets' would not resume: the handler did not repeat the wait for 'ok 0' (record 1) ` +
          `within 0.5 s. It came to the wait for 'ok 1' instead. ${NO_MODEL_CALL}`,
        "jobs of queue 'tickets': 5 of version 1",
        '4 passed, 1 diverged, 0 unchecked',
        'keep the code without RUNSTATE_BUILD for 1 job',
        'with RUNSTATE_BUILD, such jobs wait for their build. See "Deploying changes" in the manual',
      ],
    );
  });

  test('needs a durable queue and the permission content', async (s) => {
    await park(s, () => receive('ok'));
    const other = await reader(s, ['work', 'read']);
    other.queue('plain', () => {});
    await assert.rejects(other.checkReplay(), /checkReplay: no queue has durable: true/);
    other.queue('tickets', () => {}, { durable: true });
    await assert.rejects(
      other.checkReplay({ progress: false }),
      (error) => error instanceof AuthError && /`content`/.test(error.message),
    );
  });
});
