// What `agent` presets, how the gather of a durable queue treats a failure, and what a job stores.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { inspect } from 'node:util';
import { agent, ConfigError, context, receive, step, TaskFailedError } from 'runstate-cluster-sdk';
import { definitionOf } from '../../../dist/queues/queue.js';
import { connect, REPLY, REQUEST } from '../models.js';
import { test } from '../scene.js';
import { start } from '../../queues/helpers.js';

describe('an agent', { concurrency: true }, () => {
  it('has defaults that its options replace', () => {
    const settings = (options) => {
      const { concurrency, failAtCap, durable } = definitionOf(agent('leads', options));
      return [concurrency, failAtCap, durable.pauseMs];
    };
    assert.deepEqual(settings({ concurrency: undefined, pauseAfter: undefined }), [10, true, 10_000]);
    assert.deepEqual(settings({ concurrency: 2, failAtCap: false, pauseAfter: 0 }), [2, false, 0]);
    assert.deepEqual(settings({ pauseAfter: null }), [10, true, undefined]);
  });

  it('rejects durable, and is named in the errors of its definition', () => {
    for (const [define, message] of [
      [() => agent('leads', String, { durable: true }), /^durable: an agent is always durable/],
      [() => agent('leads', { retries: 3 }), /^agent: unknown option 'retries'/],
      [() => agent('leads', {}, String), /^agent: the options must come last/],
    ]) {
      assert.throws(define, (error) => error instanceof ConfigError && message.test(error.message));
    }
  });

  for (const [what, stored, given, expected] of [
    ['10 attempts, also for a job that was sent before its worker started', undefined, undefined, 10],
    ['the attempts of its definition', undefined, 2, 2],
    ['the attempts that the cluster already has', 3, undefined, 3],
  ]) {
    it(`gets ${what}`, async (t) => {
      const { rs, server, serve } = await start(t);
      if (stored) await rs.setup({ queues: { leads: { attempts: stored } } });
      const leads = rs.agent('leads', () => assert.fail('a bug'), { attempts: given, backoff: 0 });
      const job = await leads.send('tides');
      serve();
      await assert.rejects(job.result(), { attempts: expected });
      assert.deepEqual(
        server.warnings.filter((each) => !each.includes('a bug')),
        [],
      );
    });
  }

  it("leaves the attempts to its worker's definition if it only sends jobs", async (t) => {
    const { rs, server, serve } = await start(t);
    const job = await server.client().agent('leads', String).send('tides');
    rs.agent('leads', () => assert.fail('a bug'), { attempts: 2, backoff: 0 });
    serve();
    await assert.rejects(job.result(), { attempts: 2 });
  });

  it('is served with a warning by a worker whose key may not configure', async (t) => {
    const { rs, server } = await start(t);
    const job = await rs.queue('leads').send('tides');
    const { key } = await server.http('POST', '/keys', { permissions: ['work', 'read'] });
    const worker = server.client({ apiKey: key });
    const stop = new AbortController();
    worker.agent('leads', String);
    const serving = worker.serve({ signal: stop.signal, handleSignals: false });
    assert.equal(await job.result(), 'tides');
    stop.abort();
    await serving;
    assert.match(server.warnings.join(), /has fewer than its 10 attempts/);
  });
});

it('a durable queue refuses a ttl that would delete the history that it keeps', async (t) => {
  const { rs } = await start(t);
  const refusal = { name: 'ConfigError', message: /before keepHistory has passed/ };
  assert.throws(() => rs.queue('none', { durable: true, keepHistory: '7d', ttl: 0 }), refusal);
  assert.throws(() => rs.agent('short', { keepHistory: '7d', ttl: '1d' }), refusal);
  rs.agent('equal', { keepHistory: '7d', ttl: '7d' });
  rs.agent('unset', { keepHistory: '7d' });
  rs.agent('unkept', { ttl: 0 });
  rs.agent('brief', { ttl: 0, keepHistory: '10m' });
});

