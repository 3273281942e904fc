// What a meter acquires and charges, with a function in place of the provider.

import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { describe, it } from 'node:test';
import { Meter, refusalOf, use } from 'runstate-cluster-sdk';
import { timings } from '../../dist/core/runtime/clock.js';
import { operations } from '../support/proxy.js';
import { aborted, deferred, eventually } from '../support/server.js';
import { startClient } from '../support/verbs.js';

const LIST_VERSION = createRequire(import.meta.url)('../../node_modules/@pydantic/genai-prices/package.json').version;
const URL = 'http://provider.test/v1/chat/completions';
const REQUEST = { model: 'small', messages: [{ role: 'user', content: 'a private prompt' }], max_tokens: 500 };
const USAGE = { prompt_tokens: 12, completion_tokens: 30 };
const [COST, RESERVATION] = [0.000072, 0.001348];
const prices = { small: { input: 1, output: 2 }, large: { input: 10, output: 20 } };

const event = (data) => `data: ${JSON.stringify(data)}\n\n`;
const TEXT = event({ choices: [{ delta: { content: 'Hello' } }] });
const END = `${event({ choices: [{ finish_reason: 'stop' }] })}${event({ choices: [], usage: USAGE })}data: [DONE]\n\n`;

/** Starts a meter whose provider responds with `provider.respond`. `settled` lists what it reported to the cluster. */
async function start(t, { name = 'llm', ...options } = {}) {
  const started = await startClient(t);
  const { proxy, client } = await started.proxied();
  const provider = { calls: 0, respond: () => Response.json({ usage: USAGE }) };
  const fetch = async (...args) => (provider.calls++, provider.respond(...args));
  const meter = new Meter(name, { tpm: 100_000, budget: 1, prices, runstate: client, fetch, ...options });
  const sent = (pattern) => proxy.requests.filter(({ path }) => pattern.test(path)).map(({ body }) => JSON.parse(body));
  return {
    ...started,
    meter,
    provider,
    proxy,
    post: (fields, init) =>
      meter.fetch(URL, { method: 'POST', body: JSON.stringify({ ...REQUEST, ...fields }), ...init }),
    acquired: () => sent(/holds$/).at(-1).requirements,
    settled: () => sent(/settle$/).at(-1),
  };
}

/** Makes the provider respond with a stream that has one event so far, and returns its controller. */
function openStream(provider) {
  const stream = { cancelled: false };
  const body = new ReadableStream({
    start: (controller) => (stream.controller = controller).enqueue(Buffer.from(TEXT)),
    cancel: () => (stream.cancelled = true),
  });
  provider.respond = () => new Response(body, { headers: { 'content-type': 'text/event-stream' } });
  return stream;
}

