// Stopped streams, 429s, cached prompts and background responses, with the values that Python is tested with.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { Meter, refusalOf, use } from 'runstate-cluster-sdk';
import { Stream } from '../../dist/llm/formats/base.js';
import { cases } from '../support/fixtures.js';
import { frame } from '../support/providers.js';
import { startClient } from '../support/verbs.js';

const CHAT = '/v1/chat/completions';
const prices = {
  large: { input: '3', output: '15', cacheRead: '0.30', cacheWrite: '3.75' },
  research: { input: '10', output: '40', maxOutputTokens: 4096 },
};

const event = (data) => `data: ${JSON.stringify(data)}\n\n`;

/** Returns a response whose stream has these bytes. `end` is `'eof'`, `'break'`, or anything else to stay open. */
function streaming(bytes, end, type = 'text/event-stream') {
  const body = new ReadableStream({
    start: (controller) => controller.enqueue(Buffer.from(bytes)),
    pull(controller) {
      if (end === 'eof') controller.close();
      if (end === 'break') controller.error(new RangeError('terminated'));
    },
  });
  return new Response(body, { headers: { 'content-type': type } });
}

/** Starts a meter. `send` makes a request, which gets `response`, and `settled` lists the settlements. */
async function start(t, options) {
  const started = await startClient(t);
  const { proxy, client } = await started.proxied();
  const responses = [];
  const meter = new Meter('llm', {
    budget: 5,
    prices,
    runstate: client,
    fetch: async () => responses.pop(),
    ...options,
  });
  return {
    ...started,
    client,
    proxy,
    send(method, path, response, body) {
      responses.push(response);
      return meter.fetch(`http://provider.test${path}`, { method, body: body && JSON.stringify(body) });
    },
    settled: () => proxy.requests.filter(({ path }) => /settle$/.test(path)).map(({ body }) => JSON.parse(body)),
  };
}

describe('a stream that ends early', { concurrency: true }, () => {
  for (const { name, path, request, words, sse, frames, end, tokens, charge, stoppedStreams } of cases(
    'llm_charges',
    'stopped',
  )) {
    it(`is charged: ${name}`, async (t) => {
      const { send, settled, balance, proxy } = await start(t, {
        inputTpm: 200_000,
        outputTpm: 80_000,
        stoppedStreams,
      });
      const response = frames
        ? streaming(
            Buffer.concat(frames.flatMap(([count, each]) => Array(count).fill(frame(each)))),
            end,
            'application/vnd.amazon.eventstream',
          )
        : streaming(sse.map(([count, each]) => event(each).repeat(count)).join('') || ': waiting\n\n', end);
      const opened = await send('POST', path, response, {
        model: 'large',
        stream: true,
        ...request,
        p: 'the '.repeat(words),
      });
      if (end === 'close') {
        const reader = opened.body.getReader();
        await reader.read();
        await reader.cancel();
      } else await opened.arrayBuffer().catch((error) => assert.equal(end, 'break', error));
      const [{ estimated, inputTokens, quotas }] = settled();
      const [{ reserve }] = JSON.parse(proxy.requests.find((each) => /holds$/.test(each.path)).body).requirements
        .budgets;
      assert.deepEqual([estimated, await balance()], [true, { spent: Number(tokens ? charge : reserve), reserved: 0 }]);
      if (tokens) assert.deepEqual([inputTokens, quotas[1].units, quotas[0].units], tokens);
    });
  }

  it('has no estimate in a format that does not count its output', () => {
    assert.equal(new Stream(() => undefined).partial(), undefined);
  });

  it('does not change the next estimate', async (t) => {
    const { send, settled } = await start(t);
    for (const words of [8000, 1]) {
      const response = streaming(event({ choices: [{ delta: { content: 'the '.repeat(words) } }] }), 'eof');
      await (await send('POST', CHAT, response, { model: 'large', stream: true })).text();
    }
    assert.deepEqual(
      settled().map(({ outputTokens }) => outputTokens),
      [8000, 512],
    );
  });

  it('has only two rules', () => {
    assert.throws(
      () => new Meter('llm', { stoppedStreams: 'free' }),
      /stoppedStreams: must be 'estimate' or 'reservation'/,
    );
  });
});