describe('a gather with a failed input', { concurrency: true }, () => {
  const TOPICS = ['tides', 'buggy', 'waves'];
  const research = (topic) => (topic === 'buggy' ? assert.fail('a bug') : topic);

  it('throws, also with a callback that accepts every result', async (t) => {
    const { rs, serve } = await start(t);
    rs.queue('researchers', research, { attempts: 1 });
    serve();
    const ended = [];
    const progress = (done) => ended.push(done);
    const error = await rs
      .queue('researchers')
      .gather(TOPICS, { progress, accept: () => true, returnExceptions: false })
      .catch((thrown) => thrown);
    assert.ok(error instanceof TaskFailedError);
    assert.match(error.message, /^gather: 1 of 3 inputs of queue 'researchers' failed\. To go on .* a bug$/);
    assert.deepEqual([error.cause.input, error.reason, ended], ['buggy', error.cause.reason, [1, 2, 3]]);
  });

  for (const [options, items] of [
    [{ need: 'all' }, 2],
    [{ need: 2 }, 2],
    [{ returnExceptions: true }, 3],
  ]) {
    it(`of an agent returns with ${inspect(options)}`, async (t) => {
      const { rs, serve } = await start(t);
      const researchers = rs.agent('researchers', research, { attempts: 1 });
      serve();
      assert.equal((await researchers.gather(TOPICS, options)).length, items);
    });
  }

  test('fails its lead at once, whose retry runs only that input again', async (scene) => {
    const handler = (topic) => (scene.effects.push(topic), scene.again ? topic : research(topic));
    const researchers = scene.rs.agent('researchers', handler, { attempts: 1 });
    assert.match(await scene.run(() => researchers.gather(TOPICS)), /1 of 3 inputs of queue/);
    assert.equal((await scene.job.status()).attempt, 1);
    scene.again = true;
    await scene.server.advance(1);
    await scene.job.retry();
    assert.deepEqual([await scene.finish(), scene.effects.slice(3)], [TOPICS, ['buggy']]);
  });

  test('keeps the recorded outcome that has omitted it', async (scene) => {
    const researchers = scene.rs.queue('researchers', research, { attempts: 1 });
    const lead = async () => [
      await researchers.gather(TOPICS, scene.again ? {} : { need: 'all' }),
      await receive('ok'),
    ];
    assert.deepEqual(await scene.restart(lead, { approve: true }), [['tides', 'waves'], true]);
  });
});

describe('a job', { concurrency: true }, () => {
  for (const beganAsAgent of [false, true]) {
    test(`keeps its step keys and its rules if its queue ${beganAsAgent ? 'stops being' : 'becomes'} an agent`, async (scene) => {
      const post = connect(scene, () =>
        scene.firstTime('call') ? new Response('', { status: 503 }) : Response.json(REPLY),
      );
      const keys = new Set();
      const publish = step(() => keys.add(context().key) && receive('ok'), { name: 'publish' });
      const program = async () => {
        await scene.act('draft');
        await publish();
        return (await post(REQUEST)).status;
      };
      await scene.start(program, { isAgent: beganAsAgent });
      await scene.pause();
      scene.define(program, { isAgent: !beganAsAgent, keepHistory: '1d' });
      assert.equal((await scene.rs.checkReplay({ progress: false })).passed, 1);
      await scene.job.send('ok', true);
      assert.deepEqual([await scene.finish(), keys.size, scene.effects], [200, 1, ['draft']]);
      const calls = (await scene.bodies()).map((body) => JSON.parse(body)).filter(({ key }) => key);
      assert.deepEqual(
        calls.map(({ beganIn }) => beganIn),
        Array(4).fill(6),
      );
    });
  }

  test('needs workers of format 6', async (scene) => {
    const { proxy, client } = await scene.proxied();
    scene.rs = client;
    await scene.run(() => scene.act('draft'));
    const sent = proxy.requests.map(({ body }) => body).join();
    const fields = new Set(sent.match(/"(format|historyFormat)":\d+/g));
    assert.deepEqual(fields, new Set(['"historyFormat":6', '"format":6']));
  });
});
