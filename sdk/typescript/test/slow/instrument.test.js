// `meter.instrument`, and the model calls that no meter sees. These tests replace the global `fetch`, one at a time.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { text } from 'node:stream/consumers';
import { it } from 'node:test';
import { trace } from '@opentelemetry/api';
import { addFetchInstrumentationHandler } from '@sentry/core';
import OpenAI from 'openai';
import { BudgetExceededError, Meter, receive, refusalOf } from 'runstate-cluster-sdk';
import { isModelCall } from '../../dist/llm/requests.js';
import { Coverage, VARIABLES } from '../../dist/llm/servers.js';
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
  VARIABLES.forEach((name) => delete process.env[name]);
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
  meter.instrument();
  await ask(url);
  process.env.OPENAI_BASE_URL = url;
  await ask(url, original);
  assert.deepEqual([s.warned('does not know that server'), s.warned('before the client is created')], [1, 1]);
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

it('knows the servers and the model calls of the fixture', () => {
  const providers = cases('llm_servers', 'providers');
  const isCovered = (host) => new Coverage([]).pathsOn(new URL(`https://${host}`)).length > 0;
  assert.deepEqual([...providers, ...cases('llm_servers', 'others')].filter(isCovered), providers);
  assert.deepEqual(VARIABLES, cases('llm_servers', 'variables'));
  for (const { path, body, callsModel } of cases('llm_servers', 'requests')) {
    assert.equal(isModelCall(path, JSON.stringify(body)), callsModel, path);
  }
});
