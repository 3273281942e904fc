// How the meter records and replays responses.

import assert from 'node:assert/strict';
import { randomBytes } from 'node:crypto';
import { describe } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { inspect } from 'node:util';
import OpenAI from 'openai';
import { context, Meter, receive, refusalOf, RetryLater, step } from 'runstate-cluster-sdk';
import { Store } from '../../../dist/durable/history/store.js';
import { Background } from '../../../dist/core/runtime/background.js';
import { holdTimers } from '../../support/clocks.js';
import { cases } from '../../support/fixtures.js';
import { frame } from '../../support/providers.js';
import { aborted, deferred, HANG_MS } from '../../support/server.js';
import { FREQUENT_CHECKS, useTimings } from '../../support/timings.js';
import { connect, EVENTS, REPLY, REQUEST, sse, states, STREAMED, streamOf, URL } from '../models.js';
import { test } from '../scene.js';

const spent = async (rs) => {
  const budget = rs.scope(await rs.runId()).budget('openai');
  return Number((await budget.status()).spent);
};
const replyOf = (bytes) => Response.json({ ...REPLY, padding: randomBytes(bytes).toString('base64') });

describe('a settlement', () => {
  for (const [what, request, respond] of [
    ['a long response', REQUEST, () => replyOf(40_000)],
    ['a stream', STREAMED, () => streamOf(...EVENTS)],
  ]) {
    test(`shares its request with the record of ${what}`, async (scene, t) => {
      const { proxy, client } = await scene.proxied();
      t.mock.method(Background.prototype, 'spawnLater', () => {});
      scene.rs = client;
      const post = connect(scene, respond, { budget: '5' });
      assert.equal(await scene.run(async () => (await (await post(request)).text(), spent(client))), 0.0026);
      assert.ok(proxy.requests.some(({ body }) => body.includes('/steps"') && body.includes('/settle"')));
    });
  }

  test('arrives before the client closes, although its record fails', async (scene) => {
    useTimings({ graceMs: HANG_MS });
    const post = connect(scene, () => replyOf(13 << 20), { budget: '5' });
    assert.match(await scene.run(async () => (await post(REQUEST)).text()), /history is full/);
    await scene.rs.close();
    assert.equal(await spent(scene.server.client()), 0.0026);
  });
});

describe('a response that may not fit the history', () => {
  const url = 'http://provider.test/v1/embeddings';
  const model = 'text-embedding-3-small';
  const embeddingsOf = (count) => ({ model, input: Array(count).fill('text'), encoding_format: 'base64' });

  test('is requested for embeddings only in a step', async (scene) => {
    const post = connect(scene, () => replyOf(10));
    const embed = async () => (await post(embeddingsOf(2048), { url })).json();
    const program = async () => (await step(embed, { name: 'embed' })(), embed());
    assert.match(await scene.run(program), /embeddings was not sent.*into a step/);
    assert.equal(scene.paid[0], 1);
  });

  for (const [bytes, sent] of [
    [10, 3],
    [1 << 20, 1],
  ]) {
    test(`waits for parallel embeddings of ${bytes} bytes`, async (scene) => {
      const post = connect(scene, () => replyOf(bytes));
      const embed = async () => (await post(embeddingsOf(1700), { url })).json(); // which can take 15.7 MB
      const program = async () => (await Promise.all([embed(), embed(), embed()]), 'done');
      assert.match(await scene.run(program), sent < 3 ? /was not sent/ : /done/);
      assert.equal(scene.paid[0], sent);
    });
  }

  test('is not requested if it would be as large as one that was replayed', async (scene, t) => {
    t.mock.method(Store.prototype, 'hasRoom', (bytes) => bytes < 400_000);
    const post = connect(scene, () => replyOf(400_000));
    let attempts = 0;
    const program = async () => {
      await (await post(REQUEST)).json();
      if (attempts++ === 0) throw new RetryLater(0);
      await (await post(REQUEST)).json();
    };
    assert.match(await scene.run(program), /history is full.*was not sent/);
    assert.equal(scene.paid[0], 1);
  });
});

