// `meter.endpoint`: what it forwards and refuses, and how it ends.

import assert from 'node:assert/strict';
import { request } from 'node:http';
import { describe, it } from 'node:test';
import { Meter, use } from 'runstate-cluster-sdk';
import { aborted, deferred, eventually } from '../support/server.js';
import { startClient } from '../support/verbs.js';

const PROVIDER = 'https://provider.test/v1';
const REQUEST = { model: 'small', messages: [{ role: 'user', content: 'Name a river.' }], max_tokens: 500 };
const COST = 0.000072;
const EVENT = `data: ${JSON.stringify({ choices: [{ delta: { content: 'Nile' } }] })}\n\n`;

/** Starts a meter whose provider responds with `provider.respond`, and lists its requests in `provider.seen`. */
async function start(t, options) {
  const started = await startClient(t);
  const warnings = [];
  const runstate = started.server.client({ logger: { warn: (message) => warnings.push(message) } });
  const provider = { seen: [], respond: () => Response.json({ usage: { prompt_tokens: 12, completion_tokens: 30 } }) };
  const fetch = async (url, init) => (provider.seen.push({ url: String(url), ...init }), provider.respond(init));
  const prices = { small: { input: 1, output: 2 } };
  const meter = new Meter('llm', { budget: '0.10', prices, runstate, fetch, ...options });
  return { ...started, runstate, meter, provider, warnings };
}

const ask = (url, fields, init) =>
  fetch(`${url}/chat/completions`, { method: 'POST', body: JSON.stringify({ ...REQUEST, ...fields }), ...init });

/** Sends a request that `fetch` would reject or normalize, and returns the status. */
function send(url, path, headers) {
  const { hostname, port, pathname } = new URL(url);
  return new Promise((resolve, reject) => {
    const options = { hostname, port, path: pathname + path, headers, agent: false };
    request(options, (response) => resolve(response.resume().statusCode))
      .on('error', reject)
      .end();
  });
}

/** Makes the provider respond with a stream that has one event so far. */
function openStream(provider) {
  const stream = {};
  const body = new ReadableStream({ start: (source) => (stream.source = source).enqueue(Buffer.from(EVENT)) });
  provider.respond = () => new Response(body, { headers: { 'content-type': 'text/event-stream' } });
  return stream;
}