describe('a 429', { concurrency: true }, () => {
  for (const { name, tpm, words, maxTokens, headers, message, tokens, pauseMs } of cases(
    'llm_charges',
    'rateLimited',
  )) {
    it(`keeps its tokens and pauses only if that helps: ${name}`, async (t) => {
      const { send, settled, balance } = await start(t, { tpm });
      const response = Response.json({ error: { message } }, { status: 429, headers });
      await send('POST', CHAT, response, { model: 'large', max_tokens: maxTokens, p: 'the '.repeat(words) });
      const [{ units }, ...pauseKeys] = settled()[0].quotas;
      const cooldownMs = pauseKeys.find((each) => each.cooldownMs)?.cooldownMs ?? null;
      assert.deepEqual([units, cooldownMs, await balance()], [tokens, pauseMs, { spent: 0, reserved: 0 }]);
    });
  }
});

describe('a cached prompt', { concurrency: true }, () => {
  const CACHED = { system: [{ text: 'the '.repeat(90_000), cache_control: { type: 'ephemeral' } }], max_tokens: 1000 };

  /** Starts a meter that has missed the cache once and then hit it 15 times. `open` starts a stream without usage. */
  async function startCaching(t, options) {
    const started = await start(t, { timeout: 0, ...options });
    const post = (response, body) => started.send('POST', '/v1/messages', response, { model: 'large', ...body });
    for (let call = 0; call < 16; call++) {
      const cache = call === 0 ? 'cache_creation_input_tokens' : 'cache_read_input_tokens';
      await (
        await post(Response.json({ usage: { input_tokens: 100, [cache]: 90_000, output_tokens: 500 } }), CACHED)
      ).text();
      await started.server.advance(60);
    }
    return { ...started, open: (body) => post(streaming(''), body) };
  }

  it('lets eight agents run together, while other prompts count in full', async (t) => {
    const { open } = await startCaching(t, { inputTpm: 200_000, budget: undefined });
    const [plain, streams] = [{ system: 'the '.repeat(90_000) }, []];
    for (const body of [...Array(8).fill(CACHED), plain]) streams.push(await open(body));
    assert.ok(streams.every(({ ok }) => ok));
    assert.match(refusalOf(await open(plain)).message, /llm:input_tpm/);
    await Promise.all(streams.map(({ body }) => body.cancel()));
  });

  it('lowers the estimates of money', async (t) => {
    const { open, balance, settled } = await startCaching(t, { reserve: 'estimate' });
    const { body } = await open(CACHED);
    const { reserved } = await balance();
    await body.cancel();
    assert.deepEqual([reserved, settled().at(-1).budgets[0].amount], [0.0541689, '0.0541689']); // a miss costs 0.345
  });
});

