// Requests are measured, responses read and usage priced as in Python, without any I/O.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { Meter } from 'runstate-cluster-sdk';
import { Estimator } from '../../dist/llm/estimates.js';
import { Prices, remedyFor } from '../../dist/llm/prices.js';
import { findEntry, largestImage, largestOutput } from '../../dist/llm/models.js';
import { exhaustedSeconds, rateLimited } from '../../dist/llm/formats/rate-limits.js';
import { EventReader, FrameReader, JsonReader, readerFor } from '../../dist/llm/readers.js';
import { apiOf, measure, paidEndpoint, withStreamUsage } from '../../dist/llm/requests.js';
import { REJECTED, totalCounts } from '../../dist/llm/usage.js';
import { formatAmount } from '../../dist/core/runtime/money.js';
import { cases } from '../support/fixtures.js';
import { frame } from '../support/providers.js';

function read(reader, body, size) {
  const [bytes, passed] = [Buffer.from(body), []];
  for (let at = 0; at < bytes.length; at += size) passed.push(reader.feed(bytes.subarray(at, at + size)));
  return Buffer.concat([...passed, reader.finish()]);
}

function described(outcome) {
  if (outcome === REJECTED) return 'nothing';
  if (outcome.kind !== 'billed') return { unknown: 'reservation', 'rate-limited': 'cooldown' }[outcome.kind];
  return {
    output_tokens: 0,
    ...Object.fromEntries(Object.entries(totalCounts(outcome.usage)).filter(([, count]) => count)),
  };
}

function camelCase(rates) {
  const rename = (name) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
  const convert = ([name, rate]) => [rename(name), name === 'long_context' ? camelCase(rate) : rate];
  return Object.fromEntries(Object.entries(rates).map(convert));
}

function demandOf(url, request, headers) {
  const content = JSON.stringify(request);
  return measure(apiOf(new URL(url).pathname, content), url, request, content, new Headers(headers));
}