describe('meter.fetch', { concurrency: true }, () => {
  it("acquires the model's and the shared limits, charges the usage, and sends no prompt or key", async (t) => {
    const models = { small: { outputTpm: 300, budget: 0.5 } };
    const { post, proxy, acquired, settled, balance } = await start(t, { rpm: 60, concurrency: 2, models });
    assert.deepEqual(await (await post({}, { headers: { authorization: 'Bearer sk-private' } })).json(), {
      usage: USAGE,
    });
    const quotas = (...units) =>
      ['llm:small:output_tpm', 'llm:tpm', 'llm:rpm'].map((name, index) => ({ name, units: units[index] }));
    assert.deepEqual(acquired(), {
      quotas: [...quotas(300, 523, 1), { name: 'llm:model:cooldown', units: 1, key: acquired().quotas[3].key }],
      pools: [{ name: 'llm:concurrency', units: 1 }],
      budgets: ['llm:small', 'llm'].map((name) => ({ name, reserve: String(RESERVATION) })),
    });
    assert.deepEqual(settled().quotas, [...quotas(30, 42, 1), { name: 'llm:model:cooldown', units: 1 }]);
    for (const name of ['llm', 'llm:small']) assert.deepEqual(await balance(name), { spent: COST, reserved: 0 });
    assert.doesNotMatch(JSON.stringify(proxy.requests), /private/);
  });

  it("takes the user's estimate, and keeps it without refund", async (t) => {
    const estimate = (body) => ({ inputTokens: 100, outputTokens: body.max_tokens });
    const { post, settled } = await start(t, { estimate, refund: false });
    await (await post()).text();
    assert.deepEqual(settled().quotas[0], { name: 'llm:tpm', units: 600 });
    assert.match(refusalOf(await post({ max_tokens: undefined })).message, /^estimate: outputTokens: must be/);
  });

  it('meters a Request, and passes other requests on with one warning if they may cost money', async (t) => {
    const { meter, provider, server, balance } = await start(t);
    provider.respond = async (...args) => Response.json({ usage: USAGE, echo: await new Request(...args).text() });
    const body = JSON.stringify(REQUEST);
    assert.equal((await (await meter.fetch(new Request(URL, { method: 'POST', body }))).json()).echo, body);
    await meter.fetch(URL);
    for (const path of ['evals', 'evals', 'messages/count_tokens']) {
      await meter.fetch(`http://provider.test/v1/${path}`, { method: 'POST', body });
    }
    assert.deepEqual([provider.calls, (await balance()).spent, server.warnings.length], [5, COST, 1]);
    assert.match(server.warnings[0], /POST \/v1\/evals is not metered/);
  });

  it('turns a 429 into a cooldown, also without a quota', async (t) => {
    const { post, provider, server, balance, acquired } = await start(t, {
      name: 'a',
      tpm: undefined,
      timeout: '50ms',
    });
    provider.respond = () => new Response('slow down', { status: 429, headers: { 'retry-after': '600' } });
    assert.equal(await (await post()).text(), 'slow down');
    assert.equal(refusalOf(await post()).name, 'TimeoutError');
    await server.advance(601);
    provider.respond = () => new Response('broken', { status: 500 });
    assert.equal((await post()).status, 500);
    assert.deepEqual(await balance('a'), { spent: 0, reserved: 0 });
    assert.deepEqual(acquired().quotas[0], { name: 'llm:cooldown', units: 1, key: 'a' });
    assert.deepEqual(acquired().quotas[2], { name: 'llm:host:cooldown', units: 1, key: 'a:cooldown provider.test' });
  });

  it("charges each request's and customer's total in one hold, or none", async (t) => {
    const { rs, balance } = await start(t);
    await rs.setup({ budgets: { team: 5, euros: { limit: 5, currency: 'EUR' } } });
    const budgets = { request: { limit: '0.50', per: 'run' }, customer: { limit: '0.70', by: 'customer' }, team: {} };
    const spend = (runstate, options = { budget: 9, budgets }) =>
      new Meter('llm', { ...options, prices, runstate }).call('large', () => {}, {
        inputTokens: 30_000,
        maxOutputTokens: 0,
      });
    const request = (key, customer) => rs.child('request', { key, tags: { customer } });
    await spend(request('1', 'acme'));
    await assert.rejects(spend(request('1', 'acme')), /BudgetExceededError: .*'request\[/);
    await spend(request('2', 'acme'));
    await assert.rejects(spend(request('3', 'acme')), /BudgetExceededError: .*'customer\[acme\]'/);
    await spend(request('4', 'globex'));
    for (const name of ['llm', 'team']) assert.deepEqual(await balance(name), { spent: 0.9, reserved: 0 });
    await assert.rejects(spend(rs, { budgets: { euros: {} } }), /ConfigError: budgets: 'euros' is in EUR/);
    await assert.rejects(spend(rs, { budgets: { missing: {} } }), { name: 'NotFoundError' });
  });

  it('reserves the expected price on request, and names that remedy if it would help', async (t) => {
    const { rs, post } = await start(t, { budget: '0.05' });
    const refusal = refusalOf(await post({ max_tokens: 64_000 }));
    assert.match(refusal.message, /budget 'llm' .* expected price of 0.001048 instead, pass reserve: 'estimate'/);
    assert.deepEqual([refusal.code, Number(refusal.details.available)], ['INSUFFICIENT_BUDGET', 0.05]);
    assert.doesNotMatch(refusalOf(await post({ model: 'large', max_tokens: 64_000, n: 8 })).message, /estimate/);
    const meter = new Meter('llm', { budget: '0.05', prices, reserve: 'estimate', refund: false, runstate: rs });
    const reserved = async () =>
      (
        await rs
          .scope(await rs.runId())
          .budget('llm')
          .status()
      ).reserved;
    assert.equal(Number(await meter.call('small', reserved, { inputTokens: 8, maxOutputTokens: 64_000 })), 0.001032);
    await meter.call('small', (call) => call.reportUsage({ inputTokens: 8, outputTokens: 20 }), { inputTokens: 8 });
    assert.equal(Number(await meter.call('small', reserved, { inputTokens: 8 })), 0.00054); // the mean of 512 and 20
  });

  it('does not let one long output lock other runs out of their caps', async (t) => {
    const { rs } = await start(t);
    const budgets = { request: { limit: '0.05', per: 'run' } };
    const meter = new Meter('m', { budgets, prices, reserve: 'estimate', runstate: rs });
    for (const outputTokens of [64_000, 5]) {
      const report = (call) => call.reportUsage({ inputTokens: 0, outputTokens });
      await use(rs.child('request', { key: `${outputTokens}` }), () => meter.call('small', report, { inputTokens: 0 }));
    }
    const spent = (await rs.budgets.keys('request')).map((row) => row.spent);
    assert.deepEqual(spent, ['0.128', '0.00001']);
    const large = () => meter.call('small', assert.fail, { inputTokens: 60_000 });
    await assert.rejects(use(rs.child('request', { key: 'refused' }), large), { name: 'BudgetExceededError' });
    const capped = await rs.budgets.keys('request', { atCap: true });
    assert.deepEqual(capped.map(({ name }) => name).sort(), ['64000', 'refused']);
  });

  it('reports the price list, and whether a charge is an estimate', async (t) => {
    const { post, provider, settled } = await start(t, { provider: 'openai' });
    const basis = async (model) => (await (await post({ model })).text(), [settled().estimated, settled().priceList]);
    const list = `genai-prices ${LIST_VERSION} (npm)`;
    assert.deepEqual(
      [await basis('small'), await basis('gpt-4o')],
      [
        [undefined, undefined],
        [undefined, list],
      ],
    );
    provider.respond = () => Response.json({ choices: [] });
    assert.deepEqual(
      [await basis('small'), await basis('gpt-4o')],
      [
        [true, undefined],
        [true, list],
      ],
    );
  });

  it('charges the reservation for a lost response, or one without usage', async (t) => {
    const { post, provider, server, balance } = await start(t);
    provider.respond = () => Promise.reject(new TypeError('fetch failed', { cause: { code: 'ECONNRESET' } }));
    await assert.rejects(post(), TypeError);
    provider.respond = () => Response.json({ choices: [] });
    await (await post()).json();
    assert.deepEqual(await balance(), { spent: 2 * RESERVATION, reserved: 0 });
    assert.match(server.warnings.join(), /model 'small' reported no usage/);
  });

  it('charges the usage of a stream that its caller never reads', async (t) => {
    const { post, provider, balance } = await start(t);
    const { controller } = openStream(provider);
    await post({ stream: true });
    controller.enqueue(Buffer.from(END));
    await eventually(async () => (await balance()).spent === COST);
  });

  for (const how of ['cancelled', 'aborted', 'cut']) {
    it(`charges an estimate for a stream that is ${how}`, async (t) => {
      const { post, provider, balance } = await start(t);
      const [stream, caller] = [openStream(provider), new AbortController()];
      const reader = (await post({ stream: true }, { signal: caller.signal })).body.getReader();
      if (how === 'cut') stream.controller.error(new RangeError('terminated'));
      assert.equal(Buffer.from((await reader.read()).value).toString(), TEXT);
      if (how === 'aborted') caller.abort(new RangeError('enough'));
      await (how === 'cancelled' ? reader.cancel() : assert.rejects(reader.read(), RangeError));
      assert.deepEqual(await balance(), { spent: 0.001027, reserved: 0 }); // 27 input and 500 output tokens
      assert.equal(stream.cancelled, how !== 'cut');
    });
  }

  it('warns once about a quantity without a price, and marks the charge as an estimate', async (t) => {
    const { post, provider, server, settled } = await start(t);
    provider.respond = () => Response.json({ usage: { ...USAGE, citation_tokens: 7 } });
    for (const model of ['large', 'small']) await (await post({ model })).text();
    assert.deepEqual(
      [settled().budgets[0].amount, settled().estimated, server.warnings.length],
      [String(COST), true, 1],
    );
    assert.match(server.warnings[0], /'citation_tokens' in a call of model 'large' has no known price/);
  });

  it('warns once about a guessed price with a remedy, or refuses the call', async (t) => {
    const [lenient, strict] = [await start(t), await start(t, { unmetered: 'error' })];
    for (let call = 0; call < 2; call++) await (await lenient.post({ model: 'gpt-4o' })).text();
    assert.deepEqual([lenient.settled().estimated, lenient.server.warnings.length], [true, 1]);
    const refusal = refusalOf(await strict.post({ model: 'gpt-4o' }));
    for (const message of [lenient.server.warnings[0], refusal.message]) {
      assert.match(message, /'host=provider.test' .* name it with the provider option/);
    }
  });

  it('pauses when a successful response says that a limit is used up', async (t) => {
    const { post, provider, balance } = await start(t, { timeout: 0 });
    const headers = { 'x-ratelimit-remaining-tokens': '0', 'x-ratelimit-reset-tokens': '50s' };
    provider.respond = () => Response.json({ usage: USAGE }, { headers });
    await (await post()).text();
    assert.match(refusalOf(await post()).message, /'llm:model:cooldown' is in a cooldown/);
    assert.deepEqual(await balance(), { spent: COST, reserved: 0 });
  });

  for (const unmetered of ['warn', 'error']) {
    it(`sends a stream unchanged after its server has rejected stream_options, under ${unmetered}`, async (t) => {
      const { post, provider, server, balance } = await start(t, { unmetered });
      provider.respond = (_, { body }) =>
        body.includes('stream_options')
          ? Response.json({ message: '#/stream_options: Extra inputs are not permitted' }, { status: 422 })
          : new Response(TEXT + END, { headers: { 'content-type': 'text/event-stream' } });
      const response = await post({ stream: true });
      const seen = [response.status, (await response.text()) === TEXT + END, provider.calls, (await balance()).spent];
      assert.deepEqual(seen, unmetered === 'warn' ? [200, true, 2, COST] : [422, false, 1, 0]);
      assert.match(server.warnings.join(), /provider.test rejects `stream_options`/);
    });
  }

  it('charges the reservation for a result behind a 303, and nothing for a request that fetch finds invalid', async (t) => {
    const { post, provider, balance } = await start(t);
    provider.respond = () => new Response(null, { status: 303 });
    await post();
    provider.respond = () => Promise.reject(new TypeError('fetch failed', { cause: { code: 'UND_ERR_INVALID_ARG' } }));
    await assert.rejects(post());
    assert.deepEqual(await balance(), { spent: RESERVATION, reserved: 0 });
  });

  it('caps a request without a model, or refuses it with its cause', async (t) => {
    const fields = { model: undefined, max_tokens: 100_000 };
    assert.equal(refusalOf(await (await start(t)).post(fields)).name, 'BudgetExceededError');
    assert.match(refusalOf(await (await start(t, { unmetered: 'error' })).post(fields)).message, /names no model/);
  });

  for (const limit of ['rpm', 'concurrency', 'budget']) {
    it(`refuses a request without a model if a model has ${limit}, also if only the cluster says so`, async (t) => {
      const { post, provider, rs } = await start(t, { budget: undefined, models: { small: { [limit]: 1 } } });
      assert.match(refusalOf(await post({ model: undefined })).message, /bypasses the option models/);
      await (await post()).text();
      const other = new Meter('llm', { runstate: rs, fetch: provider.respond });
      const response = await other.fetch(URL, { method: 'POST', body: JSON.stringify({ messages: [] }) });
      assert.match(refusalOf(response).message, /bypasses the option models/);
    });
  }

  it('leaves the bytes of a signed request and of an unknown Bedrock model unchanged', async (t) => {
    const { meter, post, provider, server } = await start(t, { unmetered: 'warn' });
    provider.respond = async (...args) => new Response(await new Request(...args).arrayBuffer());
    const signed = await post({ stream: true }, { headers: { authorization: 'AWS4-HMAC-SHA256 Signature=1' } });
    assert.deepEqual(await signed.json(), { ...REQUEST, stream: true });
    const body = Buffer.from([0xff, 0xfe, 0]);
    const echo = await meter.fetch(new Request('http://provider.test/model/titan/invoke', { method: 'POST', body }));
    assert.deepEqual(Buffer.from(await echo.arrayBuffer()), body);
    assert.match(server.warnings.at(-1), /POST \/model\/titan\/invoke is not metered/);
  });

  it('refuses what it cannot account for, on request', async (t) => {
    const { meter, post, provider } = await start(t, { unmetered: 'error', streamUsage: false });
    for (const [response, cause] of [
      [
        await meter.fetch('http://provider.test/v1/images/generations', { method: 'POST' }),
        /generations is not metered/,
      ],
      [await post({ background: true }), /a background response/],
      [await post({ stream: true }), /the stream would not report its usage/],
      [await post({ web_search_options: {} }), /'web_search' has no known price for model 'small'/],
    ]) {
      assert.match(String(refusalOf(response)), new RegExp(`^ConfigError: .*${cause.source}.* unmetered: 'warn'`));
    }
    assert.equal(provider.calls, 0);
    assert.deepEqual((await (await post()).json()).usage, USAGE);
  });

  it('charges nothing for a call that a meter inside it refuses, or that is aborted while it waits there', async (t) => {
    const { rs, meter, provider, holds, balance } = await start(t, { concurrency: 1 });
    const outer = new Meter('outer', { rpm: 2, budget: 5, prices, timeout: 0, runstate: rs, fetch: meter.fetch });
    const post = (fields, signal) =>
      outer.fetch(URL, { method: 'POST', body: JSON.stringify({ ...REQUEST, ...fields }), signal });
    for (let call = 0; call < 3; call++)
      assert.equal(refusalOf(await post({ max_tokens: 600_000 })).name, 'BudgetExceededError');
    const caller = new AbortController();
    provider.respond = (_, { signal }) => aborted(signal).then((reason) => Promise.reject(reason));
    const sent = post({}, caller.signal);
    await eventually(() => provider.calls === 1);
    const waiting = post({}, caller.signal);
    await holds({ slots: 1, waiters: 1 });
    caller.abort();
    await Promise.all([sent, waiting].map((call) => assert.rejects(call, { name: 'AbortError' })));
    assert.deepEqual(await balance('outer'), { spent: RESERVATION, reserved: 0 });
  });

  it('rejects a call before the provider sees it', async (t) => {
    const { rs, post, provider } = await start(t);
    const refused = async (...args) => String(refusalOf(await post(...args)));
    assert.match(await refused({ model: 'unheard-of' }), /^ConfigError: model 'unheard-of' has no known price/);
    assert.match(await refused({}, { body: 'not JSON' }), /^ConfigError: .*failed to read the body/);
    assert.match(await refused({ max_tokens: 600_000 }), /^BudgetExceededError/);
    await rs.stop();
    assert.match(await refused(), /^ScopeCancelledError/);
    assert.deepEqual(
      [provider.calls, refusalOf(new Error('other')), refusalOf(Response.json({}))],
      [0, undefined, undefined],
    );
  });
});

describe('meter.call', { concurrency: true }, () => {
  const size = { inputTokens: 1000, maxOutputTokens: 100 };

  it('charges the last report, and the reservation without one', async (t) => {
    const { meter, balance } = await start(t);
    const usage = { inputTokens: 12, outputTokens: 30 };
    const late = await meter.call('small', (call) => (call.reportUsage(usage), call), size);
    assert.throws(() => late.reportUsage(usage), /ConfigError: reportUsage: the call was already charged/);
    await meter.call('large', (call) => call.reportUsage({ ...usage, cost: '0.25' }), size);
    await meter.call('large', (call) => call.reportRejection(), size);
    const invalid = (call) => call.reportUsage({ ...usage, cacheReadTokens: 13 });
    await assert.rejects(meter.call('large', invalid, size), /ConfigError: inputTokens: must include/);
    assert.deepEqual(await balance(), { spent: 0.262072, reserved: 0 });
  });

  it('charges nothing if another meter refuses the call inside it', async (t) => {
    const { rs, meter, post, balance } = await start(t);
    const outer = new Meter('outer', { budget: 5, prices, runstate: rs });
    const byHand = () => meter.call('large', assert.fail, { inputTokens: 1_000_000 });
    const byClient = async () => Promise.reject(new Error('402', { cause: await post({ max_tokens: 600_000 }) }));
    for (const inner of [byHand, byClient]) await assert.rejects(outer.call('small', inner, size), /Budget|402/);
    assert.deepEqual(await balance('outer'), { spent: 0, reserved: 0 });
  });

  it('waits for a slot until its signal aborts, and for a reported cooldown', async (t) => {
    const { rs, meter, holds } = await start(t, { concurrency: 1 });
    const [started, finish, caller] = [deferred(), deferred(), new AbortController()];
    const running = meter.call('small', (call) => (started.resolve(call), finish.promise), size);
    const call = await started.promise;
    const waiting = meter.call('small', assert.fail, { ...size, signal: caller.signal });
    await holds({ slots: 1, waiters: 1 });
    caller.abort();
    await assert.rejects(waiting, { name: 'AbortError' });
    call.reportRejection({ retryAfter: '10m' });
    finish.resolve();
    await running;
    await holds();
    await assert.rejects(rs.take('llm:tpm', { timeout: 0 }), { name: 'TimeoutError' });
  });
});

// These move the process's clock, so they do not run concurrently.
describe('a meter without a budget', () => {
  const lookups = (proxy) => operations(proxy).filter((route) => route === 'PUT /budgets/by-name/llm').length;
  const warnings = ({ warnings }) => warnings.filter((each) => each.includes('neither limited by budget'));

  it('is charged to a budget of its name once its list of stored limits is old', async (t) => {
    const { rs, server, proxy, post, balance } = await start(t, { budget: undefined });
    const { bigint } = process.hrtime;
    let skipped = 0n;
    t.mock.method(process.hrtime, 'bigint', () => bigint() + skipped * 1_000_000n);
    for (let call = 0; call < 3; call++) await (await post()).json();
    await rs.setup({ budgets: { llm: 50 } });
    skipped += BigInt(timings.storedLimitsMs);
    await (await post()).json();
    const lists = operations(proxy).filter((route) => route === 'GET /limits');
    assert.deepEqual([lists.length, (await balance()).spent, warnings(server)], [2, COST, []]);
  });

  it('warns if other meters charge its model to a budget, unless its budgets are empty', async (t) => {
    const { rs, server } = await start(t, { budget: undefined });
    const [usage, prices] = [{ inputTokens: 10, outputTokens: 10 }, { paid: { input: 1, output: 1 } }];
    const call = (name, model, options) =>
      new Meter(name, { runstate: rs, prices, ...options }).call(model, (call) => call.reportUsage(usage), {
        inputTokens: 10,
      });
    await call('capped', 'paid', { budgets: { cap: { limit: 5, per: 'run' } } });
    await call('intended', 'paid', { budgets: {} });
    await call('local', 'free');
    await call('forgetful', 'paid');
    await eventually(() => warnings(server).length > 0);
    assert.match(warnings(server).join(), /^runstate: meter 'forgetful': [^,]* budget 'cap' [^:]*, pass budgets: {}.$/);
  });

  it('makes no lookup if it charges that budget through budgets', async (t) => {
    const { server, proxy, post } = await start(t, { budget: undefined, budgets: { llm: 50 } });
    await (await post()).json();
    assert.deepEqual([lookups(proxy), warnings(server)], [1, []]); // its declaration
  });
});
