import assert from 'node:assert/strict';
import { describe, it, mock } from 'node:test';
import { createOpenAI } from '@ai-sdk/openai';
import { generateText, jsonSchema, tool } from 'ai';
import { context, OnceFailedError, Runstate, StoppedError } from 'runstate-cluster-sdk';
import { nextRequest, requested } from '../support/proxy.js';
import { eventually } from '../support/server.js';
import { abortable, gated, startClient } from '../support/verbs.js';

const name = 'research';

describe('once: which calls share a result', { concurrency: true }, () => {
  it('runs the function once for concurrent callers in several clients', async (t) => {
    const { server, rs } = await startClient(t);
    const lookUp = mock.fn(async (company) => ({ company, employees: 120 }));
    const wrappers = [rs, server.client()].map((client) => client.once(lookUp, { name }));
    const results = await Promise.all(Array.from({ length: 20 }, (_, n) => wrappers[n % 2]('acme')));
    assert.deepEqual(results, Array(20).fill({ company: 'acme', employees: 120 }));
    assert.equal(lookUp.mock.callCount(), 1);
    assert.equal(new Set(results).size, 20, 'each caller has its own copy');
  });

  it('keeps adjacent 64-bit IDs apart, in arguments and in results', async (t) => {
    const { rs } = await startClient(t);
    const load = rs.once((id) => ({ id }), { name });
    const ids = [1310000000000000001n, 1310000000000000002n, 1310000000000000003n];
    for (const id of [...ids, ...ids]) assert.deepEqual(await load(id), { id });
  });

  it('keys an object by its argument position, but not by its property order', async (t) => {
    const { rs } = await startClient(t);
    let calls = 0;
    const find = rs.once(() => ++calls, { name });
    assert.equal(await find('a', { limit: 5, page: 1 }), 1);
    assert.equal(await find('a', null, { limit: 5, page: 1 }), 2);
    assert.equal(await find('a', { page: 1, limit: 5, sort: undefined }, undefined), 1);
    await assert.rejects(find('a', undefined, { limit: 5, page: 1 }), { name: 'ConfigError', message: /\[1\].*key/ });
  });

  it("runs an AI SDK tool once for equal inputs, whatever each agent's messages and signal", async (t) => {
    const { rs } = await startClient(t);
    const lookUp = mock.fn(async ({ company }) => `report on ${company}`);
    const execute = rs.once(lookUp, { name });
    const tools = { research: tool({ inputSchema: jsonSchema({ type: 'object' }), execute }) };
    const ask = async (id, company, abortSignal) => {
      const call = { id, type: 'function', function: { name, arguments: JSON.stringify({ company }) } };
      const choices = [{ index: 0, message: { tool_calls: [call] }, finish_reason: 'tool_calls' }];
      const fetch = async () => Response.json({ choices });
      const model = createOpenAI({ apiKey: 'x', baseURL: 'http://127.0.0.1/v1', fetch }).chat('gpt-4o');
      const { toolResults } = await generateText({ model, tools, abortSignal, prompt: `Ticket ${id}` });
      return toolResults[0]?.output;
    };
    assert.equal(await ask('call_1', 'acme'), 'report on acme');
    assert.equal(await ask('call_2', 'acme', new AbortController().signal), 'report on acme');
    assert.equal(await execute({ company: 'acme' }), 'report on acme');
    assert.equal(await ask('call_3', 'globex'), 'report on globex');
    const ran = lookUp.mock.calls.map(({ arguments: [, options] }) => options.toolCallId);
    assert.deepEqual(ran, ['call_1', 'call_3']);
  });

  it("keeps arguments that resemble a tool's options in the key, and passes the options to key", async (t) => {
    const { rs } = await startClient(t);
    let calls = 0;
    const find = rs.once(() => ++calls, { name });
    for (const id of ['call_1', 'call_2']) {
      await find({ toolCallId: id, messages: [] });
      await find('acme', { toolCallId: id });
      await find('acme', { messages: [id] });
    }
    assert.equal(calls, 6);
    const keyed = rs.once(() => context().key, { name, key: (_, { toolCallId }) => toolCallId });
    assert.equal(await keyed('acme', { toolCallId: 'call_1', messages: [] }), 'research:call_1');
  });

  it('identifies the work by name and run, not by the name of the function', async (t) => {
    const { server, rs } = await startClient(t);
    const agent = (model) =>
      async function ask() {
        return model;
      };
    assert.throws(() => rs.once(agent('small')), { name: 'ConfigError', message: /name is required/ });
    assert.equal(await rs.once(agent('small'), { name: 'draft' })('acme'), 'small');
    assert.equal(await rs.once(agent('large'), { name: 'review' })('acme'), 'large');
    assert.equal(await server.client().once(agent('large'), { name: 'draft' })('acme'), 'small');
    assert.equal(await rs.run('other').once(agent('large'), { name: 'draft' })('acme'), 'large');
  });

  it('passes this and the arguments to the function and to key', async (t) => {
    const { rs } = await startClient(t);
    const invoices = rs.once(
      function (month) {
        return [this.tenant, month.getUTCMonth(), context().key];
      },
      {
        name,
        key(month) {
          return `${this.tenant}/${month.toISOString().slice(0, 7)}`;
        },
      },
    );
    for (const tenant of ['acme', 'hooli']) {
      assert.deepEqual(await { tenant, invoices }.invoices(new Date('2026-05-01')), [
        tenant,
        4,
        `research:${tenant}/2026-05`,
      ]);
    }
  });

  it('shares results between array.map and direct calls, also through a stack', async (t) => {
    const { rs } = await startClient(t);
    const seen = [];
    const lookUp = async ({ company, depth = 2 }) => seen.push(`${company} ${depth}`) && company;
    const research = rs.slots('browser', rs.once(rs.budget('llm', lookUp, { reserve: 1, limit: 9 }), { name }), {
      max: 3,
    });
    const companies = ['acme', 'hooli', 'acme'];
    assert.deepEqual(await Promise.all(companies.map((company) => ({ company })).map(research)), companies);
    assert.equal(await research({ company: 'hooli' }), 'hooli');
    assert.deepEqual(seen.sort(), ['acme 2', 'hooli 2']);
  });

  it('keeps optional arguments that resemble those of array.map, and warns', async (t) => {
    const { rs, server } = await startClient(t);
    const walkers = [
      (page, depth = 0, path = [page]) => [depth, path],
      async ({ length }, depth = 0, path = []) => length && [depth, path],
      (page, ...rest) => rest,
      ((page, depth = 0, path = []) => [depth, path]).bind(undefined),
      function (page) {
        return page && [arguments[1], arguments[2]];
      },
    ];
    for (const [index, walk] of walkers.entries()) {
      const wrapper = rs.once(rs.slots('browser', walk, { max: 1 }), { name: `walk-${index}` });
      assert.deepEqual(await wrapper('/docs', 1, ['/', '/docs']), [1, ['/', '/docs']]);
      assert.match(server.warnings[index], /array\.map/);
    }
  });

  it("leaves the caller's signal out of the key, and passes it to the function", async (t) => {
    const { rs } = await startClient(t);
    const lookUp = mock.fn(() => 'found');
    const research = rs.once(lookUp, { name });
    const { signal } = new AbortController();
    for (const last of [signal, { signal }, { signal: undefined }, undefined]) await research('acme', last);
    for (const last of [{ depth: 2, signal }, { depth: 2 }, { signal: 'buy' }]) await research('acme', last);
    assert.deepEqual(
      lookUp.mock.calls.map((call) => call.arguments[1]),
      [signal, { depth: 2, signal }, { signal: 'buy' }],
    );
  });

  it('rejects a call whose arguments change before the function starts', async (t) => {
    const { rs } = await startClient(t);
    const research = rs.once(({ company }) => company, { name, attempts: 1 });
    const query = { company: 'acme' };
    const first = research(query);
    query.company = 'hooli';
    await assert.rejects(first, { name: 'ConfigError', message: /arguments changed/ });
    assert.equal(await research({ company: 'acme' }), 'acme');
  });

  it('returns falsy results unchanged, and null for undefined, to the first and later callers', async (t) => {
    const { rs } = await startClient(t);
    const values = [0, '', false, null, undefined];
    const pick = rs.once((index) => values[index], { name });
    for (const index of [...values.keys(), ...values.keys()]) assert.equal(await pick(index), values[index] ?? null);
  });
});

