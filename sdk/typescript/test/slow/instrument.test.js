// `meter.instrument`, and the model calls that no meter sees. These tests replace the global `fetch`, one at a time.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer, request as httpRequest } from 'node:http';
import http2 from 'node:http2';
import { createRequire } from 'node:module';
import { text } from 'node:stream/consumers';
import { it } from 'node:test';
import { BedrockRuntimeClient, ConverseCommand } from '@aws-sdk/client-bedrock-runtime';
import { trace } from '@opentelemetry/api';
import { addFetchInstrumentationHandler } from '@sentry/core';
import OpenAI from 'openai';
import { WebSocket as WS, WebSocketServer } from 'ws';
import { BudgetExceededError, Meter, receive, refusalOf } from 'runstate-cluster-sdk';
import { isForeignCall, isModelCall } from '../../dist/llm/requests.js';
import { Coverage, FURTHER_VARIABLES, furtherPathsOn, VARIABLES } from '../../dist/llm/servers.js';
import { Origin } from '../../dist/durable/history/upcast.js';
import { STUCK, test } from '../durable/scene.js';
import { cases } from '../support/fixtures.js';
import { recordSpans } from '../support/tracing.js';

const REQUEST = { model: 'small', messages: [{ role: 'user', content: 'Name a river.' }], max_tokens: 500 };
const USAGE = { prompt_tokens: 0, completion_tokens: 1_000_000 }; // $1
const original = fetch;
const ended = recordSpans();