describe('meter.endpoint', { concurrency: true }, () => {
  it('charges calls to the run that opened it', async (t) => {
    const { meter, runstate, warnings } = await start(t, { budgets: { customers: { limit: 1, by: 'customer' } } });
    const open = (customer, fn) =>
      use(runstate.run('service').child('request', { tags: { customer } }), () => meter.endpoint(PROVIDER, fn));
    const status = await open('acme', (acme) =>
      open('globex', async (globex) => (await ask(acme), await ask(acme), (await ask(globex)).status)),
    );
    const keys = (await runstate.budgets.keys('customers')).map(({ key, spent }) => [key, Number(spent)]);
    assert.deepEqual([status, Object.fromEntries(keys), warnings], [200, { acme: 2 * COST, globex: COST }, []]);
  });

  it('forwards a request unchanged and only to its provider, and warns if none was a call', async (t) => {
    const { meter, provider, warnings } = await start(t);
    const local = await meter.endpoint({ one: 'https://one.test/gateway/', two: 'https://two.test' }, async (urls) => {
      await send(urls.one, '/files/a%2Fb?after=x%20y', { host: 'other.test', authorization: 'Bearer key' });
      await send(urls.two, '//other.test/models');
      const outside = [send(new URL(urls.one).origin, 'v1'), send(urls.one, '0/v1'), send(urls.one, '/%2e%2e/v1')];
      assert.deepEqual(await Promise.all(outside), [404, 404, 404]);
      return urls.one;
    });
    assert.deepEqual(
      provider.seen.map(({ url }) => url),
      ['https://one.test/gateway/files/a%2Fb?after=x%20y', 'https://two.test//other.test/models'],
    );
    assert.deepEqual([...provider.seen[0].headers], [['authorization', 'Bearer key']]);
    assert.match(warnings.join(), /bypassed the meter/);
    assert.equal(new URL(local).hostname, '127.0.0.1');
    await assert.rejects(send(local, ''), { code: 'ECONNREFUSED' });
  });

  it('refuses what it cannot forward', async (t) => {
    const { meter, provider } = await start(t);
    const statuses = await meter.endpoint(PROVIDER, async (url) => [
      await send(url, '/responses', { connection: 'upgrade', upgrade: 'websocket' }),
      await send(url, '/model/m/converse', { authorization: 'AWS4-HMAC-SHA256 Signature=1' }),
      (await ask(url, {}, { body: Buffer.alloc(64 * 2 ** 20 + 1) })).status,
    ]);
    assert.deepEqual([statuses, provider.seen], [[426, 400, 413], []]);
  });

  it('explains a redirect, a missing version and a failed connection, without a key', async (t) => {
    const { meter, provider } = await start(t);
    const cases = [
      [() => Response.redirect('https://other.test', 307), 502, /redirected the request/],
      [() => new Response('', { status: 404 }), 404, /may need \/v1/],
      [() => Promise.reject(new TypeError('sk-private', { cause: { code: 'ECONNRESET' } })), 502, /test: ECONNRESET"/],
    ];
    await meter.endpoint('https://provider.test', async (url) => {
      for (const [respond, status, message] of cases) {
        provider.respond = respond;
        const response = await ask(url);
        assert.equal(response.status, status);
        assert.match(await response.text(), message);
      }
    });
    assert.equal(provider.seen[0].redirect, 'manual');
  });

  it('does not buffer a stream, and settles it before it returns', async (t) => {
    const { meter, provider, balance } = await start(t);
    openStream(provider);
    const reader = await meter.endpoint(PROVIDER, async (url) => {
      const reader = (await ask(url, { stream: true })).body.getReader();
      assert.equal(Buffer.from((await reader.read()).value).toString(), EVENT);
      return reader;
    });
    const { spent, reserved } = await balance();
    assert.deepEqual([spent > 0, reserved], [true, 0]);
    await assert.rejects(reader.read());
  });

  it('does not let a broken response look complete', async (t) => {
    const { meter, provider } = await start(t);
    const stream = openStream(provider);
    await meter.endpoint(PROVIDER, async (url) => {
      const response = await ask(url, { stream: true });
      stream.source.error(new Error('reset'));
      await assert.rejects(response.text());
    });
  });

  it('ends the call of an agent that leaves', async (t) => {
    const { meter, provider, balance } = await start(t);
    const [sent, agent] = [deferred(), new AbortController()];
    provider.respond = ({ signal }) => (sent.resolve(), aborted(signal).then(() => signal.throwIfAborted()));
    await meter.endpoint(PROVIDER, async (url) => {
      void sent.promise.then(() => agent.abort());
      await assert.rejects(ask(url, {}, { signal: agent.signal }));
      await eventually(async () => (await balance()).spent > 0);
    });
  });

  it("refuses everything after a cap, and throws that in place of the agent's error", async (t) => {
    const { meter, provider } = await start(t);
    const replies = [];
    const agent = async (url) => {
      replies.push(await ask(url, { max_tokens: 64_000 }), await ask(url), await fetch(`${url}/models`));
      throw new Error('the agent failed');
    };
    await assert.rejects(meter.endpoint(PROVIDER, agent), { name: 'BudgetExceededError' });
    const seen = replies.map(({ status, headers }) => `${status} ${headers.get('x-should-retry')}`);
    assert.deepEqual([seen, provider.seen], [Array(3).fill('402 false'), []]);
  });

  it('throws if its run was stopped', async (t) => {
    const { meter, runstate } = await start(t);
    const agent = async (url) => (await runstate.stop(), ask(url));
    await assert.rejects(meter.endpoint(PROVIDER, agent), { name: 'StoppedError' });
  });

  it('throws another refusal only if no call followed', async (t) => {
    const { meter, warnings } = await start(t, { concurrency: 1, timeout: 0 });
    const statuses = await meter.endpoint(PROVIDER, async (url) => [
      (await meter.call('small', () => ask(url), { inputTokens: 1, maxOutputTokens: 4096 })).status,
      (await ask(url)).status,
    ]);
    assert.deepEqual(statuses, [503, 200]);
    assert.match(warnings.join(), /the endpoint refused a request/);
    const unpriced = meter.endpoint(PROVIDER, (url) => ask(url, { model: 'unlisted' }));
    await assert.rejects(unpriced, { name: 'ConfigError', message: /unlisted/ });
  });

  it('rejects an invalid URL without quoting it', async (t) => {
    const { meter } = await start(t);
    for (const url of [null, {}, 'api.openai.com', 'http://host:x', 'https://u:secret@host', 'https://h?key=secret']) {
      await assert.rejects(meter.endpoint(url, assert.fail), {
        name: 'ConfigError',
        message: /^(?!.*secret).*base URL/,
      });
    }
  });
});
