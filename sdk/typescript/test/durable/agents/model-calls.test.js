// A durable job's model calls whose error its client hides, and streams that are closed or left unread.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { createOpenAI } from '@ai-sdk/openai';
import { streamText } from 'ai';
import OpenAI from 'openai';
import { ConfigError, context, RetryLater, step, TimeoutError, UnavailableError } from 'runstate-cluster-sdk';
import { describe as describeError } from '../../../dist/durable/history/exceptions.js';
import { routines } from '../../../dist/durable/state/routines.js';
import { History } from '../../../dist/durable/history/rules.js';
import { warned } from '../agents.js';
import { connect, EVENTS, REPLY, REQUEST, sse, states, STREAMED, streamOf } from '../models.js';
import { test } from '../scene.js';
import { forever } from '../../queues/helpers.js';
import { aborted, deferred } from '../../support/server.js';
import { useTimings } from '../../support/timings.js';

const BASE_URL = 'http://provider.test/v1';
const overloaded = () => Response.json({ error: { message: 'overloaded' } }, { status: 503 });

describe('a hidden failure of a model', { concurrency: true }, () => {
  it('counts unless its caller has aborted the call', () => {
    const counts = (body) => {
      const history = new History();
      history.add({ number: 1, kind: 'model', parent: 0, failed: true, body });
      return history.unhandledFailure(0) !== undefined;
    };
    const abortedBy = (name) => ({ status: 200, aborted: true, error: describeError(new DOMException('', name)) });
    const refusedBy = (error) => ({ refused: true, error: describeError(error) });
    const failures = [
      ...[200, 400, 401, 404, 408, 409, 422, 429, 500, 529].map((status) => ({ status })),
      { error: describeError(new TypeError('fetch failed')) },
      abortedBy('TimeoutError'),
      refusedBy(new TimeoutError('no quota')),
      refusedBy(new UnavailableError('no leader', { status: 503 })),
      refusedBy(new ConfigError('no price')),
    ];
    assert.deepEqual([...failures, abortedBy('AbortError')].filter(counts), failures);
  });

  const DELTA = sse({ choices: [{ index: 0, delta: { content: 'Notes.' } }] });
  const NOTES = [DELTA, sse({ choices: [{ index: 0, delta: {}, finish_reason: 'stop' }] }), EVENTS[2]];
  for (const [what, fail] of [
    ['an error status', overloaded],
    ['a rejected prompt', () => Response.json({ error: { message: 'too long' } }, { status: 400 })],
    ['a failed connection', () => Promise.reject(new TypeError('fetch failed'))],
    ['an error event', () => streamOf(DELTA, sse({ error: { message: 'overloaded' } }))],
    ['a stream that ends early', () => streamOf(DELTA)],
  ]) {
    test(`fails the attempt if streamText hides ${what}`, async (scene) => {
      connect(scene, () => (scene.firstTime('call') ? fail() : streamOf(...NOTES)));
      const model = createOpenAI({ apiKey: 'test', baseURL: BASE_URL, fetch: scene.meter.fetch }).chat('gpt-4o');
      const program = async () => {
        let notes = '';
        for await (const text of streamText({ model, prompt: 'tides', maxRetries: 0, onError() {} }).textStream) {
          notes += text;
        }
        return [notes, context().attempt];
      };
      assert.deepEqual(await scene.run(program), ['Notes.', 2]);
      assert.equal(scene.warned("its handler returned although its last call of model 'gpt-4o' had failed"), 1);
    });
  }

  test('fails the attempt if the caller leaves a stream at its timeout', async (scene) => {
    const post = connect(scene, ({ signal }) => streamOf(EVENTS[0], aborted(signal)));
    const program = async () => {
      const controller = new AbortController();
      await post(STREAMED, { signal: controller.signal });
      controller.abort(new DOMException('too slow', 'TimeoutError'));
    };
    assert.match(await scene.run(program, { attempts: 1 }), /had failed \(TimeoutError: too slow\)/);
  });

  for (const [attempts, expected] of [
    [2, /^200$/],
    [1, /^a step returned although/],
  ]) {
    test(`is the error of a step with ${attempts} attempts`, async (scene) => {
      const post = connect(scene, () => (scene.firstTime('call') ? overloaded() : Response.json(REPLY)));
      const ask = step(async () => String((await post(REQUEST)).status), { name: 'ask', attempts, backoff: 0 });
      assert.match(await scene.runTwice(() => ask().catch(({ message }) => message)), expected);
      assert.equal(scene.paid[0], attempts);
    });
  }

  for (const [what, handle] of [
    ['a fallback that answers', (scene) => scene.ask('spare')],
    ['a step', (scene) => scene.act('apologize')],
  ]) {
    test(`is handled by ${what}`, async (scene) => {
      const program = () => scene.ask('draft', 'ticket', { down: true }).catch(() => handle(scene));
      assert.doesNotMatch(await scene.run(program, { attempts: 1 }), /^failed/);
    });
  }
});