class Report {
  pages = 3;
}
const NOT_JSON = { Date: new Date(0), Map: new Map([['a', 1]]), Report: new Report(), NaN: NaN, function: () => {} };

describe('once: invalid input', { concurrency: true }, () => {
  it('rejects invalid options when it wraps', () => {
    const rs = new Runstate();
    for (const [options, message] of [
      [{ name: '' }, /name/],
      [{ name, attempts: 0 }, /attempts/],
      [{ name, lease: '1h' }, /lease/],
      [{ name, key: 'acme' }, /key/],
      [{ name: 'a:b', key: String }, /colon/],
      [{ name, retries: 2 }, /unknown option 'retries'/],
    ]) {
      assert.throws(() => rs.once(() => 1, options), { name: 'ConfigError', message });
    }
  });

  it('rejects arguments without a JSON form, and invalid keys', async (t) => {
    const { rs } = await startClient(t);
    for (const [what, value] of Object.entries(NOT_JSON)) {
      const message = new RegExp(`arguments\\[0\\]\\.value is .*${what}`);
      await assert.rejects(rs.once(assert.fail, { name })({ value }), { name: 'ConfigError', message });
    }
    for (const key of [7, '', 'k'.repeat(256), undefined]) {
      await assert.rejects(rs.once(assert.fail, { name, key: () => key })(), { name: 'ConfigError', message: /key/ });
    }
  });

  it('accepts a result of 64 KiB, and arguments that are larger or have half a surrogate pair', async (t) => {
    const { rs } = await startClient(t);
    const fill = rs.once(() => 'é'.repeat(32_767), { name });
    for (const text of ['x'.repeat(200_000), '😀'.slice(0, 1)]) assert.equal((await fill(text)).length, 32_767);
  });
});

