// Work in a queue or a limiter that jobs share. These tests depend on the state of the process, so they run in order.

import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { consumeCallback } from '@langchain/core/callbacks/promises';
import { AsyncCaller } from '@langchain/core/utils/async_caller';
import {
  ask,
  callThrough,
  context,
  Meter,
  NonRetryableError,
  receive,
  receiveAny,
  step,
  use,
} from 'runstate-cluster-sdk';
import { test } from '../durable/scene.js';
import { forever } from '../queues/helpers.js';
import { deferred, eventually, HANG_SECONDS } from '../support/server.js';
import { useTimings } from '../support/timings.js';

const CHAT = 'http://provider.test/v1/chat/completions';
const CUSTOMERS = ['ann', 'bob', 'cy', 'di'];
const commonJs = createRequire(import.meta.url)('@langchain/core/utils/async_caller');

/** Returns a limiter with one slot, which starts each task in the context of the one before it. */
function ownLimiter() {
  const waiting = [];
  async function drain() {
    for (; waiting.length > 0; waiting.shift()) await waiting[0]();
  }
  return (task) => void (waiting.push(task) === 1 && drain());
}

/** Each returns a function that runs work in a limiter with one slot. */
const LIMITERS = {
  "LangChain's ES module": () => AsyncCaller.prototype.call.bind(new AsyncCaller({ maxConcurrency: 1 })),
  "LangChain's CommonJS file": () => {
    const caller = new commonJs.AsyncCaller({ maxConcurrency: 1 });
    return (work) => caller.callWithOptions({}, work);
  },
  "LangChain's callbacks": () => (work) => new Promise((resolve) => consumeCallback(() => work().then(resolve), false)),
  callThrough: () => callThrough.bind(undefined, ownLimiter()),
};

function post(content) {
  return { method: 'POST', body: JSON.stringify({ model: 'm', max_tokens: 1, messages: [{ role: 'user', content }] }) };
}

/** Returns a function that calls a model for $1, with a cap of $1 for each customer. */
function cappedModel({ rs }) {
  const fetch = async (_, { body }) => {
    const message = { role: 'assistant', content: `The balance of ${JSON.parse(body).messages[0].content}.` };
    const usage = { prompt_tokens: 0, completion_tokens: 1 };
    return Response.json({ choices: [{ message, finish_reason: 'stop' }], usage });
  };
  const budgets = { paid: { limit: '1', by: 'customer' } };
  const meter = new Meter('paid', { budgets, prices: { m: { input: 0, output: 1_000_000 } }, fetch, runstate: rs });
  return async (content, headers) => {
    const response = await meter.fetch(CHAT, { ...post(content), headers });
    return (await response.json()).choices[0].message.content;
  };
}

const runOf = ({ rs }, customer) => rs.child('customer', { key: customer, tags: { customer } });
const sendFor = (s, queue, customer, text = customer) => use(runOf(s, customer), () => queue.send(text));

for (const [name, createLimiter] of Object.entries(LIMITERS)) {
  test(`each job has its own stream, history and bill behind ${name}`, async (s) => {
    const model = cappedModel(s);
    const limit = createLimiter();
    const allQueued = deferred();
    const queued = new Set();
    const answer = (customer) => {
      const reply = limit(() => allQueued.promise.then(() => model(customer)));
      if (queued.add(customer).size === CUSTOMERS.length) allQueued.resolve();
      return reply.then(async (text) => (await ask(text)) && text);
    };
    const queue = s.define(answer, { isAgent: true, stream: true });
    const jobs = await Promise.all(CUSTOMERS.map((customer) => sendFor(s, queue, customer)));
    s.serve();
    for (const [at, customer] of CUSTOMERS.entries()) {
      const [question] = await eventually(() => jobs[at].questions().then((open) => open.length > 0 && open));
      await question.answer(true);
      assert.equal(await jobs[at].result({ timeout: HANG_SECONDS }), question.data);
      let streamed = '';
      for await (const piece of jobs[at].stream()) streamed += piece.kind === 'model' ? piece.text : '';
      const text = `The balance of ${customer}.`;
      assert.deepEqual([question.data, streamed, Number(await runOf(s, customer).spent('paid'))], [text, text, 1]);
    }
    assert.deepEqual(s.server.warnings, []);
  });

  test(`a customer at its cap keeps no slot of ${name}, and its handler does not continue`, async (s) => {
    const model = cappedModel(s);
    const limit = createLimiter();
    const answer = (text) => limit(() => model(text)).finally(() => s.effects.push(text));
    const queue = s.define(answer, { isAgent: true });
    s.serve();
    await (await sendFor(s, queue, 'ann', 'first')).result({ timeout: HANG_SECONDS });
    await assert.rejects(
      (await sendFor(s, queue, 'ann', 'capped')).result({ timeout: HANG_SECONDS }),
      /BudgetExceededError/,
    );
    assert.equal(await (await sendFor(s, queue, 'bob')).result({ timeout: HANG_SECONDS }), 'The balance of bob.');
    assert.deepEqual(s.effects, ['first', 'bob']);
  });
}