describe('a background response', () => {
  const REQUEST = { model: 'research', input: 'Survey tidal power.', background: true };
  const QUEUED = { id: 'resp_1', model: 'research', background: true, status: 'queued', usage: null };
  const DONE = { ...QUEUED, status: 'completed', usage: { input_tokens: 60_000, output_tokens: 30_000 } };
  const [RESERVATION, BILL, PATH] = [0.16708, 1.8, '/v1/responses/resp_1'];

  /** `exchange` reads the whole response. An array is a reply of events. */
  async function startBackground(t, options) {
    const started = await start(t, options);
    const exchange = async (method, path, reply, body) => {
      const response = Array.isArray(reply) ? streaming(reply.map(event).join(''), 'eof') : Response.json(reply);
      return (await started.send(method, path, response, body)).text();
    };
    return { ...started, exchange, create: () => exchange('POST', '/v1/responses', QUEUED, REQUEST) };
  }

  for (const seconds of [0, 600, 6 * 86_400]) {
    it(`is corrected once by a retrieval after ${seconds} s`, async (t) => {
      const { create, exchange, server, held, balance } = await startBackground(t, { concurrency: 1 });
      await create();
      assert.equal((await held()).slots, 0);
      if (seconds > 0) for (const each of [60, seconds]) await server.advance(each);
      assert.deepEqual(
        await balance(),
        seconds ? { spent: RESERVATION, reserved: 0 } : { spent: 0, reserved: RESERVATION },
      );
      for (let time = 0; time < 2; time++) {
        assert.deepEqual(JSON.parse(await exchange('GET', PATH, DONE)), DONE);
        assert.deepEqual(await balance(), { spent: BILL, reserved: 0 });
      }
      assert.deepEqual(server.warnings, []);
    });
  }

  it('counts for the customer of the call, and stops being an estimate', async (t) => {
    const budgets = { customer: { limit: 5, by: 'customer' } };
    const { create, exchange, server, client, rs } = await startBackground(t, { budget: undefined, budgets });
    const report = async () => (await server.http('GET', '/spending?by=tag&tag=customer')).spending;
    await use(client.child('request', { key: '1', tags: { customer: 'acme' } }), create);
    await server.advance(600);
    const [before] = await report();
    await use(client.child('request', { key: '2', tags: { customer: 'hooli' } }), () => exchange('GET', PATH, DONE));
    const [after] = await report();
    assert.deepEqual([before.estimated, after.estimated ?? 0, after.amount].map(Number), [RESERVATION, 0, BILL]);
    assert.deepEqual([after.calls, after.inputTokens, after.outputTokens], [1, 60_000, 30_000]);
    assert.deepEqual(
      (await rs.budgets.keys('customer')).map(({ key, spent }) => [key, Number(spent)]),
      [['acme', BILL]],
    );
  });

  it("is corrected if it is one of Gemini's interactions", async (t) => {
    const { exchange, balance } = await startBackground(t);
    const running = { id: 'v1_1', status: 'in_progress' };
    const created = [{ event_type: 'interaction.created', interaction: running }];
    await exchange('POST', '/v1beta/interactions', created, { ...REQUEST, stream: true });
    const usage = { total_input_tokens: 60_000, total_output_tokens: 30_000 };
    await exchange('GET', '/v1beta/interactions/v1_1', { ...running, status: 'completed', usage });
    assert.deepEqual(await balance(), { spent: BILL, reserved: 0 });
  });

  for (const [name, method, path, reply, corrects] of [
    ['a stream', 'GET', `${PATH}?stream=true&starting_after=7`, [{ type: 'response.completed', response: DONE }], true],
    ['a cancellation', 'POST', `${PATH}/cancel`, { ...DONE, status: 'cancelled' }, true],
    ['a cancellation without usage', 'POST', `${PATH}/cancel`, { ...QUEUED, status: 'cancelled' }, false],
    ['running totals', 'GET', PATH, { ...DONE, status: 'in_progress' }, false],
    ['a failure', 'GET', PATH, { ...QUEUED, status: 'failed', error: { code: 'server_error' } }, false],
    [
      'a stream cut short',
      'GET',
      `${PATH}?stream=true`,
      [{ type: 'response.output_text.delta', delta: 'Tides' }],
      false,
    ],
    ['another response', 'GET', '/v1/responses/resp_2', { ...DONE, id: 'resp_2' }, false],
  ]) {
    it(`is ${corrects ? '' : 'not '}corrected by ${name}`, async (t) => {
      const { create, exchange, server, balance } = await startBackground(t);
      await create();
      await exchange(method, path, reply);
      await server.advance(60);
      assert.deepEqual(await balance(), { spent: corrects ? BILL : RESERVATION, reserved: 0 });
      await exchange('GET', PATH, DONE);
      assert.deepEqual(await balance(), { spent: BILL, reserved: 0 });
    });
  }

  for (const closed of [true, false]) {
    it(`keeps the reservation of a stream that is ${closed ? 'closed' : 'still open'} until it is retrieved`, async (t) => {
      const { send, exchange, server, balance } = await startBackground(t);
      const response = streaming(event({ type: 'response.created', response: QUEUED }));
      const reader = (await send('POST', '/v1/responses', response, { ...REQUEST, stream: true })).body.getReader();
      await reader.read();
      if (closed) {
        await reader.cancel();
        await server.advance(60);
        assert.deepEqual(await balance(), { spent: 0.16722, reserved: 0 });
      }
      await exchange('GET', PATH, DONE);
      await reader.cancel();
      assert.deepEqual(await balance(), { spent: BILL, reserved: 0 });
    });
  }

  it('is settled at once without a budget', async (t) => {
    const { create, settled } = await startBackground(t, { budget: undefined, tpm: 30_000 });
    await create();
    assert.equal(settled().length, 1);
  });

  it('has the same label and note as in Python', async (t) => {
    const { create, server } = await startBackground(t);
    const [[label, note]] = cases('llm_paid', 'labels');
    await create();
    assert.deepEqual(JSON.parse((await server.http('POST', '/holds/find', { label })).hold.note), note);
  });

  it('is charged by another client, at the prices of the request, which also corrects its tokens', async (t) => {
    const options = { budget: 5, prices: { alias: prices.research }, outputTpm: 10_000 };
    const { exchange, server, rs, balance, settled } = await startBackground(t, options);
    await exchange('POST', '/v1/responses', QUEUED, { ...REQUEST, model: 'alias' });
    const other = new Meter('llm', { ...options, runstate: rs, fetch: async () => Response.json(DONE) });
    await (await other.fetch(`http://provider.test${PATH}`)).text();
    assert.deepEqual([await balance(), settled(), server.warnings], [{ spent: BILL, reserved: 0 }, [], []]);
    const run = rs.scope(await rs.runId());
    assert.equal((await run.quota('llm:output_tpm').status()).remaining, 0);
  });
});
