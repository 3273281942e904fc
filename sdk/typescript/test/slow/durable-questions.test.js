// Questions through failures, deploys and races, and the lists in which clients find them.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { ask, context, receive, Runstate, step } from 'runstate-cluster-sdk';
import { Store } from '../../dist/durable/history/store.js';
import { STUCK, test } from '../durable/scene.js';
import { deferred, eventually, HANG_SECONDS, range } from '../support/server.js';
import { useTimings } from '../support/timings.js';

const dataOf = (questions) => questions.map(({ data }) => data);
const firstQuestion = async ({ rs }) => (await rs.questions())[0];
const namesOf = async ({ job }) => (await job.steps()).map(({ name }) => name.replace(/^qst_[0-9a-f]{32}$/, 'ID'));

/** Fails a job in a `notify` that is a step. Returns the keys of its calls, of which only the first throws. */
async function failToNotify(scene) {
  const keys = [];
  const mail = () => {
    if (keys.push(context().key) === 1) throw new Error('the mail server is down');
  };
  const notify = step(mail, { name: 'mail' });
  const program = () => ask('Pay 5?', { timeout: '1h', notify }).catch(() => 'caught');
  assert.match(await scene.run(program, { attempts: 1 }), /^failed: .*the mail server is down/);
  return keys;
}

describe('notify', () => {
  test('gets the question as it is listed, and can answer it', async (scene) => {
    const data = { text: 'Pay 5?', order: 2n ** 63n + 1n };
    let given, listed;
    const notify = async (question) => {
      given = question;
      listed = await scene.rs.question(question.id);
      await question.answer({ amount: 4 }, { by: 'ada@example.com' });
    };
    const program = () => ask(data, { timeout: '3d', notify: step(notify, { name: 'mail' }) });
    assert.deepEqual(await scene.run(program, { keepHistory: '1d' }), { amount: 4 });
    assert.deepEqual({ ...given, since: listed.since }, listed);
    assert.deepEqual(await namesOf(scene), ['ID', 'notify', 'mail', `message:${given.id}`]);
    const [{ answeredBy, content }] = await scene.job.steps({ content: true });
    assert.deepEqual(content, { topic: given.id, result: { amount: 4 }, question: data });
    const closed = await scene.rs.question(given.id);
    assert.deepEqual([closed.state, closed.answeredBy, answeredBy], ['answered', 'ada@example.com', 'ada@example.com']);
  });

  test('fails the attempt with its error, and runs again with its key', async (scene) => {
    const keys = await failToNotify(scene);
    await scene.job.retry();
    await scene.pause();
    await (await firstQuestion(scene)).answer(true);
    assert.deepEqual([await scene.finish(), keys], [true, [keys[0], keys[0]]]);
  });

  for (const [what, close, result] of [
    ['been answered', async (scene) => (await firstQuestion(scene)).answer(true), true],
    ['expired', (scene) => scene.server.advance(3602), null],
  ]) {
    test(`does not run again for a question that has ${what}`, async (scene) => {
      const keys = await failToNotify(scene);
      await close(scene);
      await scene.job.retry();
      assert.deepEqual([await scene.finish(), keys.length], [result, 1]);
    });
  }

  for (const isAdded of [true, false]) {
    test(`can be ${isAdded ? 'added' : 'removed'} by a deploy`, async (scene) => {
      const program = (notifies) => async () => {
        const options = { notify: notifies ? ({ data }) => scene.effects.push(data) : undefined };
        return [await ask('Pay 5?', options), await ask('Pay 6?', options)];
      };
      await scene.start(program(!isAdded));
      await scene.pause();
      scene.define(program(isAdded));
      await (await firstQuestion(scene)).answer(true);
      await scene.pause();
      await (await firstQuestion(scene)).answer(false);
      assert.deepEqual([await scene.finish(), scene.effects], [[true, false], [isAdded ? 'Pay 6?' : 'Pay 5?']]);
    });
  }

  test('keeps the deadline of its question if it outlasts the pause of another branch', async (scene) => {
    const notify = () => scene.work('mail', 1000);
    await scene.start(() => Promise.all([receive('chat'), ask('Pay 5?', { timeout: '1h', notify })]), STUCK);
    await scene.pause();
    await scene.server.advance(3602);
    await eventually(async () => (await scene.job.status()).state !== 'delayed');
    await scene.pause();
    assert.equal((await scene.job.steps()).find(({ name }) => name.startsWith('qst_')).state, 'timed_out');
  });
});