for (const name of ["LangChain's ES module", 'callThrough']) {
  test(`a replay takes a slot of ${name} only for a new call`, async (s) => {
    const limit = LIMITERS[name]();
    const otherJob = deferred();
    const program = async () => {
      const old = await limit(() => s.act('old'));
      const added = s.again && limit(() => s.act('new')); // this branch begins during the replay
      await receive('ok');
      s.effects.push('replayed');
      return [old, await added];
    };
    await s.start(program);
    await s.pause();
    s.again = true;
    void limit(() => otherJob.promise);
    await s.job.send('ok', true);
    const result = s.finish();
    await eventually(() => s.effects.includes('replayed'));
    await sleep(100);
    s.effects.push('freed');
    otherJob.resolve();
    assert.deepEqual(await result, ['did old', 'did new']);
    assert.deepEqual(s.effects, ['old', 'replayed', 'freed', 'new']);
  });
}

it('callThrough passes on the errors of the work and of the queue', async () => {
  const limit = ownLimiter();
  await assert.rejects(callThrough(limit, assert.fail), /Failed/);
  assert.equal(await callThrough(limit, () => 'next'), 'next');
  const drop = () => Promise.reject(new Error('dropped'));
  await assert.rejects(callThrough(drop, forever), /dropped/);
  await assert.rejects(callThrough(limit, forever()), /callThrough: expected a function/);
});

test('an idle job is reported only once an unbound model call has been interrupted', async (s) => {
  useTimings({ idleHandlerMs: 50 });
  const model = cappedModel(s);
  const queue = s.define((text) => (text.startsWith('idle') ? sleep(200) : model(text)), { isAgent: true });
  s.serve();
  const run = async (text) => (await sendFor(s, queue, 'ann', text)).result({ timeout: HANG_SECONDS }).catch(() => {});
  for (const text of ['first', 'idle']) await run(text);
  assert.deepEqual(s.server.warnings, []);
  for (const text of ['capped', 'idle again']) await run(text);
  assert.equal(s.warned('an interrupted model call may have kept the slot'), 1);
});

for (const hasSucceeded of [true, false]) {
  test(`a model call in the context of an ended job is reported only if that has succeeded: ${hasSucceeded}`, async (s) => {
    const hasEnded = deferred();
    const wasRefused = deferred();
    await s.run(() => {
      void hasEnded.promise.then(() => s.meter.fetch(CHAT, post('bob'))).then(wasRefused.resolve);
      if (!hasSucceeded) throw new NonRetryableError('a bug');
    });
    hasEnded.resolve();
    await wasRefused.promise;
    assert.deepEqual([s.warned(`it belongs to job ${s.job.id}`), s.paid], [Number(hasSucceeded), [0, 0]]);
  });
}

test('the loser of a race stops at its next model call without a warning', async (s) => {
  const hasWon = deferred();
  const wasRefused = deferred();
  const lose = async () => {
    await step(() => hasWon.promise, { name: 'search' })();
    wasRefused.resolve(s.meter.fetch(CHAT, post('loser')));
  };
  await s.run(() => Promise.any([lose(), s.work('winner', 0)]).finally(hasWon.resolve));
  await wasRefused.promise;
  assert.deepEqual([s.server.warnings, s.paid], [[], [0, 0]]);
});

const WAITS = { ask: () => ask('Refund?'), receive: () => receive('ok'), receiveAny: () => receiveAny(['ok']) };

for (const [verb, wait] of Object.entries(WAITS)) {
  test(`a durable job fails for good if it calls ${verb} under once`, async (s) => {
    const refund = s.rs.once(wait, { name: 'refund' });
    const solve = () => (s.effects.push('attempt'), refund().catch(() => s.act('refunded')));
    assert.match(await s.run(solve), new RegExp(`${verb} was called in a \`once\` function`));
    assert.deepEqual(s.effects, ['attempt']);
  });
}

for (const [call, tool, warning] of [
  ['a step', (s) => s.act('refund'), "step 'act' is not recorded, because its caller belongs to no job"],
  ['a model call', (s) => s.ask('ann'), "a call of meter 'llm' is not recorded"],
  ['a question', () => WAITS.ask().catch(() => {}), 'ask was refused, because its caller belongs to no job'],
]) {
  test(`${call} without a job is reported beside a durable job, unless it is meant for a run`, async (s) => {
    await tool(s);
    const finish = deferred();
    await s.start(() => (s.effects.push(context().jobId), finish.promise));
    s.serve();
    await eventually(() => s.effects.includes(s.job.id));
    await use(s.rs, () => Promise.all([s.act('visit'), s.ask('bob')]));
    assert.deepEqual(s.server.warnings, []);
    await tool(s);
    assert.deepEqual([s.warned(warning), s.server.warnings.length], [1, 1]);
    finish.resolve();
  });
}