describe('calls', () => {
  const prices = new Prices(
    Object.fromEntries(cases('llm', 'ownPrices').map(([model, rates]) => [model, camelCase(rates)])),
  );

  function responseOf({ frames, sse, json }) {
    if (frames) return ['application/vnd.amazon.eventstream', Buffer.concat(frames.map(frame))];
    if (sse)
      return ['text/event-stream', Buffer.from(sse.map((each) => `data: ${JSON.stringify(each)}\r\n\r\n`).join(''))];
    return ['application/json', Buffer.from(JSON.stringify(json))];
  }

  for (const { name, url, request, charge, tokens, unpriced = [], ...response } of cases('llm', 'calls')) {
    it(`are charged: ${name}`, async () => {
      const [demand, [type, body]] = [demandOf(url, request), responseOf(response)];
      const reader = readerFor(demand.api, type, false, false);
      assert.deepEqual(read(reader, body, 7), body);
      const { kind, usage, cost } = reader.outcome;
      if (kind !== 'billed') return assert.equal(described(reader.outcome), charge);
      const [bill, total] = [(await prices.quote(demand)).priceOf(usage, cost), totalCounts(usage)];
      assert.deepEqual(
        [formatAmount(bill.amount), [total.input_tokens, total.output_tokens], bill.unpriced],
        [charge, tokens, unpriced],
      );
    });
  }

  it('have the largest output and image of their family', () => {
    for (const [model, ...tokens] of cases('llm', 'largest')) {
      assert.deepEqual([largestOutput(model), largestImage(model)], tokens, model);
    }
  });

  it('reserve the most that they allow', async () => {
    for (const [name, path, body, dollars] of cases('llm', 'reservations')) {
      const quote = await prices.quote(demandOf(`http://h${path}`, body));
      assert.equal(formatAmount(quote.bound(1000).amount), dollars, name);
    }
  });

  it('reserve the largest image for each file', () => {
    const content = Array(20).fill({ type: 'image_url', image_url: { url: 'https://example.com/a.png' } });
    const demand = demandOf('http://h/v1/chat/completions', { model: 'gpt-4o-mini', messages: [{ content }] });
    assert.ok(new Estimator().worstInput(demand) > 20 * 48_169);
  });

  it('count the tokens of a response that they continue, once that has been seen', () => {
    for (const [path, request, json] of cases('llm', 'continued')) {
      const unseen = demandOf(`http://h${path}`, request);
      const reader = readerFor(unseen.api, 'application/json', false, false);
      read(reader, JSON.stringify(json), 50);
      const { usage } = reader.outcome;
      new Estimator().record(unseen, totalCounts(usage), usage.reference);
      const seen = demandOf(`http://h${path}`, request);
      assert.deepEqual([unseen.opaque, seen.opaque], [true, false], path);
      assert.deepEqual([seen.inputBound - unseen.inputBound, seen.inputTokens - unseen.inputTokens], [97_000, 97_000]);
    }
  });

  it('reserve the price of the cache write that a request asks for', async () => {
    for (const [path, body, dollars] of cases('llm', 'cacheWrites')) {
      const quote = await prices.quote(demandOf(`http://h${path}`, { model: 'm', ...body }));
      const { amount } = quote.worst({ inputTokens: 200_000, outputTokens: 0 });
      assert.equal(formatAmount(amount), dollars, JSON.stringify(body));
    }
  });

  it('without a model have the entry of the billed model before their own', async () => {
    const own = new Prices({ '': { input: 1, output: 1 }, m: { input: 3, output: 3 } });
    const quote = await own.quote(demandOf('http://h/v1/responses', { prompt: { id: 'pmpt_1' } }));
    const charge = (model) => quote.priceOf({ counts: { input_tokens: 1_000_000, output_tokens: 0 }, model }).amount;
    assert.deepEqual(['m-2026-10-20', 'other'].map(charge).map(formatAmount), ['3', '1']);
  });

  it('need complete prices for a long context', () => {
    for (const longContext of [5, { input: 1, output: 1 }, { above: 9 }]) {
      assert.throws(() => new Prices({ m: { input: 1, output: 1, longContext } }), /prices\['m'\]\.longContext/);
    }
  });

  it('show in their request what has no price', async () => {
    for (const [url, request, unpriced] of cases('llm', 'unaccountable')) {
      assert.deepEqual((await prices.quote(demandOf(url, request))).unpriced(), unpriced, JSON.stringify(request));
    }
  });

  it('reserve for an image as output, and for a tier in a header', async () => {
    const url = 'http://h/models/gemini-3-pro-image-preview:generateContent';
    const quote = await prices.quote(demandOf(url, {}));
    assert.equal(formatAmount(quote.worst({ inputTokens: 0, outputTokens: 1000 }).amount), '0.12');
    const { variant } = demandOf(url, {}, { 'x-vertex-ai-llm-shared-request-type': 'priority' });
    assert.deepEqual(variant, { service_tier: 'priority' });
  });
});

