// Which sends share a job: the `key` of `send`, the sends to an agent, and the senders that repeat themselves.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { deflateSync } from 'node:zlib';
import {
  ask,
  ConfigError,
  NonRetryableError,
  NotFoundError,
  receive,
  RetryLater,
  step,
  use,
} from 'runstate-cluster-sdk';
import { eventually } from '../support/server.js';
import { start } from './helpers.js';

/** Adds an agent that returns how many jobs have run, and fails for `bad`. */
async function startWithAgent(t) {
  const started = await start(t);
  const worked = [];
  const work = (text) => {
    if (text === 'bad') throw new NonRetryableError('no such order');
    return worked.push(text);
  };
  return { ...started, worked, agent: started.rs.agent('agent', work, { concurrency: 1 }) };
}

const requestRun = (rs) => rs.child('request', { key: 'r1' });

/** Sends the inputs one after another, as one arrival of a request. */
function request(rs, queue, ...inputs) {
  return use(requestRun(rs), async () => {
    const answers = [];
    for (const input of inputs) answers.push(await queue(input));
    return answers;
  });
}

/** Returns a function that sends one input twice, and throws at its first start. */
function failingOnce(agent, error) {
  let starts = 0;
  return async (text) => {
    const answers = [await agent(text), await agent(text)];
    if (++starts === 1) throw error;
    return answers;
  };
}

describe('a producer', { concurrency: true }, () => {
  it('starts a new job with each send, call and input of a gather to an agent', async (t) => {
    const { agent, serve } = await startWithAgent(t);
    serve();
    const answers = [await (await agent.send('yes')).result(), await agent('yes')];
    assert.deepEqual([...answers, ...(await agent.gather(['yes', 'yes'])).sort()], [1, 2, 3, 4]);
  });

  it('gives visitors with one prompt their own questions', async (t) => {
    const { rs, serve } = await start(t);
    const assistant = rs.agent('assistant', async () => `statement of ${await ask('Which account?')}`);
    const jobs = { acme: await assistant.send('My statement'), globex: await assistant.send('My statement') };
    serve();
    for (const [visitor, job] of Object.entries(jobs)) {
      await (await eventually(async () => (await job.questions())[0])).answer(visitor);
      assert.equal(await job.result(), `statement of ${visitor}`);
    }
  });

  it('shares equal inputs on a queue, and on an agent with key or ttl', async (t) => {
    const { rs } = await start(t);
    const queues = [
      rs.queue('a'),
      rs.queue('b', { durable: true }),
      rs.agent('c', { key: String }),
      rs.agent('d', { ttl: '1h' }),
    ];
    for (const queue of queues) assert.equal((await queue.send('yes')).id, (await queue.send('yes')).id);
  });

  for (const verb of ['queue', 'agent']) {
    it(`names one job of a ${verb} with one input by a key`, async (t) => {
      const { rs, serve } = await start(t);
      const queue = rs[verb]('turns', String);
      const first = await queue.send('yes', { key: 17 });
      assert.notEqual((await queue.send('yes', { key: 18 })).id, first.id);
      serve();
      await first.result();
      assert.equal((await queue.send('yes', { key: '17' })).id, first.id);
      await assert.rejects(queue.send('no', { key: 17 }), { name: 'ConflictError', message: /has another input/ });
      for (const key of ['', 'k'.repeat(256), true, 1.5]) await assert.rejects(queue.send('yes', { key }), ConfigError);
    });

    it(`fails a ${verb} at once if its key has another input`, async (t) => {
      const { rs, agent, serve } = await startWithAgent(t);
      await agent.send('yes', { key: 'm1' });
      const sender = rs[verb]('senders', (text) => agent.send(text, { key: 'm1' }), { backoff: 0 });
      serve();
      await assert.rejects(sender('no'), { message: /has another input/, attempts: 1 });
    });
  }

  it('finds only the jobs in the run of use, unless within or a handler decides', async (t) => {
    const { rs, serve } = await start(t);
    const queue = rs.queue('turns');
    const acme = rs.child('customer', { key: 'acme' });
    const own = await use(acme, () => queue.send('ticket'));
    const foreign = await use(rs.child('customer', { key: 'globex' }), () => queue.send('ticket'));
    const find = async (id, ...options) => (await queue.job(id, ...options).status()).id;
    const reader = rs.queue('readers', (id) => find(id));
    const everyone = rs.run({ id: await rs.runId() });
    serve();
    await use(acme, async () => {
      assert.equal(await find(own.id), own.id);
      await assert.rejects(find(foreign.id), NotFoundError);
      assert.equal(await find(foreign.id, { within: everyone }), foreign.id);
      assert.equal(await reader(foreign.id), foreign.id);
    });
    assert.equal(await find(foreign.id), foreign.id);
  });
});

