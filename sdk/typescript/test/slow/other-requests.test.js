// A property of `meter.instrument`: a server gets the same requests with and without it, unless they call a model.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer, request as httpRequest } from 'node:http';
import { json, text } from 'node:stream/consumers';
import { Meter, step } from 'runstate-cluster-sdk';
import { FURTHER_VARIABLES, VARIABLES } from '../../dist/llm/servers.js';
import { test } from '../durable/scene.js';
import { deferred } from '../support/server.js';

const RECIPIENTS = ['ann', 'bob', 'cy'];
const LOOKALIKES = ['/v2/messages', '/forms/7/responses', '/tasks/completions', '/api/chat'];
const FREE = ['/v1/files', '/v1/messages/count_tokens'];
const encode = (name) => new TextEncoder().encode(JSON.stringify({ text: `Invoice of ${name.padEnd(3)}` }));

/** Each returns a function that gives the body for a recipient, in the same object wherever that can be changed. */
const BODIES = {
  none: () => () => undefined,
  text: () => (name) => `{"text":"Grüße, ${name} 🎉"}`,
  bytes: () => reusing(encode(''), (bytes, name) => bytes.set(encode(name))),
  buffer: () => reusing(encode('').buffer, (buffer, name) => new Uint8Array(buffer).set(encode(name))),
  view: () => reusing(new DataView(encode('').buffer), (view, name) => new Uint8Array(view.buffer).set(encode(name))),
  query: () => reusing(new URLSearchParams(), (query, name) => query.set('to', name)),
  form: () => reusing(new FormData(), (form, name) => form.set('to', name)),
  blob: () => (name) => new Blob([encode(name)], { type: 'application/json' }),
  stream: () => (name) => new Blob([encode(name)]).stream(),
};
const HEADERS = {
  object: () => reusing({}, (headers, name) => (headers['x-to'] = name)),
  pairs: () => reusing([['x-to', '']], (headers, name) => (headers[0][1] = name)),
  Headers: () => reusing(new Headers(), (headers, name) => headers.set('x-to', name)),
};
const FORMS = {
  string: (url, options) => fetch(url.href, options),
  URL: (url, options) => fetch(url, options),
  Request: (url, options) => fetch(new Request(url, options)),
  'Request and options': (url, { body, ...options }, shared) =>
    fetch(new Request(url, { ...options, body }), Object.assign(shared, options)),
  'Request as options': (url, options) => fetch(url, new Request(url, options)),
};

function reusing(object, change) {
  return (name) => (change(object, name), object);
}