describe('requests', () => {
  it('are metered, free or unmetered by their path', () => {
    for (const [path, kind] of cases('llm', 'paths')) {
      assert.equal(apiOf(path) ?? (paidEndpoint('', path) ? 'unmetered' : 'free'), kind, path);
    }
  });

  for (const { name, api, body, ...expected } of cases('llm', 'requests')) {
    it(`are measured: ${name}`, () => {
      const demand = measure(api, 'http://provider', JSON.parse(body), body);
      assert.deepEqual(Object.fromEntries(Object.keys(expected).map((key) => [key, demand[key] ?? null])), expected);
    });
  }

  it('keep their other fields when the usage of a stream is requested', () => {
    const change = (api, text) => withStreamUsage(api, JSON.parse(text), text);
    const seeded = '{"stream":true,"seed":9007199254740993}';
    assert.equal(change('chat', `${seeded}\n`), `${seeded.slice(0, -1)},"stream_options":{"include_usage":true}}`);
    const changed = change('chat', '{"stream":true,"stream_options":{"other":1}}');
    assert.deepEqual(JSON.parse(changed).stream_options, { other: 1, include_usage: true });
    assert.deepEqual([change('chat', changed), change('responses', seeded)], [undefined, undefined]);
  });

  it('take recent output from the quotas, and learn the input that the provider adds', () => {
    const estimator = new Estimator();
    const demand = { inputTokens: 100, inputBound: 656, outputLimit: 64_000, choices: 2, opaque: true };
    assert.deepEqual(estimator.expected(demand, true), { inputTokens: 2148, outputTokens: 8192 });
    for (let call = 0; call < 16; call++) estimator.record(demand, { input_tokens: 400, output_tokens: 200 - call });
    assert.deepEqual(estimator.expected(demand, true), { inputTokens: 400, outputTokens: 200 });
    assert.equal(estimator.expected(demand, false).outputTokens, 128_000);
    assert.equal(estimator.worstInput(demand), 956);
  });
});

describe('responses', () => {
  for (const { name, api, stream, body, outcome } of cases('llm', 'responses')) {
    it(`are read whatever their chunks and line ends: ${name}`, () => {
      for (const text of ['\n', '\r\n', '\r'].map((end) => body.replaceAll('\n', end))) {
        for (const size of [1, 7, 1_000_000]) {
          const reader = stream ? new EventReader(api, false) : new JsonReader(api);
          assert.equal(String(read(reader, text, size)), text);
          assert.deepEqual(described(reader.outcome), outcome);
        }
      }
    });
  }

  it('pass text at once, delay the finish reason until the usage, and hide only that', () => {
    const { body } = cases('llm', 'responses').find(({ name }) => name === 'usage chunk');
    const [text, stop, usage] = body.split(/(?<=\n\n)/);
    const filters = 'data: {"choices":[],"prompt_filter_results":[]}\n\n';
    const reader = new EventReader('chat', true);
    const passed = [filters, text, stop, usage].map((event) => String(reader.feed(Buffer.from(event))));
    assert.deepEqual(passed, [filters, text, '', stop]);
  });

  it('of Bedrock delay the end of a message until its usage, and pass unchanged if they are malformed', () => {
    const [stop, usage] = [frame(['messageStop', {}]), frame(['metadata', { usage: { inputTokens: 1 } }])];
    const reader = new FrameReader('converse');
    assert.deepEqual(
      [reader.feed(stop).length, reader.feed(usage), reader.done],
      [0, Buffer.concat([stop, usage]), true],
    );
    for (const body of [Buffer.from('<html>not a stream</html>'), Buffer.alloc(40), usage.subarray(0, -1)]) {
      const broken = new FrameReader('converse');
      assert.deepEqual([read(broken, body, 5), broken.outcome.kind], [body, 'unknown']);
    }
  });

  it('name the reset of a limit that is used up', () => {
    for (const [headers, seconds] of cases('llm', 'exhausted')) {
      assert.equal(exhaustedSeconds(new Headers(headers)) ?? null, seconds, JSON.stringify(headers));
    }
  });

  it('name the cooldown of a 429, unless the account has no credit', () => {
    for (const [headers, seconds] of cases('llm', 'retryAfter')) {
      assert.equal(rateLimited(new Headers(headers), '').cooldownSeconds, seconds, JSON.stringify(headers));
    }
    assert.equal(rateLimited(new Headers(), '{"error":{"code":"insufficient_quota"}}'), REJECTED);
    assert.equal(rateLimited(new Headers(), '[{"error":{"details":[{"retryDelay":"20.5s"}]}}]').cooldownSeconds, 20.5);
  });
});