describe('a stream that is closed early', { concurrency: true }, () => {
  /** Returns a provider whose stream continues only after `resumed`, and notes in the effects if it is stopped. */
  const slowProvider = (scene, resumed = forever()) =>
    connect(scene, ({ signal }) => {
      void aborted(signal).then(() => scene.effects.push('stopped'));
      return streamOf(EVENTS[0], Promise.race([aborted(signal), resumed]), ...EVENTS.slice(1));
    });
  const readOne = async (stream) => {
    for await (const item of stream) return item;
  };

  test('stops the provider quietly, and a replay cannot read on', async (scene) => {
    const logged = [];
    const info = (text) => logged.push(text);
    scene.rs = scene.server.client({ logger: { info, warn: (text) => scene.server.warnings.push(text) } });
    const post = slowProvider(scene);
    const program = async () => {
      const response = await post(STREAMED);
      if (!scene.firstTime('read')) return response.text().catch(({ message }) => message);
      await readOne(response.body);
      throw new RetryLater(0);
    };
    assert.match(await scene.run(program, { attempts: 1, keepHistory: '1d' }), /^the handler closed this/);
    assert.deepEqual([scene.effects, await states(scene), scene.server.warnings], [['stopped'], ['model failed'], []]);
    assert.match(logged.join(), /the handler closed this stream/);
    assert.match((await scene.bodies()).join(), /"aborted":true/);
  });

  test('by the error of another branch need not be reached again', async (scene) => {
    const post = slowProvider(scene);
    const isOpen = deferred();
    const fail = step(() => isOpen.promise.then(() => Promise.reject(new Error('down'))), { name: 'fail' });
    const read = async (signal) => {
      if (!scene.firstTime('read')) await sleep(60_000, undefined, { signal });
      const response = await post(STREAMED, { signal });
      isOpen.resolve();
      await response.text();
    };
    const program = async () => {
      const controller = new AbortController();
      await Promise.allSettled([fail().catch(() => controller.abort()), read(controller.signal)]);
      await scene.act('apologize');
      return 'done';
    };
    assert.equal(await scene.runTwice(program), 'done');
  });

  test('by its signal is no warning', async (scene) => {
    const post = slowProvider(scene);
    const program = async () => {
      const controller = new AbortController();
      await post(STREAMED, { signal: controller.signal });
      controller.abort();
    };
    assert.deepEqual([await scene.run(program), scene.server.warnings], [null, []]);
  });

  test('by an interrupt is read to its end', async (scene) => {
    const closed = deferred();
    const post = slowProvider(scene, closed.promise);
    const program = async () => {
      const { body } = await post(STREAMED);
      routines.getStore().execution.end.stop(new RetryLater('1h'));
      closed.resolve(await body.cancel());
    };
    await scene.start(program);
    await scene.pause();
    assert.deepEqual([scene.effects, await states(scene)], [[], ['model succeeded']]);
  });

  test("by OpenAI's client stops the provider", async (scene) => {
    slowProvider(scene);
    const client = new OpenAI({ apiKey: 'test', baseURL: BASE_URL, fetch: scene.meter.fetch });
    const program = async () => (await readOne(await client.chat.completions.create(STREAMED))).choices[0].delta;
    assert.deepEqual(await scene.run(program, { attempts: 1 }), { content: 'Hi' });
    assert.deepEqual(scene.effects, ['stopped']);
  });
});

describe('a stream that holds up a step', { concurrency: true }, () => {
  const UNREAD = 'nothing reads that stream';

  test('is reported if nobody reads it', async (scene) => {
    useTimings({ unreadStreamMs: 20 });
    const post = connect(scene, () => streamOf(EVENTS[0], EVENTS[0], warned(scene, UNREAD), ...EVENTS.slice(1)));
    await scene.run(async () => {
      for await (const { length } of (await post(STREAMED)).body) await scene.act(length);
    });
    assert.equal(scene.warned(UNREAD), 1);
  });

  for (const [what, use] of [
    ['another branch reads it', (response) => response.text()],
    ['it was closed', (response) => response.body.cancel()],
  ]) {
    test(`is not reported if ${what}`, async (scene) => {
      useTimings({ unreadStreamMs: 20 });
      const resumed = deferred();
      const post = connect(scene, () => streamOf(EVENTS[0], resumed.promise, ...EVENTS.slice(1)));
      const program = async () => {
        const response = await post(STREAMED);
        await Promise.all([use(response), scene.act('publish'), sleep(200).then(resumed.resolve)]);
      };
      assert.deepEqual([await scene.run(program), scene.warned(UNREAD)], [null, 0]);
    });
  }
});