describe('an answer', () => {
  test('that arrives just before the record of the timeout wins, and costs no attempt or result', async (scene, t) => {
    const { proxy, client } = await scene.proxied();
    const { transport } = Runstate.runOf(client).space.connection;
    const clusterTime = transport.clusterTime.bind(transport);
    let aheadMs = 0;
    t.mock.method(transport, 'clusterTime', async () => (await clusterTime()) + aheadMs);
    // The step ends at the worker's last read, so its result shares the refused request.
    const hasRead = deferred();
    const { nextMessage } = Store.prototype;
    t.mock.method(Store.prototype, 'nextMessage', function (...args) {
      hasRead.resolve();
      return nextMessage.apply(this, args);
    });
    const lookUp = step(() => hasRead.promise.then(() => scene.effects.push('look up')), { name: 'lookUp' });
    const notify = () => (aheadMs = 7_200_000);
    const program = () => Promise.all([lookUp(), ask('Pay 5?', { timeout: '1h', notify })]);
    let refused;
    proxy.fault = async ({ body }) => {
      if (refused || !/"kind":"outcome","name":"qst_/.test(body)) return;
      refused = body;
      await (await firstQuestion(scene)).answer(true);
    };
    const queue = client.queue('tickets', program, { durable: true, attempts: 1 });
    scene.serve({}, client);
    assert.deepEqual(await queue('x', { timeout: HANG_SECONDS }), [1, true]);
    assert.match(refused, /"kind":"outcome","name":"lookUp"/);
    assert.deepEqual([scene.effects, scene.server.warnings], [['look up'], []]);
  });

  test('reaches only the second of two waits on a topic', async (scene) => {
    const queue = await scene.start(() => Promise.all([receive('ok'), receive('ok')]), { attempts: 1 });
    await scene.pause();
    await assert.rejects((await queue.waiting())[0].answer(true, { topic: 'ok' }), /2 waits or topics on topic 'ok'/);
    const [, { number }] = await scene.job.steps();
    await scene.server.http('POST', `/tasks/${scene.job.id}/send`, { topic: 'ok', step: number, data: 'second' });
    await scene.pause();
    await (await queue.waiting())[0].answer('first', { by: 'ada' });
    assert.deepEqual(await scene.finish(), ['first', 'second']);
  });

  test('interrupts a gather whose job waits for the reply', async (scene) => {
    useTimings({ pauseCheckMs: 20, messagePollMs: 50 });
    const replied = deferred();
    const helpers = scene.rs.queue('helpers', () => replied.promise);
    const reply = async () => replied.resolve(await ask('Which region?'));
    await scene.start(async () => (await Promise.all([helpers.gather([1]), reply()]))[0]);
    const finished = scene.finish();
    await (await eventually(() => firstQuestion(scene))).answer('eu');
    assert.deepEqual(await finished, ['eu']);
  });
});

describe('the lists of questions', () => {
  test("have a job's sub-agents, and nothing of another customer", async ({ rs, serve }) => {
    const clerks = rs.agent('clerks', (customer) => ask(`Pay for ${customer}?`));
    const leads = rs.agent('leads', (customer) => Promise.all([ask('Go on?'), clerks(customer)]));
    const [acme, globex] = ['acme', 'globex'].map((key) => rs.child('customer', { key }));
    const job = await rs.use(acme, () => leads.send('acme'));
    await rs.use(globex, () => clerks.send('globex'));
    serve();
    await eventually(async () => (await rs.questions()).length === 3);
    const own = await rs.use(acme, () => job.questions());
    assert.deepEqual(dataOf(own), ['Go on?', 'Pay for acme?']);
    assert.deepEqual([own[0].job.id, await acme.questions({ limit: 1 })], [job.id, [own[0]]]);
    await rs.use(globex, async () => {
      assert.deepEqual([dataOf(await clerks.questions()), await leads.questions()], [['Pay for globex?'], []]);
      await assert.rejects(rs.question(own[0].id), { name: 'NotFoundError' });
      await assert.rejects(job.questions(), { name: 'NotFoundError' });
    });
  });

  test('lose that of a sub-agent that a retry from a step has discarded', async ({ rs, serve }) => {
    const drafts = ['draft 1', 'draft 2'];
    const write = step(() => drafts.shift(), { name: 'write' });
    const publishers = rs.agent('publishers', (draft) => ask(draft));
    const job = await rs.agent('leads', async () => publishers.gather([await write()])).send('tides');
    const questionAbout = async (draft) => (await job.questions()).find(({ data }) => data === draft);
    serve();
    const old = await eventually(() => questionAbout('draft 1'));
    await job.cancel();
    await job.retry({ fromStep: 1 });
    const current = await eventually(() => questionAbout('draft 2'));
    assert.deepEqual(dataOf(await job.questions()), ['draft 2']);
    await assert.rejects(old.answer('approved'), { name: 'ConflictError' });
    await current.answer('approved');
    assert.deepEqual(await job.result(), ['approved']);
  });

  test('do not have any wrong ID that a link may carry', async ({ rs }) => {
    for (const id of ['qst_1', '', '..', 'a/b', 'é', 'q'.repeat(300), null]) {
      await assert.rejects(rs.question(id), { name: 'NotFoundError' });
    }
  });

  test('have all of many large drafts that were asked at once', async (scene) => {
    const drafts = range(40).map((number) => `${number} ${'"'.repeat(16_000)}`);
    await scene.start(() => Promise.all(drafts.map((draft) => ask(draft))), { attempts: 1 });
    await scene.pause();
    assert.deepEqual(dataOf(await scene.job.questions()), drafts);
  });
});

describe('a replay check', () => {
  const check = async ({ rs }) => {
    const { passed, diverged, unchecked } = await rs.checkReplay({ progress: false });
    return [passed, ...[...diverged, ...unchecked].map(({ cause }) => cause)];
  };

  for (const notifies of [false, true]) {
    test(`passes open and answered questions ${notifies ? 'with' : 'without'} notify`, async (scene) => {
      let amount = 5;
      const notify = notifies ? ({ data }) => scene.effects.push(data) : undefined;
      await scene.start(async () => [await ask(`Pay ${amount}?`, { notify }), await ask('Close?', { notify })], STUCK);
      await scene.pause();
      assert.deepEqual(await check(scene), [1]);
      await (await firstQuestion(scene)).answer(true);
      assert.deepEqual(await check(scene), [1]);
      await scene.pause();
      assert.deepEqual(await check(scene), [1]);
      amount = 900;
      assert.match((await check(scene))[1], /The question has changed/);
      amount = 5;
      await (await firstQuestion(scene)).answer(false);
      scene.serve({ checkReplay: true, shutdownTimeout: HANG_SECONDS });
      assert.deepEqual(await scene.job.result({ timeout: HANG_SECONDS }), [true, false]);
      assert.deepEqual([scene.effects, scene.server.warnings], [notifies ? ['Pay 5?', 'Close?'] : [], []]);
    });
  }

  test('passes a question whose notification has yet to succeed', async (scene) => {
    const keys = await failToNotify(scene);
    await scene.job.retry();
    assert.deepEqual(await check(scene), [1]);
    await (await firstQuestion(scene)).answer(true);
    assert.deepEqual([await check(scene), keys.length], [[1], 1]);
  });
});