describe('once: failures', { concurrency: true }, () => {
  it('throws the error of the function until the attempts are used, and then OnceFailedError', async (t) => {
    const { rs } = await startClient(t);
    const [error, attempts] = [new TypeError('fetch failed'), []];
    const research = rs.once(
      () => {
        attempts.push(context().attempt);
        throw error;
      },
      { name },
    );
    const failed = { name: 'OnceFailedError', message: 'TypeError: fetch failed', attempts: 3 };
    await assert.rejects(research('acme'), (thrown) => thrown === error);
    await assert.rejects(research('acme'), (thrown) => thrown === error);
    await assert.rejects(research('acme'), { ...failed, cause: error });
    await assert.rejects(research('acme'), failed);
    assert.deepEqual(attempts, [1, 2, 3]);
  });

  it('does not count the releases that a stored key has as failures', async (t) => {
    const { rs, server } = await startClient(t);
    const target = { scopeId: await rs.runId(), key: `${name}:acme` };
    const { token } = await server.http('POST', '/once/acquire', { ...target, holder: 'earlier' });
    const error = 'refused [attempts that never started: 1]';
    await server.http('POST', '/once/fail', { ...target, token, error, maxAttempts: 1_000_000 });
    const fail = () => Promise.reject(new Error(`attempt ${context().attempt}`));
    const research = rs.once(fail, { name, key: String, attempts: 2 });
    await assert.rejects(research('acme'), { name: 'Error', message: 'attempt 1' });
    for (let n = 0; n < 2; n++) {
      await assert.rejects(research('acme'), { name: 'OnceFailedError', message: 'Error: attempt 2', attempts: 2 });
    }
  });

  it('records thrown values that are not errors', async (t) => {
    const { rs, server } = await startClient(t);
    const values = [undefined, null, '', 429n, Symbol('busy'), Object.create(null), `\ud83d${'😀'.repeat(5000)}`];
    const research = rs.once((index) => Promise.reject(values[index]), { name, attempts: 2 });
    await Promise.all(
      values.map(async (value, index) => {
        await assert.rejects(research(index), (thrown) => thrown === value);
        await assert.rejects(research(index), OnceFailedError);
      }),
    );
    assert.deepEqual(server.warnings, []);
  });

  it('fails permanently for a result that cannot be stored', async (t) => {
    const { rs, held } = await startClient(t);
    const cases = [
      ...Object.entries(NOT_JSON).map(([what, value]) => [{ value }, 'ConfigError', `result\\.value is .*${what}`]),
      ['😀'.slice(0, 1), 'ConfigError', 'surrogate'],
      ['é'.repeat(32_768), 'ResultTooLargeError', '65538 bytes'],
      [
        {
          get body() {
            throw new TypeError('already read');
          },
        },
        'ConfigError',
        'already read',
      ],
    ];
    const research = rs.once((index) => cases[index][0], { name });
    await Promise.all(
      cases.map(async ([, errorName, pattern], index) => {
        const message = new RegExp(pattern);
        await assert.rejects(research(index), { name: errorName, message });
        await assert.rejects(research(index), { name: 'OnceFailedError', message, attempts: 1 });
      }),
    );
    assert.equal((await held()).keys, 0);
  });

  it('uses no attempt when an inner budget, limit or pool rejects the call', async (t) => {
    const { rs, run } = await startClient(t);
    await rs.setup({ budgets: { llm: { limit: 1 } }, slots: { browser: { max: 1 } } });
    const fail = () => Promise.reject(new Error(`attempt ${context().attempt}`));
    const inner = rs.budget('llm', rs.slots('browser', rs.limit('search', fail), { timeout: 0 }), { reserve: 0.6 });
    const research = rs.once(inner, { name, attempts: 2 });
    const [money, slot] = [await run.budget('llm').reserve({ amount: '0.60' }), await run.pool('browser').acquire()];
    for (let n = 0; n < 3; n++) await assert.rejects(research('acme'), { name: 'BudgetExceededError' });
    await money.void({ usageKey: 'not needed' });
    await assert.rejects(research('acme'), { name: 'TimeoutError' });
    await slot.release();
    await assert.rejects(research('acme'), { name: 'NotFoundError' });
    await rs.setup({ limits: { search: { max: 9, per: 'hour' } } });
    await assert.rejects(research('acme'), { name: 'Error', message: 'attempt 1' });
    for (let n = 0; n < 2; n++) {
      await assert.rejects(research('acme'), { name: 'OnceFailedError', message: 'Error: attempt 2', attempts: 2 });
    }
  });

  it('uses an attempt when the body lets BudgetExceededError escape', async (t) => {
    const { rs } = await startClient(t);
    const ask = rs.budget('llm', assert.fail, { reserve: 2, limit: 1 });
    const research = rs.once(() => ask(), { name, attempts: 1 });
    await assert.rejects(research(), { name: 'OnceFailedError', message: /BudgetExceededError/ });
  });

  it('hands the key to a waiting caller when the function fails', async (t) => {
    const { rs, proxied } = await startClient(t);
    const [work, { proxy, client }] = [gated(), await proxied()];
    const first = assert.rejects(rs.once(work, { name })('acme'), /rate limited/);
    await work.started;
    const second = client.once(() => context().attempt, { name })('acme');
    await requested(proxy, /waitMs/);
    work.reject(new Error('rate limited'));
    assert.deepEqual(await Promise.all([first, second]), [undefined, 2]);
  });

  for (const nested of [false, true]) {
    it(`uses no attempt when ${nested ? 'an enclosing call' : 'the call'} is aborted while running`, async (t) => {
      const { server, rs } = await startClient(t);
      const [work, controller] = [abortable(), new AbortController()];
      const research = rs.once(work, { name, attempts: 1 });
      const caller = nested ? rs.slots('browser', (company) => research(company), { max: 1 }) : research;
      const call = caller('acme', controller.signal);
      await work.started;
      controller.abort();
      await assert.rejects(call, { name: 'Error', message: 'socket hang up' });
      assert.equal(await server.client().once(() => context().attempt, { name, attempts: 1 })('acme'), 1);
    });
  }

  it('lets another caller take over an expired lease, and rejects the late result', async (t) => {
    const { rs, server } = await startClient(t);
    const work = gated();
    const first = rs.once(work, { name, attempts: 1 })('acme');
    await work.started;
    await server.advance(31);
    const research = server.client().once(() => `attempt ${context().attempt}`, { name, attempts: 1 });
    assert.equal(await research('acme'), 'attempt 1');
    work.resolve('late');
    await assert.rejects(first, { name: 'LeaseLostError' });
    assert.equal(await research('acme'), 'attempt 1');
  });

  it('releases a key whose caller aborted before the response arrived', async (t) => {
    const { rs, holds, proxied } = await startClient(t);
    const [{ proxy, client }, controller] = [await proxied(), new AbortController()];
    proxy.fault = nextRequest('/once/acquire', 'hold-response');
    const call = client.once(assert.fail, { name, attempts: 1 })('acme', controller.signal);
    await holds({ keys: 1 });
    controller.abort();
    await assert.rejects(call, { name: 'AbortError' });
    await holds();
    assert.equal(await rs.once(() => context().attempt, { name, attempts: 1 })('acme'), 1);
  });
});