describe('a replay', () => {
  test('serializes only the new messages of each request', async (scene, t) => {
    const post = connect(scene, () => replyOf(10));
    const stringify = t.mock.method(JSON, 'stringify');
    const counts = [];
    await scene.run(async () => {
      stringify.mock.resetCalls();
      const messages = [{ role: 'user', content: 'Go' }];
      for (let turn = 0; turn < 6; turn++) {
        messages.push({ role: 'assistant', content: `turn ${turn}` });
        await (await post({ ...REQUEST, messages })).json();
      }
      counts.push(stringify.mock.calls.filter((call) => call.arguments[0] === 'turn 0').length);
      if (counts.length === 1) throw new RetryLater(0);
    });
    assert.equal(counts[1], 2, 'once as a message, and once as what it says');
  });

  test('returns the responses of every format byte for byte, streamed or not', async (scene) => {
    const calls = cases('llm', 'calls').filter(({ charge }) => charge !== 'cooldown');
    const responses = calls.map(({ json, sse: events, frames }) => {
      if (frames) return ['application/vnd.amazon.eventstream', Buffer.concat(frames.map(frame))];
      if (events) return ['text/event-stream', Buffer.from(events.map(sse).join(''))];
      return ['application/json', Buffer.from(JSON.stringify(json))];
    });
    const respond = ([type, content]) =>
      new Response(ReadableStream.from([content.subarray(0, 20), content.subarray(20)]), {
        headers: { 'content-type': type },
      });
    const post = connect(scene, () => respond(responses[scene.paid[0] - 1]), { streamUsage: false, concurrency: 10 });
    const program = async () => {
      const seen = [];
      for (const { url, request } of calls) {
        const response = await post(request, { url });
        seen.push([response.headers.get('content-type'), Buffer.from(await response.arrayBuffer())]);
      }
      return seen;
    };
    assert.deepEqual(await scene.runTwice(program), responses);
    assert.equal(scene.paid[0], calls.length);
  });

  for (const [what, request, respond] of [
    ['a response', REQUEST, () => Response.json(REPLY)],
    ['a stream', STREAMED, () => streamOf(...EVENTS)],
  ]) {
    test(`of ${what} takes no quota or money, and the history has its cost and a summary`, async (scene) => {
      const post = connect(scene, respond, { budget: '5', rpm: 1 });
      await scene.runTwice(async () => (await post(request)).text(), { keepHistory: '1d' });
      const [{ kind, name, inputTokens, outputTokens, cost, content }] = await scene.job.steps({ content: true });
      assert.deepEqual(content, { text: 'Hi', toolCalls: [] });
      assert.deepEqual([kind, name, inputTokens, outputTokens, cost], ['model', 'gpt-4o', 1000, 10, '0.0026']);
      assert.deepEqual([scene.paid[0], await spent(scene.rs)], [1, 0.0026]);
    });
  }

  const reset = new TypeError('terminated', { cause: new Error('reset') });
  for (const [what, respond, seen] of [
    ['a failed connection', () => Promise.reject(reset), [reset]],
    ['a broken stream', () => streamOf(EVENTS[0], reset), [EVENTS[0], reset]],
    ['an error response', () => new Response('overloaded', { status: 529 }), ['overloaded']],
  ]) {
    test(`repeats ${what}`, async (scene) => {
      const post = connect(scene, respond);
      const program = async () => {
        const items = [];
        try {
          for await (const chunk of (await post(STREAMED)).body) items.push(Buffer.from(chunk).toString());
        } catch (error) {
          items.push(error);
        }
        await scene.act('handle');
        return items;
      };
      assert.deepEqual(await scene.runTwice(program), seen);
      assert.deepEqual([scene.paid[0], await states(scene)], [1, ['model failed', 'step succeeded']]);
    });
  }

  test("repeats a meter's timeout", async (scene) => {
    const post = connect(scene, () => Response.json(REPLY), { rpm: 1, timeout: 0 });
    const program = async () => [
      (await post(REQUEST)).status,
      refusalOf(await post(REQUEST)).name,
      await scene.act('handle'),
    ];
    assert.deepEqual(await scene.runTwice(program), [200, 'TimeoutError', 'did handle']);
    assert.deepEqual(await states(scene), ['model succeeded', 'model failed', 'step succeeded']);
  });

  test("repeats a client's timeout, and then its retry", async (scene, t) => {
    const timeOut = holdTimers(t, 600_000);
    const hang = async (signal) => {
      await timeOut();
      throw await aborted(signal);
    };
    connect(scene, ({ signal }) => (scene.firstTime('call') ? hang(signal) : Response.json(REPLY)));
    const client = new OpenAI({
      apiKey: 'test',
      baseURL: 'http://provider.test/v1',
      fetch: scene.meter.fetch,
      timeout: 600_000,
    });
    assert.deepEqual(await scene.runTwice(() => client.chat.completions.create(REQUEST)), REPLY);
    assert.deepEqual([scene.paid[0], await states(scene)], [2, ['model failed', 'model succeeded']]);
  });
});