describe('prices', () => {
  const quote = (model, fields, ...options) => new Prices(...options).quote({ model, api: 'chat', ...fields });
  const million = { counts: { input_tokens: 1_000_000, output_tokens: 0 } };
  const cost = async (quoting, usage) => formatAmount((await quoting).priceOf(usage).amount);

  it('of the user are exact', async () => {
    for (const [rates, counts, dollars] of cases('llm', 'costs')) {
      const m = camelCase(rates);
      assert.equal(await cost(quote('m', {}, { m }), { counts }), dollars);
    }
  });

  it('of a free model cover its cache', async () => {
    const counts = { input_tokens: 13, output_tokens: 3, cache_read_tokens: 10, cache_write_tokens: 2 };
    const unpriced = async (input) => (await quote('m', {}, { m: { input, output: 0 } })).priceOf({ counts }).unpriced;
    assert.deepEqual([await unpriced(0), await unpriced(1)], [[], ['cache_read', 'cache_write']]);
  });

  it('follow the model and tier of the response', async () => {
    const mini = { ...million, model: 'gpt-4o-mini-2024-07-18' };
    assert.equal(await cost(quote('gpt-4o'), mini), '0.15');
    assert.equal(await cost(quote('gpt-4o'), { ...mini, variant: { service_tier: 'priority' } }), '0.25');
    assert.equal(await cost(quote('gpt-4o'), { ...mini, model: 'internal-name' }), '2.5');
    assert.equal(await cost(quote('gpt-4o-mini', {}, { 'gpt-4o-mini': { input: '0.1', output: 1 } }), mini), '0.1');
  });

  it('of the user cover the dated snapshots of a model', async () => {
    for (const [names, model, entry] of cases('llm', 'entries')) {
      assert.equal(findEntry(new Map(names.map((name) => [name, name])), model) ?? null, entry, model);
      const own = Object.fromEntries(names.map((name) => [name, { input: name === entry ? 777 : 888, output: 0 }]));
      if (entry) assert.equal(await cost(quote(model, {}, own), million), '777');
    }
    const own = { prod: { input: 1, output: 0 }, 'gpt-4o': { input: 2, output: 0 } };
    const dated = { ...million, model: 'gpt-4o-2024-08-06' };
    assert.equal(await cost(quote('prod', {}, own), dated), '1');
    assert.equal(await cost(quote('gpt-4o-mini', {}, own), dated), '2');
  });

  it('must be given for a deployment', async () => {
    const url = 'http://127.0.0.1/openai/deployments/prod/chat/completions';
    await assert.rejects(
      quote('prod', { url }),
      /'prod' is the name of a deployment .* prices: { 'prod': .*cacheRead: \.\.\. }/,
    );
  });

  it('are those of the provider that the URL or the option selects', async () => {
    const [model, url] = ['llama-3.3-70b-versatile', 'https://api.groq.com/openai/v1/chat/completions'];
    assert.equal(await cost(quote(model, { url }), million), '0.59');
    assert.equal(await cost(quote(model, {}, {}, 'groq'), million), '0.59');
    await assert.rejects(quote(model, {}, {}, 'grok-typo'), /ConfigError: provider: genai-prices has no/);
  });

  it('are confirmed by the provider option for a gateway or a call by hand, but for no region', async () => {
    const urls = ['https://llm.example/v1/responses', undefined, 'https://eu.api.openai.com/v1/responses'];
    const found = (provider) =>
      Promise.all(urls.map(async (url) => (await quote('gpt-5.4', { url }, {}, provider)).unpriced()));
    assert.deepEqual(await found(), [['host=llm.example'], ['host=unknown'], ['region=eu']]);
    assert.deepEqual(await found('openai'), [[], [], ['region=eu']]);
  });

  it("are confirmed by the meter's name only for a call by hand", async () => {
    const found = async (model, url) => (await quote(model, { url }, {}, undefined, 'openai')).unpriced();
    assert.deepEqual(
      [await found('gpt-4o'), await found('claude-haiku-4-5'), await found('gpt-4o', 'http://127.0.0.1/v1/responses')],
      [[], ['host=unknown'], ['host=127.0.0.1']],
    );
  });

  it('that a warning asks for make the charge exact', async () => {
    for (const [host, fields] of [
      ['llm.example', {}],
      ['eu.api.openai.com', { model: 'gpt-4o-2024-08-06' }],
      ['api.openai.com', { model: 'internal-name' }],
      ['api.openai.com', { variant: { service_tier: 'priority', speed: 'fast' } }],
      ['api.openai.com', { parts: [{ ...million, model: 'advisor' }] }],
    ]) {
      const url = `https://${host}/v1/chat/completions`;
      const unpriced = async (own) => (await quote('gpt-4o', { url }, own)).priceOf({ ...million, ...fields }).unpriced;
      const [, entry] = /prices: { '(.*)':/.exec(remedyFor((await unpriced())[0], 'gpt-4o'));
      assert.deepEqual(await unpriced({ [entry]: { input: 3, output: 3 } }), [], entry);
    }
  });

  it('of a reservation cover the most expensive use of the cache, and a fallback from a cheaper tier', async () => {
    const worst = async (quoting, inputTokens, outputTokens) =>
      formatAmount((await quoting).worst({ inputTokens, outputTokens }).amount);
    assert.equal(await worst(quote('claude-sonnet-4-5'), 1000, 100), '0.00525');
    assert.equal(await worst(quote('claude-sonnet-4-5', { longCache: true }), 1000, 100), '0.0075');
    assert.equal(await worst(quote('gpt-5', { variant: { service_tier: 'flex' } }), 0, 1_000_000), '10');
  });
});

it('accepts only a budget of whole cents', () => {
  for (const [budget, cents] of cases('llm', 'budgets')) {
    const create = () => new Meter('openai', { budget });
    if (cents) assert.doesNotThrow(create);
    else assert.throws(create, /ConfigError: budget: must be at least 0.01 dollars, in whole cents/);
  }
});

it('names an invalid option of Meter', () => {
  for (const [options, message] of [
    [{ rpm: 0 }, /^rpm: must be a whole number/],
    [{ input_tpm: 5 }, /^Meter: unknown option 'input_tpm'/],
    [{ models: new Map() }, /^models: must be an object/],
    [{ models: { a: { concurrency: true } } }, /^models\['a'\].concurrency: must be a whole number/],
    [{ prices: { a: { input: 1 } } }, /^prices\['a'\].output: must be an amount/],
    [{ budgets: ['a'] }, /^budgets: must be an object/],
    [{ budgets: { a: 0.005 } }, /^budgets\['a'\]: limit: must be at least 0.01 dollars/],
    [{ budgets: { a: undefined } }, /^budgets\['a'\]: limit: must be at least 0.01 dollars/],
    [{ budgets: { a: { limit: 1, currency: 'EUR' } } }, /^budgets\['a'\]: unknown option 'currency'/],
    [{ budgets: { a: { per: 'run' } } }, /^budgets\['a'\]: per requires limit/],
    [{ budget: 1, budgets: { openai: 1 } }, /^budgets: 'openai' is also the name/],
    [{ budget: 1, budgets: { a: 1, b: 1, c: 1 }, models: { m: { budget: 1 } } }, /^budgets: .* at most 4 budgets/],
    [{ reserve: 'loose' }, /^reserve: must be 'strict' or 'estimate'/],
    [{ unmetered: true }, /^unmetered: must be 'warn' or 'error'/],
    [{ estimate: 500 }, /^estimate: must be a function/],
    [{ refund: 'no' }, /^refund: must be true or false/],
    [{ timeout: 'soon' }, /^timeout: /],
    [{ runstate: 'client' }, /^runstate: must be a Runstate client/],
  ]) {
    assert.throws(() => new Meter('openai', options), { name: 'ConfigError', message });
  }
});