describe('once: faults and the end of the run', { concurrency: true }, () => {
  for (const path of ['/once/acquire', '/once/complete', '/once/fail']) {
    it(`counts each attempt once when the response to ${path} is lost`, async (t) => {
      const { proxy, client } = await (await startClient(t)).proxied();
      proxy.fault = nextRequest(path, 'lose-response');
      const research = client.once(
        () => (context().attempt === 1 ? Promise.reject(new Error('busy')) : context().attempt),
        { name },
      );
      await assert.rejects(research(), /busy/);
      assert.equal(await research(), 2);
      assert.equal(
        proxy.requests.filter((request) => request.path.endsWith(path)).length,
        path === '/once/acquire' ? 3 : 2,
      );
    });
  }

  it('stores the result after an outage that outlasts the timeout of a request', async (t) => {
    const { rs, proxied } = await startClient(t);
    const { proxy, client } = await proxied({ retries: 0 });
    proxy.fault = nextRequest('/once/complete', 'reset');
    assert.equal(await client.once(() => 'found', { name })(), 'found');
    assert.equal(await rs.once(assert.fail, { name })(), 'found');
  });

  it("throws the function's error, and warns, if the failure cannot be recorded", async (t) => {
    const { server, proxied } = await startClient(t);
    const { proxy, client } = await proxied({ retries: 0 });
    proxy.fault = nextRequest('/once/fail', 'reset');
    await assert.rejects(client.once(() => Promise.reject(new Error('busy')), { name })(), /busy/);
    assert.match(server.warnings.join(), /failed to record the failure of once 'research:/);
  });

  it('keeps waiting for a result through an outage', async (t) => {
    const { rs, server, proxied } = await startClient(t);
    const [work, { proxy, client }] = [gated(), await proxied({ retries: 0 })];
    const first = rs.once(work, { name })();
    await work.started;
    proxy.fault = ({ path }) => (path.includes('waitMs') ? 'reset' : undefined);
    const second = client.once(assert.fail, { name })();
    await eventually(() => server.warnings.length > 0);
    work.resolve('found');
    proxy.fault = () => undefined;
    assert.deepEqual(await Promise.all([first, second]), ['found', 'found']);
  });

  it('pauses between polls that return immediately', async (t) => {
    const { rs, proxied } = await startClient(t);
    const [work, { proxy, client }] = [gated(), await proxied()];
    const first = rs.once(work, { name })();
    await work.started;
    const times = [];
    const held = { status: 200, body: '{"state":"HELD","attempts":0}' };
    proxy.fault = ({ path }) => (path.includes('waitMs') && times.push(performance.now()) ? held : undefined);
    const second = client.once(assert.fail, { name })();
    await eventually(() => times.length >= 4);
    proxy.fault = () => undefined;
    work.resolve('found');
    assert.deepEqual(await Promise.all([first, second]), ['found', 'found']);
    assert.ok(times[3] - times[0] > 100);
  });

  it('ends running, waiting and later calls when the run stops', async (t) => {
    const { rs, server, proxied } = await startClient(t);
    const [work, { proxy, client }] = [abortable(), await proxied()];
    const running = assert.rejects(rs.once(work, { name, attempts: 1 })(), {
      name: 'Error',
      message: 'socket hang up',
    });
    const { signal } = await work.started;
    const waiting = assert.rejects(client.once(assert.fail, { name })(), StoppedError);
    await requested(proxy, /waitMs/);
    await rs.stop();
    await Promise.all([running, waiting]);
    assert.ok(signal.reason instanceof StoppedError);
    await assert.rejects(rs.once(assert.fail, { name })('hooli'), StoppedError);
    assert.deepEqual(server.warnings, []);
  });
});