describe('the head of a replayed response', () => {
  for (const [what, request, respond] of [
    ['response', REQUEST, () => Response.json(REPLY)],
    ['stream', STREAMED, () => streamOf(...EVENTS)],
  ]) {
    test(`is that of the live ${what}, which has no cookie`, async (scene) => {
      const headers = { 'content-type': respond().headers.get('content-type'), 'x-request-id': 'req_1' };
      const head = { statusText: 'OK', headers: { ...headers, 'set-cookie': 'session=1', connection: 'close' } };
      const post = connect(scene, () =>
        Object.defineProperty(new Response(respond().body, head), 'url', { value: URL }),
      );
      const program = async () => {
        const response = await post(request);
        await response.text();
        return [response.url, response.statusText, Object.fromEntries(response.headers)];
      };
      assert.deepEqual(await scene.runTwice(program), [URL, 'OK', headers]);
    });
  }

  test('has an age if its request is signed, so that the AWS SDK does not set its clock by the old date', async (scene) => {
    const date = 'Mon, 04 Jan 2027 03:00:00 GMT';
    const post = connect(scene, () => Response.json(REPLY, { headers: { date } }));
    const seen = [];
    const program = async () => {
      const { headers } = await post(REQUEST, { headers: { authorization: 'AWS4-HMAC-SHA256 Credential=test' } });
      if (seen.push([headers.get('date'), headers.get('age')]) === 1) throw new RetryLater(0);
    };
    await scene.run(program);
    assert.deepEqual(seen, [
      [date, null],
      [date, '0'],
    ]);
  });

  test("has the type of Bedrock's error, and a long delay that led to a fallback", async (scene) => {
    const headers = { 'retry-after': '600', 'x-amzn-errortype': 'ThrottlingException' };
    const refuse = () => Response.json({ error: { code: 'insufficient_quota' } }, { status: 429, headers });
    const post = connect(scene, ({ body }) => (body.includes('spare') ? Response.json(REPLY) : refuse()));
    const program = async () => {
      const { headers } = await post(REQUEST);
      const ms = Number(headers.get('retry-after-ms') ?? 1000 * headers.get('retry-after'));
      return [ms, headers.get('x-amzn-errortype'), (await post({ ...REQUEST, model: 'spare' })).status];
    };
    assert.deepEqual([await scene.runTwice(program), scene.paid[0]], [[600_000, 'ThrottlingException', 200], 2]);
  });

  test('does not make a client wait out a long delay again', async (scene) => {
    const busy = () => Response.json({}, { status: 503, headers: { 'retry-after': '600' } });
    const post = connect(scene, () => (scene.firstTime('call') ? busy() : Response.json(REPLY)));
    const client = new OpenAI({ apiKey: 'test', baseURL: 'http://provider.test/v1', fetch: scene.meter.fetch });
    const program = async () => {
      // The first time, the test stands in for the client and its ten minutes.
      await (scene.again ? client.chat.completions.create(REQUEST) : post(REQUEST).then(() => post(REQUEST)));
      return receive('ok');
    };
    assert.deepEqual([await scene.restart(program, { approve: true }), scene.paid[0]], [true, 2]);
  });
});