describe('in a run with a key', { concurrency: true }, () => {
  it('a repeated request gets its unfinished or failed job', async (t) => {
    const { rs, agent, serve } = await startWithAgent(t);
    const send = (text) => use(requestRun(rs), () => agent.send(text));
    assert.equal((await send('yes')).id, (await send('yes')).id);
    const failed = await send('bad');
    serve();
    await assert.rejects(failed.result());
    assert.equal((await send('bad')).id, failed.id);
  });

  it('an answered input is new in its block, needs a key in another, and is found after the end', async (t) => {
    const { rs, agent, serve } = await startWithAgent(t);
    serve();
    assert.deepEqual(await request(rs, agent, 'yes', 'yes'), [1, 2]);
    await assert.rejects(request(rs, agent, 'yes'), { name: 'ConflictError', message: /Pass key to `send`/ });
    assert.equal(await (await use(requestRun(rs), () => agent.send('yes', { key: 'm3' }))).result(), 3);
    await requestRun(rs).finish();
    assert.deepEqual(await request(rs, agent, 'yes', 'yes', 'yes'), [1, 2, 2]);
  });

  it('a resent submission whose job has succeeded is no conflict', async (t) => {
    const { server, serve, proxied } = await startWithAgent(t);
    const { proxy, client } = await proxied();
    proxy.fault = async ({ method, path, body }) => {
      if (method !== 'POST' || !path.endsWith('/tasks')) return;
      await eventually(async () => (await server.http('POST', '/tasks', JSON.parse(body))).state === 'SUCCEEDED');
    };
    serve();
    assert.deepEqual(await request(client, client.agent('agent'), 'yes'), [1]);
  });

  for (const verb of ['queue', 'agent']) {
    it(`two jobs of a ${verb} share no job of an agent`, async (t) => {
      const { rs, agent, serve } = await startWithAgent(t);
      const sender = rs[verb]('senders', () => agent('run the tests'));
      serve();
      assert.deepEqual(await request(rs, sender, 'a', 'b'), [1, 2]);
    });
  }
});

describe('a sender that runs again', { concurrency: true }, () => {
  const SENDERS = {
    'a queue': ['queue', (rs, fn) => fn],
    'an agent': ['agent', (rs, fn) => fn],
    'a step': ['agent', (rs, fn) => step(fn, { name: 'tool', attempts: 2, backoff: 0 })],
    'once in a queue': ['queue', (rs, fn) => rs.once(fn, { name: 'shared' })],
    'once in an agent': ['agent', (rs, fn) => rs.once(fn, { name: 'shared' })],
  };
  for (const [where, [verb, wrap]] of Object.entries(SENDERS)) {
    for (const error of [new Error('the database is down'), new RetryLater(0), new NonRetryableError('a bug')]) {
      it(`finds its jobs in ${where} after ${error.name}`, async (t) => {
        const { rs, agent, worked, serve } = await startWithAgent(t);
        const sendTwice = wrap(rs, failingOnce(agent, error));
        const job = await rs[verb]('senders', (text) => sendTwice(text), { backoff: 0 }).send('tides');
        serve();
        if (error instanceof NonRetryableError) {
          await assert.rejects(job.result());
          await job.retry();
        }
        assert.deepEqual([await job.result(), worked.length], [[1, 2], 2]);
      });
    }
  }

  it('finds its jobs in a once function until that has a result', async (t) => {
    const { rs, agent, serve } = await startWithAgent(t);
    const shared = rs.once(failingOnce(agent, new Error('the database is down')), { name: 'shared' });
    serve();
    await assert.rejects(shared('tides'));
    assert.deepEqual(await shared('tides'), [1, 2]);
    await shared.forget('tides');
    assert.deepEqual(await shared('tides'), [3, 4]);
  });

  it('finds its job after a wait', async (t) => {
    const { rs, agent, worked, serve } = await startWithAgent(t);
    const sendAndWait = async (text) => {
      const sent = await agent.send(text);
      await receive('go on');
      return sent.result();
    };
    const delegate = step(sendAndWait, { name: 'delegate' });
    const job = await rs.agent('leads', async (text) => [await agent(text), await delegate(text)]).send('tides');
    serve();
    await eventually(async () => (await job.status()).state === 'delayed');
    await job.send('go on', true);
    assert.deepEqual([await job.result(), worked.length], [[1, 2], 2]);
  });

  it('keeps keying by input if it began in an earlier format', async (t) => {
    const { rs, server, agent, serve } = await startWithAgent(t);
    const shared = rs.once((text) => agent(text), { name: 'shared' });
    const lead = async () => [await agent('tides'), await shared('tides'), ...(await agent.gather(['waves', 'waves']))];
    const job = await rs.agent('leads', lead).send('ticket');
    const { scopeId, mailboxId } = await server.http('GET', `/tasks/${job.id}`);
    const worker = { scopeId, mailboxId, holder: 'old worker', holderSession: 'old session', historyFormat: 5 };
    const { messageId, token } = await server.http('POST', '/tasks/admit', worker);
    const records = [{ number: 1, kind: 'note', body: deflateSync('{"beganIn":5}').toString('base64') }];
    await server.http('POST', `/messages/${messageId}/steps`, { token, format: 5, records });
    await server.http('POST', `/messages/${messageId}/postpone`, { token, delayMs: 0 });
    await rs.queue('agent').send('tides'); // under the key that the earlier worker has used
    serve();
    assert.deepEqual(await job.result(), [1, 1, 2, 2]);
  });
});