/** Starts a provider that numbers its replies, and a meter at which a second charge of one call would fail at once. */
async function start({ rs }, t, budget = '50') {
  const calls = [];
  const server = createServer(async (request, response) => {
    await text(request);
    if (request.url.endsWith('/completions')) calls.push(request.headers);
    response.setHeader('content-type', 'application/json');
    response.end(JSON.stringify({ id: `reply-${calls.length}`, usage: USAGE }));
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const prices = { small: { input: 1, output: 1 } };
  const meter = new Meter('paid', { budget, prices, concurrency: 1, timeout: 0, runstate: rs });
  [...VARIABLES, ...FURTHER_VARIABLES].forEach((name) => delete process.env[name]);
  t.after(() => {
    meter.uninstrument();
    globalThis.fetch = original;
    server.close().closeAllConnections();
  });
  const spent = async () =>
    Number(
      (
        await rs
          .scope(await rs.runId())
          .budget('paid')
          .status()
      ).spent,
    );
  return { url: `http://127.0.0.1:${server.address().port}/v1`, calls, meter, spent };
}

const ask = (baseURL, fetch) =>
  new OpenAI({ baseURL, apiKey: 'test', fetch, maxRetries: 0 }).chat.completions.create(REQUEST);
const postMessage = (url) => fetch(new URL('/channels/17/messages', url), { method: 'POST', body: '{"content":"Hi"}' });

test('caps a client without a meter until it is undone, and leaves other traffic alone', async (s, t) => {
  const { url, calls, meter, spent } = await start(s, t, '2');
  meter.instrument(url);
  await (await fetch(new Request(`${url}/chat/completions`, { method: 'POST', body: JSON.stringify(REQUEST) }))).text();
  await ask(url.replace('/v1', '/groq')); // another API of the same gateway
  await assert.rejects(ask(url), (error) => refusalOf(error) instanceof BudgetExceededError);
  assert.ok((await postMessage(url)).ok);
  meter.uninstrument();
  await ask(url);
  assert.deepEqual([calls.length, await spent(), fetch, s.server.warnings], [3, 2, original, []]);
});

test('charges a call that already has a meter once', async (s, t) => {
  const { url, calls, meter, spent } = await start(s, t);
  meter.instrument();
  process.env.OPENAI_BASE_URL = url;
  await ask(url, meter.fetch);
  await meter.endpoint(url, (local) => {
    process.env.OPENAI_API_BASE = local;
    return ask(local);
  });
  const report = (call) => ask(url).then(() => call.reportUsage({ inputTokens: 0, outputTokens: 1_000_000 }));
  await meter.call('small', report, { inputTokens: 1 });
  await ask(url);
  assert.deepEqual([calls.length, await spent(), s.server.warnings], [4, 4, []]);
});

test('a meter takes over the servers of one with its name', async (s, t) => {
  const { url, meter, spent } = await start(s, t);
  meter.instrument(url, { strict: true });
  meter.instrument('http://a.test');
  const prices = { small: { input: 2, output: 2 } };
  new Meter('paid', { budget: '50', prices, concurrency: 1, timeout: 0, runstate: s.rs }).instrument('http://a.test');
  await ask(url);
  assert.equal(await spent(), 2);
  await assert.rejects(ask(url, original), (error) => /refused under strict: true/.test(refusalOf(error).message));
});

for (const order of ['first', 'last']) {
  test(`two copies of the SDK charge each call once, and the one with the job records it: ${order}`, async (s, t) => {
    const { url, calls, meter, spent } = await start(s, t);
    const copy = createRequire(import.meta.url)('../../dist/index.cjs');
    const { RUNSTATE_API_KEY: apiKey, RUNSTATE_SPACE_ID: spaceId } = s.server.env;
    const logger = { warn: (message) => s.server.warnings.push(message) };
    const runstate = new copy.Runstate({ apiKey, spaceId, endpoints: s.server.url, logger });
    const prices = { small: { input: 1, output: 1 } };
    const twin = new copy.Meter('paid', { budget: '50', prices, concurrency: 1, timeout: 0, runstate });
    t.after(() => twin.uninstrument());
    const [earlier, later] = order === 'first' ? [meter, twin] : [twin, meter];
    earlier.instrument(url);
    const earlierFetch = fetch;
    later.instrument(url);
    await ask(url);
    await s.runTwice(async () => [(await ask(url)).id, (await ask(url, earlierFetch)).id]);
    assert.deepEqual([calls.length, await spent(), s.server.warnings], [3, 3, []]);
    await runstate.close();
  });
}

test('allows one meter for a server', async (s, t) => {
  const { url, calls, meter } = await start(s, t);
  t.after(() => s.meter.uninstrument());
  meter.instrument();
  assert.throws(() => s.meter.instrument(), /meter 'paid' already instruments the public providers/);
  assert.throws(() => s.meter.instrument('https://API.openai.com:443/v1'), /already instruments api.openai.com/);
  assert.throws(() => s.meter.instrument('api.openai.com'), /must be a provider's base URL/);
  s.meter.instrument(url);
  process.env.OPENAI_BASE_URL = url;
  await assert.rejects(ask(url), /only one meter/);
  assert.equal(calls.length, 0);
});

test('reports an unknown server, and a client that has kept the earlier fetch', async (s, t) => {
  const { url, meter } = await start(s, t);
  meter.instrument({ strict: false });
  await ask(url);
  process.env.OPENAI_BASE_URL = url;
  await ask(url, original);
  assert.deepEqual([s.warned('does not know that server'), s.warned('before the client is created')], [1, 1]);
});

/** Posts as axios does. The connection stays open for the next request. */
async function askWithHttp(url, path = '/chat/completions') {
  const request = httpRequest(url + path, { method: 'POST' });
  request.write(JSON.stringify(REQUEST));
  const [response] = await once(request.end(), 'response');
  await text(response);
}

test('reports node:http once, and refuses it and an earlier fetch if strict', async (s, t) => {
  const { url, calls, meter } = await start(s, t);
  meter.instrument(url, { strict: false });
  await askWithHttp(url);
  await askWithHttp(url);
  assert.deepEqual(
    [s.warned('neither limited nor charged, because instrument() cannot meter node:http'), calls.length],
    [1, 2],
  );
  meter.instrument(url, { strict: true });
  await meter.call('small', () => askWithHttp(url), { inputTokens: 1 });
  await meter.endpoint(url, askWithHttp);
  meter.instrument(url); // it stays strict
  await assert.rejects(askWithHttp(url), (error) => /refused under strict: true/.test(refusalOf(error).message));
  await askWithHttp(url, '/channels/17/messages');
  await assert.rejects(ask(url, original), (error) => /does not use the instrumented/.test(refusalOf(error).message));
  assert.equal(calls.length, 4);
  assert.throws(() => meter.instrument({ strict: 'yes' }), /strict: must be true or false/);
});

const REFUSED = /would bypass its limits and are refused/;

test('refuses other libraries under a budget', async (s, t) => {
  const { url, calls, meter } = await start(s, t);
  meter.instrument(url);
  await assert.rejects(askWithHttp(url), REFUSED);
  await assert.rejects(askWithHttp(url, '/videos'), REFUSED);
  await assert.rejects(ask(url, original), (error) => REFUSED.test(refusalOf(error).message));
  await askWithHttp(url, '/files');
  assert.equal(calls.length, 0);
});

test('lets an older job use meter.call outside a step, and make a call that its budget misses', async (s, t) => {
  const { url, calls, meter } = await start(s, t);
  t.mock.getter(Origin.prototype, 'hasBareMeterCalls', () => true);
  t.mock.getter(Origin.prototype, 'hasUnchargedCalls', () => true);
  meter.instrument(url);
  await s.run(async () => {
    await meter.call('small', () => askWithHttp(url), { inputTokens: 1 });
    await askWithHttp(url);
  });
  assert.deepEqual([calls.length, s.warned('not record meter.call'), s.warned('neither limited')], [2, 1, 1]);
});

test('lets an older job bypass the limits of a model', async (s, t) => {
  await start(s, t);
  const post = mockServers();
  t.mock.getter(Origin.prototype, 'hasUnchargedCalls', () => true);
  new Meter('paid', { models: { small: { rpm: 1 } }, runstate: s.rs }).instrument('https://a.test');
  await s.run(async () => assert.equal(await post('https://a.test/v1/responses', { prompt: {} }), undefined));
  assert.equal(s.warned('bypasses the option models'), 1);
});

test('refuses another server only if it is known to bill', async (s, t) => {
  const { meter } = await start(s, t);
  const post = mockServers();
  meter.instrument();
  assert.equal(await post('http://ollama.test/api/chat'), undefined);
  assert.match(await post('https://ai-gateway.vercel.sh/v3/ai/language-model'), REFUSED);
});

for (const [library, Socket] of Object.entries({ ws: WS, undici: WebSocket })) {
  test(`refuses a WebSocket of ${library} to a provider, unless it is in meter.call`, async (s, t) => {
    const { meter } = await start(s, t);
    const opened = [];
    const server = new WebSocketServer({ host: '127.0.0.1', port: 0 });
    server.on('connection', (socket, request) => (opened.push(request.url), socket.close()));
    await once(server, 'listening');
    t.after(() => server.close());
    const host = `127.0.0.1:${server.address().port}`;
    const connect = (path) =>
      new Promise((resolve) => Object.assign(new Socket(`ws://${host}${path}`), { onclose: resolve, onerror() {} }));
    meter.instrument(`http://${host}/v1`);
    await connect('/v1/responses');
    await connect('/dashboard');
    await meter.call('small', () => connect('/v1/realtime'), { inputTokens: 1 });
    assert.deepEqual(opened, ['/dashboard', '/v1/realtime']);
    assert.equal(s.warned('are refused, because the meter cannot read a WebSocket'), 1);
  });
}

test("reports the AWS SDK's own client, and refuses it if strict", async (s, t) => {
  const { meter } = await start(s, t);
  let calls = 0;
  const server = http2.createServer((request, response) => request.once('data', () => (calls++, response.end('{}'))));
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const endpoint = `http://127.0.0.1:${server.address().port}`;
  const credentials = { accessKeyId: 'test', secretAccessKey: 'test' };
  const client = new BedrockRuntimeClient({ region: 'us-east-1', endpoint, credentials });
  t.after(() => (client.destroy(), server.close()));
  const converse = () => client.send(new ConverseCommand({ modelId: 'small', messages: [] }));
  meter.instrument(endpoint, { strict: false });
  await converse();
  assert.equal(s.warned('cannot meter node:http2'), 1);
  meter.instrument(endpoint, { strict: true });
  await assert.rejects(converse(), /refused under strict: true/);
  assert.equal(calls, 1);
});

test('refuses an HTTP/2 request whose headers are an array, if strict', async (s, t) => {
  const { meter } = await start(s, t);
  let calls = 0;
  const server = http2.createServer((request, response) => request.once('data', () => (calls++, response.end('{}'))));
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const endpoint = `http://127.0.0.1:${server.address().port}`;
  meter.instrument(endpoint, { strict: true });
  const session = http2.connect(endpoint);
  t.after(() => (session.destroy(), server.close()));
  const stream = session.request([':method', 'POST', ':path', '/model/small/converse']);
  await assert.rejects(text(stream.end('{"messages":[]}')), /refused under strict: true/);
  assert.equal(calls, 0);
});

const AZURE = 'https://acme.cognitiveservices.azure.com';

/** Lets a function stand for every server. Returns one that posts a `Request` to it. */
function mockServers() {
  globalThis.fetch = async () => Response.json({ usage: USAGE });
  return async (url, body = REQUEST) => {
    const response = await fetch(new Request(url, { method: 'POST', body: JSON.stringify(body) }));
    await response.text();
    return refusalOf(response)?.message;
  };
}

for (const [url, body, cause] of [
  ['https://llm.example.test/v1/messages', REQUEST, 'does not know that server'],
  ['https://ai-gateway.vercel.sh/v3/ai/language-model', {}, 'does not understand POST /v3/ai/language-model'],
  ['https://api.mistral.ai/v1/conversations', { inputs: 'Hi' }, 'POST /v1/conversations'],
]) {
  test(`reports a call that it cannot charge, and refuses it if strict: ${url}`, async (s, t) => {
    const { meter } = await start(s, t);
    const post = mockServers();
    meter.instrument({ strict: false });
    assert.deepEqual([await post(url, body), s.warned(cause), s.server.warnings.length], [undefined, 1, 1]);
    meter.instrument({ strict: true });
    assert.ok((await post(url, body)).includes(cause));
  });
}

test('only reports a request without a model if told to, and refuses one of a chat service', async (s, t) => {
  await start(s, t);
  const post = mockServers();
  const meter = new Meter('paid', { budget: '50', models: { small: { rpm: 1 } }, unmetered: 'warn', runstate: s.rs });
  meter.instrument('https://a.test');
  assert.match(await post('https://a.test/channels/17/messages', { text: 'Hi' }), /names no model, so it has no price/);
  assert.deepEqual(
    [await post('https://a.test/v1/responses', { prompt: {} }), s.warned('bypasses the option')],
    [undefined, 1],
  );
  meter.instrument({ strict: true });
  assert.match(await post('https://a.test/v1/responses', { prompt: {} }), /bypasses the option models/);
});

for (const [way, call] of Object.entries({
  fetch: ask,
  'an earlier fetch': (url) => ask(url, original),
  'node:http': askWithHttp,
})) {
  test(`a strict refusal fails the job at once although its handler hides it: ${way}`, async (s, t) => {
    const { url, calls, meter } = await start(s, t);
    meter.instrument({ strict: true });
    const result = await s.run(() => (s.effects.push('attempt'), call(url).catch(() => '')));
    assert.match(result, /refused under strict: true/);
    assert.deepEqual([s.effects, calls], [['attempt'], []]);
  });
}

test('refuses a call to a further server that has no price, unless another meter names that server', async (s, t) => {
  const { meter, spent } = await start(s, t);
  const post = mockServers();
  meter.instrument();
  assert.equal(await post(`${AZURE}/v1/chat/completions`), undefined);
  assert.equal(await post(`${AZURE}/speechtotext/transcriptions:transcribe`, {}), undefined);
  const unpriced = () => post(`${AZURE}/v1/chat/completions`, { ...REQUEST, model: 'private' });
  assert.match(await unpriced(), /'private' has no known price, so the call was not sent/);
  t.after(() => s.meter.uninstrument());
  s.meter.instrument(AZURE);
  assert.deepEqual([await unpriced(), await spent()], [undefined, 1]);
});

test('charges a call to a further server whose body is a stream', async (s, t) => {
  const { meter, spent } = await start(s, t);
  mockServers();
  meter.instrument();
  const init = () => ({ method: 'POST', body: new Blob([JSON.stringify(REQUEST)]).stream(), duplex: 'half' });
  await (await fetch(new Request(`${AZURE}/v1/chat/completions`, init()))).text();
  await (await fetch(`${AZURE}/v1/chat/completions`, init())).text();
  assert.deepEqual([await spent(), s.server.warnings], [2, []]);
});

test("refuses a call to a further server whose run lacks a budget's tag", async (s, t) => {
  await start(s, t);
  const post = mockServers();
  const budgets = { customers: { limit: '5', by: 'customer' } };
  new Meter('paid', { budgets, prices: { small: { input: 1, output: 1 } }, runstate: s.rs }).instrument();
  assert.match(await post(`${AZURE}/v1/chat/completions`), /has no such tag/);
});

test('a call to a further server waits for a slot that its caller holds', async (s, t) => {
  const { meter } = await start(s, t);
  const post = mockServers();
  meter.instrument();
  const call = s.rs.slots('paid:concurrency', () => post(`${AZURE}/v1/chat/completions`), { max: 1 });
  assert.match(await call(), /pool 'paid:concurrency' has too few free slots/);
});

test('caps the calls to a further server that run under another budget', async (s, t) => {
  const { meter, spent } = await start(s, t, '1');
  const post = mockServers();
  meter.instrument();
  const call = s.rs.budget('own', () => post(`${AZURE}/v1/chat/completions`), { reserve: '2', limit: '50' });
  assert.equal(await call(), undefined);
  assert.match(await call(), /budget 'paid'/);
  assert.equal(await spent(), 1);
});

test("works above and below Sentry's wrapper of fetch", async (s, t) => {
  const { url, meter, spent } = await start(s, t);
  let traced = 0;
  meter.instrument(url);
  t.after(addFetchInstrumentationHandler(({ response }) => (traced += Number(response !== undefined))));
  await ask(url);
  meter.uninstrument();
  await ask(url);
  meter.instrument(url);
  await ask(url);
  assert.deepEqual([traced, await spent()], [3, 2]);
});

/** Starts a job that posts to another service's `/messages`, calls a model and acts on its reply. */
async function park(s, url, fetch) {
  const program = async () => {
    await postMessage(url);
    const chat = (span) => ask(url, fetch).finally(() => span.end());
    await s.act((await trace.getTracer('agent').startActiveSpan(url, chat)).id);
    return receive('ok');
  };
  await s.start(program, STUCK);
  await s.pause();
  await s.job.send('ok', true);
}

test('records the calls of a durable job, and marks their replays in a trace', async (s, t) => {
  const { url, calls, meter } = await start(s, t);
  meter.instrument(url);
  await park(s, url);
  assert.deepEqual(
    [(await s.rs.checkReplay({ progress: false })).passed, await s.finish(), calls.length],
    [1, true, 1],
  );
  const marks = ended()
    .filter(({ name }) => name === url)
    .map(({ attributes }) => attributes['runstate.replayed']);
  assert.deepEqual(marks, [undefined, true, true]);
});

test('a check refuses a model call without a meter, and the divergence names the cause', async (s, t) => {
  const { url, calls } = await start(s, t);
  await park(s, url, original);
  const { unchecked } = await s.rs.checkReplay({ progress: false });
  assert.match(unchecked[0].cause, /model call to 127.0.0.1 that no meter records outside a step/);
  assert.equal(calls.length, 1);
  assert.match(await s.finish(), /The history has no model call/);
});

test('a check reports a job that was parked before instrument', async (s, t) => {
  const { url, calls, meter } = await start(s, t);
  await park(s, url);
  meter.instrument(url);
  assert.deepEqual([(await s.rs.checkReplay({ progress: false })).diverged.length, calls.length], [1, 1]);
});

test('a check refuses a model call through node:http', async (s, t) => {
  const { url, calls } = await start(s, t);
  await s.start(
    () =>
      askWithHttp(url)
        .then(() => s.act('refund'))
        .then(() => receive('ok')),
    STUCK,
  );
  await s.pause();
  const { unchecked } = await s.rs.checkReplay({ progress: false });
  assert.deepEqual([/model call to 127.0.0.1 that no meter records/.test(unchecked[0].cause), calls.length], [true, 1]);
});

test('records a call to a further server', async (s, t) => {
  const { url, calls, meter } = await start(s, t);
  process.env.ANTHROPIC_FOUNDRY_BASE_URL = url;
  meter.instrument();
  await park(s, url);
  assert.deepEqual([await s.finish(), calls.length], [true, 1]);
});

test('charges a call to a further server without a record if the history began before format 4', async (s, t) => {
  const { url, meter, spent } = await start(s, t);
  t.mock.getter(Origin.prototype, 'lacksFurtherServers', () => true);
  process.env.ANTHROPIC_FOUNDRY_BASE_URL = url;
  meter.instrument();
  await park(s, url);
  const recorded = (await s.job.steps()).filter(({ kind }) => kind === 'model');
  assert.deepEqual([recorded, await spent(), s.warned("or pass its server's URL to instrument()")], [[], 1, 1]);
});

for (const work of ['no call', 'a call', 'a sub-agent']) {
  test(`reports a job that succeeds before any call has reached a meter: ${work}`, async (s, t) => {
    const { url, meter } = await start(s, t);
    const researcher = s.rs.queue('researchers', () => 'notes');
    const programs = { 'no call': () => null, 'a call': () => ask(url), 'a sub-agent': () => researcher('tides') };
    meter.instrument(url);
    await s.run(programs[work]);
    assert.equal(s.warned('no model call of this process has reached a meter'), Number(work === 'no call'));
  });
}

test('does not report a failure hook without a model call', async (s, t) => {
  const { url, meter } = await start(s, t);
  meter.instrument(url);
  const bookings = s.rs.agent('bookings', () => assert.fail('the card was declined'), { attempts: 1 });
  const called = Promise.withResolvers();
  bookings.onFailure(() => called.resolve(), { undo: false });
  const stop = new AbortController();
  const worker = s.rs.serve({ queues: [bookings], signal: stop.signal });
  await bookings.send('ticket');
  await called.promise;
  stop.abort();
  await worker; // which lets the hook's job finish
  assert.equal(s.warned('has reached a meter'), 0);
});

it('knows the servers and the model calls of the fixture', () => {
  const providers = cases('llm_servers', 'providers');
  const isCovered = (host) => new Coverage([]).pathsOn(new URL(`https://${host}`)).length > 0;
  assert.deepEqual([...providers, ...cases('llm_servers', 'others')].filter(isCovered), providers);
  assert.deepEqual(VARIABLES, cases('llm_servers', 'variables'));
  const further = cases('llm_servers', 'further');
  const isFurther = (host) => furtherPathsOn(new URL(`https://${host}`)).length > 0;
  assert.deepEqual([...providers, ...further, ...cases('llm_servers', 'others')].filter(isFurther), further);
  assert.deepEqual(FURTHER_VARIABLES, cases('llm_servers', 'furtherVariables'));
  for (const { path, body, callsModel, isForeign = false } of cases('llm_servers', 'requests')) {
    const content = body === null ? undefined : JSON.stringify(body);
    assert.deepEqual([isModelCall(path, content), isForeignCall(path, content)], [callsModel, isForeign], path);
  }
});