describe('no record and no caller gets a key from', () => {
  const KEY = 'made-up-0123456789';
  const bearer = (key) => ({ headers: { authorization: `Bearer ${key}` } });
  const openAI = (apiKey, { meter }) => new OpenAI({ apiKey, baseURL: 'http://provider.test/v1', fetch: meter.fetch });
  const fail = () => Promise.reject(new TypeError('fetch failed', { cause: new Error(`no route to ?key=${KEY}`) }));
  const echo = () => Response.json({ error: { message: `bad key ${KEY}` } }, { status: 401, headers: { via: KEY } });
  const withUrl = () => Promise.reject(Object.assign(new Error('rejected'), { url: `${URL}?key=${KEY}` }));

  for (const [what, respond, call] of [
    ['the cause of a failed request', fail, (post) => post(REQUEST, { url: `${URL}?key=${KEY}` })],
    ['a response that quotes it', echo, (_, scene) => openAI(`${KEY}\n`, scene).chat.completions.create(REQUEST)],
    ["a client's error with the URL", echo, (post) => post(REQUEST, { url: `${URL}?key=${KEY}` }).then(withUrl)],
    ['an invalid URL', fail, (post) => post(REQUEST, { url: `provider.test/v1/chat/completions?key=${KEY}` })],
    ['a header that the meter rejects', fail, (post) => post(REQUEST, bearer(`${KEY}\n${KEY}`))],
    [
      'a header that the client rejects',
      fail,
      (_, scene) => openAI(`${KEY}\n#`, scene).chat.completions.create(REQUEST),
    ],
  ]) {
    test(what, async (scene) => {
      const post = connect(scene, respond);
      const ask = step(() => call(post, scene), { name: 'ask' });
      const seen = [];
      await scene.start(() => ask().catch((error) => (seen.push(inspect(error)), receive('ok'))));
      await scene.pause();
      assert.match(seen[0], /\[redacted]/);
      assert.doesNotMatch(seen[0] + (await scene.bodies()), /made-up/);
    });
  }

  test('a rejected header that fails the job', async (scene) => {
    const error = await scene.run(() => new Headers(bearer(`${KEY}\n#`).headers), { attempts: 1 });
    assert.match(error, /"\[redacted]" is an invalid header value/);
  });

  test('an error or a response outside a step', async (scene) => {
    const post = connect(scene, () => (scene.firstTime('call') ? fail() : echo()));
    const program = async () => {
      const { cause } = await post(REQUEST, bearer(KEY)).catch((error) => error);
      const response = await post(REQUEST, bearer(KEY));
      const { error } = await response.json();
      await scene.act('go on'); // which handles the failed call
      return [cause.message, response.headers.get('via'), error.message];
    };
    assert.deepEqual(await scene.runTwice(program), [
      'no route to ?key=[redacted]',
      '[redacted]',
      'bad key [redacted]',
    ]);
  });
});