/** Starts a service that responds with the request that it got. */
async function startService(t, respond = echo) {
  const server = createServer(respond);
  server.keepAliveTimeout = 0;
  await once(server.listen(0, '127.0.0.1'), 'listening');
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}`;
}

async function echo(request, response) {
  const { method, url, headers } = request;
  const seen = JSON.stringify({ method, url, headers, body: await text(request) });
  response.setHeader('x-to', headers['x-to']);
  response.end(seen.replace(/formdata-undici-\d+/g, 'boundary'));
}

/** Sends one request for each recipient, without waiting in between, and returns what became of them. */
function sendToAll(address, method, send, bodyFor, headersFor) {
  const url = new URL(address);
  const options = { method, duplex: 'half' };
  const shared = {};
  const outcomes = RECIPIENTS.map(async (name) => {
    url.searchParams.set('to', name);
    options.body = bodyFor(name);
    options.headers = headersFor(name);
    try {
      const response = await send(url, options, shared);
      return [response.status, response.url, response.headers.get('x-to'), await response.text()];
    } catch (error) {
      return String(error);
    }
  });
  return Promise.all(outcomes);
}

async function postWithHttp(address, chunks) {
  const request = httpRequest(address, { method: 'POST', headers: { 'x-to': 'ann' } });
  chunks.slice(0, -1).forEach((chunk) => request.write(chunk));
  const [response] = await once(request.end(chunks.at(-1)), 'response');
  return json(response);
}

/** Returns the outcomes of every combination, by its description. */
async function sendAll(origin, paths) {
  const outcomes = {};
  let turn = 0;
  for (const method of ['POST', 'post', 'GET']) {
    for (const [form, send] of Object.entries(FORMS)) {
      for (const [body, makeBody] of Object.entries(BODIES)) {
        for (const [headers, makeHeaders] of Object.entries(HEADERS)) {
          const path = paths[turn++ % paths.length];
          const description = [method, path, form, body, headers].join();
          outcomes[description] = await sendToAll(origin + path, method, send, makeBody(), makeHeaders());
        }
      }
    }
  }
  for (const path of paths) {
    for (const chunks of [[], ['whole'], ['in ', encode('parts')]]) {
      outcomes[`node:http,${path},${chunks.length}`] = await postWithHttp(origin + path, chunks);
    }
  }
  return outcomes;
}

/** Each instruments a meter, and has the paths that are then no model calls. */
const SETTINGS = {
  'an unknown server': [(meter) => meter.instrument(), LOOKALIKES],
  'an unknown server, if strict': [(meter) => meter.instrument({ strict: true }), LOOKALIKES],
  "a gateway's other service": [(meter, origin) => meter.instrument(`${origin}/v1`), LOOKALIKES],
  "a provider's other API": [(meter, origin) => meter.instrument(origin), FREE],
  'a further server': [
    (meter, origin) => {
      process.env.ANTHROPIC_FOUNDRY_BASE_URL = origin;
      meter.instrument();
    },
    FREE,
  ],
};

function createMeter({ rs }, t) {
  [...VARIABLES, ...FURTHER_VARIABLES].forEach((name) => delete process.env[name]);
  const meter = new Meter('paid', { budget: '50', runstate: rs });
  t.after(() => meter.uninstrument());
  return meter;
}

for (const [setting, [instrument, paths]] of Object.entries(SETTINGS)) {
  test(`changes no request to ${setting}, inside or outside a job`, async (s, t) => {
    const origin = await startService(t);
    const plain = await sendAll(origin, paths);
    assert.match(plain[`POST,${paths[0]},string,none,object`][0][3], /to=ann/);
    instrument(createMeter(s, t), origin);
    assert.deepEqual(await sendAll(origin, paths), plain);
    assert.deepEqual(s.server.warnings, []);
    let inJob;
    await s.run(step(async () => void (inJob = await sendAll(origin, paths)), { name: 'notify' }));
    assert.deepEqual(inJob, plain);
  });

  test(`holds back no streamed upload to ${setting}`, async (s, t) => {
    const arrived = deferred();
    const origin = await startService(t, (request, response) => (arrived.resolve(), echo(request, response)));
    instrument(createMeter(s, t), origin);
    const start = async (controller) => {
      controller.enqueue(encode('ann'));
      await arrived.promise;
      controller.close();
    };
    const options = { method: 'POST', headers: { 'x-to': 'ann' }, body: new ReadableStream({ start }), duplex: 'half' };
    const response = await fetch(new Request(origin + paths[0], options));
    assert.equal((await response.json()).body, '{"text":"Invoice of ann"}');
  });
}

for (const server of ['an instrumented server', 'a further server']) {
  test(`sends each model call to ${server} with the arguments that it had`, async (s, t) => {
    const origin = await startService(t);
    const prices = { small: { input: 1, output: 1 } };
    const call = (name) => JSON.stringify({ model: 'small', max_tokens: 9, input: name.padEnd(3) });
    const bytes = () => reusing(Buffer.from(call('')), (buffer, name) => buffer.write(call(name)));
    const sendCalls = async () => {
      const outcomes = [];
      for (const send of [FORMS.URL, FORMS['Request and options']]) {
        for (const bodyFor of [call, bytes()]) {
          outcomes.push(await sendToAll(`${origin}/v1/responses`, 'POST', send, bodyFor, HEADERS.object()));
        }
      }
      return outcomes;
    };
    const plain = await sendCalls();
    createMeter(s, t);
    process.env[server === 'a further server' ? 'ANTHROPIC_FOUNDRY_BASE_URL' : 'OPENAI_BASE_URL'] = origin;
    new Meter('paid', { budget: '50', prices, runstate: s.rs }).instrument();
    assert.deepEqual(await sendCalls(), plain);
    assert.ok(Number(await s.rs.spent('paid')) > 0);
  });
}