describe('a live call', () => {
  test('passes a stream through, and ends it once it is recorded', async (scene) => {
    const began = deferred();
    const post = connect(scene, () => streamOf(EVENTS[0], began.promise, ...EVENTS.slice(1)));
    const program = async () => {
      const recorded = [];
      for await (const { length } of (await post(STREAMED)).body) {
        if (length > 0) recorded.push((await scene.job.steps()).length);
        began.resolve();
      }
      return [recorded[0], recorded[1]];
    };
    assert.deepEqual(await scene.run(program), [0, 1]);
  });

  test('whose caller has stopped reading is recorded before the next step starts', async (scene) => {
    const left = deferred();
    const post = connect(scene, () => streamOf(EVENTS[0], left.promise, ...EVENTS.slice(1)));
    await scene.runTwice(async () => {
      await (await post(STREAMED)).body.getReader().read();
      left.resolve(sleep(100));
      await scene.act('x');
    });
    assert.deepEqual([scene.paid[0], await states(scene)], [1, ['model succeeded', 'step succeeded']]);
  });

  test('ends with the reason of its signal', async (scene) => {
    const post = connect(scene, ({ signal }) => streamOf(EVENTS[0], aborted(signal), ...EVENTS.slice(1)));
    const program = async () => {
      const controller = new AbortController();
      const reader = (await post(STREAMED, { signal: controller.signal })).body.getReader();
      await reader.read();
      controller.abort();
      return reader.read().catch((error) => error === controller.signal.reason);
    };
    assert.equal(await scene.runTwice(program), true);
  });

  for (const [what, pause, expected] of [
    ['ignores its signal after an interrupt', () => Promise.reject(new RetryLater('1h')), 'model succeeded'],
    ['obeys its signal beside a wait', () => receive('ok'), 'model failed'],
  ]) {
    test(what, async (scene) => {
      const controller = new AbortController();
      const post = connect(scene, async ({ signal }) => {
        await scene.interrupted.promise;
        controller.abort();
        signal.throwIfAborted();
        return Response.json(REPLY);
      });
      const ask = () => post(REQUEST, { signal: controller.signal }).catch(() => 'fallback');
      await scene.start(() => Promise.all([ask(), scene.approval(step(pause, { name: 'pause' }))]));
      await scene.pause();
      assert.equal((await states(scene)).at(-1), expected);
    });
  }

  test('is aborted when its job is cancelled', async (scene) => {
    useTimings(FREQUENT_CHECKS);
    const sent = deferred();
    const post = connect(scene, async ({ signal }) => (sent.resolve(signal), Promise.reject(await aborted(signal))));
    await scene.start(() => post(REQUEST, { signal: context().signal }));
    scene.serve();
    const signal = await sent.promise;
    await scene.job.cancel();
    assert.match((await aborted(signal)).message, /the job was cancelled/);
  });

  test('is recorded once by nested meters, also from a Request', async (scene) => {
    connect(scene, () => Response.json(REPLY));
    const outer = new Meter('outer', { rpm: 100, fetch: scene.meter.fetch, runstate: scene.rs });
    const request = () => new Request(URL, { method: 'POST', body: JSON.stringify(REQUEST) });
    assert.deepEqual(await scene.runTwice(async () => (await outer.fetch(request())).json()), REPLY);
    assert.deepEqual([scene.paid[0], await states(scene)], [1, ['model succeeded']]);
  });

  test('through meter.call fails its job outside a step', async (scene) => {
    connect(scene, () => Response.json(REPLY));
    const generate = () => scene.meter.call('gpt-4o', () => scene.effects.push('paid'), { inputTokens: 10 });
    assert.match(await scene.run(() => generate().catch(() => '')), /each replay would pay again. Move it into a step/);
    assert.deepEqual(scene.effects, []);
  });

  test('through meter.call or meter.endpoint is not recorded, and does not warn inside a step', async (scene) => {
    connect(scene, () => Response.json(REPLY));
    const post = (url) => fetch(`${url}/chat/completions`, { method: 'POST', body: JSON.stringify(REQUEST) });
    const generate = async () => {
      await scene.meter.call('gpt-4o', () => {}, { inputTokens: 10 });
      return scene.meter.endpoint('http://provider.test/v1', async (url) => (await post(url)).json());
    };
    assert.deepEqual(await scene.runTwice(step(generate, { name: 'generate' })), REPLY);
    assert.deepEqual(
      ['call', 'endpoint'].map((what) => scene.warned(`not record meter.${what}`)),
      [0, 0],
    );
    assert.ok(!(await states(scene)).includes('model succeeded'));
  });
});

for (const readsToEnd of [true, false]) {
  test(`a call about the first piece of a stream is replayed, if that is then ${readsToEnd ? 'read' : 'closed'}`, async (scene) => {
    const checked = deferred();
    const replies = [streamOf(EVENTS[0], checked.promise, ...EVENTS)];
    const post = connect(scene, () => replies.pop() ?? Response.json(REPLY));
    const program = async () => {
      const { body } = await post(STREAMED);
      const reader = body.getReader();
      const pieces = [(await reader.read()).value];
      reader.releaseLock();
      const order = [pieces[0].length];
      const read = async () => {
        for await (const piece of body) pieces.push(piece);
        order.push(Buffer.concat(pieces).toString());
      };
      const reading = readsToEnd ? read() : body.cancel();
      await (await post(REQUEST)).text();
      order.push('checked');
      checked.resolve();
      await Promise.all([reading, scene.act('publish')]);
      return order;
    };
    assert.deepEqual(await scene.runTwice(program), [
      EVENTS[0].length,
      'checked',
      ...(readsToEnd ? [EVENTS[0] + EVENTS.join('')] : []),
    ]);
    assert.equal(scene.paid[0], 2);
  });
}

test('a replayed stream has no empty first piece, although another call preceded its first', async (scene) => {
  const checked = deferred();
  const replies = [streamOf(checked.promise, ...EVENTS)];
  const post = connect(scene, () => replies.pop() ?? Response.json(REPLY));
  const program = async () => {
    const { body } = await post(STREAMED);
    await (await post(REQUEST)).text();
    checked.resolve();
    const pieces = [];
    for await (const piece of body) pieces.push(piece);
    await scene.act('publish');
    return pieces[0].length > 0;
  };
  assert.equal(await scene.runTwice(program), true);
});
