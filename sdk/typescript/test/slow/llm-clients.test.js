// The meter under the real clients of OpenAI and Anthropic, against the loopback provider.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { createInterface } from 'node:readline';
import { after, beforeEach, describe, it } from 'node:test';
import Anthropic from '@anthropic-ai/sdk';
import OpenAI from 'openai';
import { BudgetExceededError, Meter, refusalOf } from 'runstate-cluster-sdk';
import { keysFor } from '../../dist/llm/accounts/pauses.js';
import { parseAmount } from '../../dist/core/runtime/money.js';
import { holdTimers } from '../support/clocks.js';
import { stoppedNode } from '../support/nodes.js';
import { deferred, eventually, PYTHON, range } from '../support/server.js';
import { startClient } from '../support/verbs.js';

const provider = spawn(PYTHON, ['-m', 'chaos.testbed.llm_provider'], {
  cwd: new URL('../../../..', import.meta.url),
  stdio: ['ignore', 'pipe', 'inherit'],
});
after(() => provider.kill());
const [url] = await once(createInterface(provider.stdout), 'line');

const control = async (path, fields) =>
  (await fetch(`${url}/${path}`, { method: 'POST', body: JSON.stringify(fields) })).text();
const stats = async () => (await fetch(`${url}/stats`)).json();
beforeEach(() => control('reset', {}));

const messages = [{ role: 'user', content: 'Grüße aus 東京. '.repeat(40) }];
const CALLS = {
  chat: ({ openai }, fields, options) =>
    openai.chat.completions.create({ model: 'gpt-4o-mini', messages, max_tokens: 500, ...fields }, options),
  responses: ({ openai }, fields, options) =>
    openai.responses.create({ model: 'gpt-5-mini', input: messages, ...fields }, options),
  messages: ({ anthropic }, fields, options) =>
    anthropic.messages.create({ model: 'claude-haiku-4-5', messages, max_tokens: 500, ...fields }, options),
};

async function start(t, options = {}, clientOptions = {}) {
  const started = await startClient(t);
  const meter = new Meter('llm', { rpm: 500, tpm: 200_000, budget: '50', runstate: started.rs, ...options });
  const attempts = [];
  const common = { apiKey: 'test', fetch: (...args) => (attempts.push(args), meter.fetch(...args)), ...clientOptions };
  return {
    ...started,
    meter,
    attempts,
    openai: new OpenAI({ baseURL: `${url}/v1`, ...common }),
    anthropic: new Anthropic({ baseURL: url, ...common }),
    async assertBilled() {
      const [{ spent, reserved }, { bill }] = [await started.run.budget('llm').status(), await stats()];
      assert.ok(Number(bill) > 0);
      assert.deepEqual([parseAmount(spent), Number(reserved)], [parseAmount(bill), 0]);
    },
  };
}

async function collect(stream) {
  const events = [];
  for await (const event of await stream) events.push(event);
  return events;
}

/** Takes the only slot of a meter until the test ends, or calls the returned function. */
async function occupy(meter) {
  const [started, finish] = [deferred(), deferred()];
  const work = (call) => (call.reportRejection(), started.resolve(), finish.promise);
  const running = meter.call('gpt-4o', work, { inputTokens: 1 });
  await started.promise;
  return () => (finish.resolve(), running);
}

describe("the charge equals the provider's bill", () => {
  for (const [api, call] of Object.entries(CALLS)) {
    it(`for ${api}, streamed or not, with cached tokens, compression and split events`, async (t) => {
      const started = await start(t, { provider: api === 'messages' ? 'anthropic' : 'openai' });
      const cached = { cached_tokens: 37, ...(api === 'messages' && { cache_write_tokens: 19 }) };
      for (const behavior of [{}, { ...cached, gzip: true }, { split_bytes: 37, text: 'Grüße aus 東京' }]) {
        await control('configure', behavior);
        assert.ok((await call(started)).usage);
        await started.assertBilled();
        const events = await collect(call(started, { stream: true }));
        await started.assertBilled();
        assert.doesNotMatch(JSON.stringify(events), /\uFFFD|"choices":\[\]/);
      }
      assert.deepEqual(started.server.warnings, []);
    });
  }

  it('for embeddings, a compatible server, the stream helpers and a caller that asks for usage', async (t) => {
    const started = await start(t, { prices: { 'local-model': { input: 1, output: 2, cacheRead: 0.5 } } });
    const { openai, anthropic } = started;
    await openai.embeddings.create({ model: 'text-embedding-3-small', input: ['acme', 'globex'] });
    await control('enqueue', { cached_tokens: 5 });
    await CALLS.chat(started, { model: 'local-model' });
    await openai.chat.completions.stream({ model: 'gpt-4o', messages }).finalContent();
    await anthropic.messages.stream({ model: 'claude-haiku-4-5', messages, max_tokens: 50 }).finalMessage();
    const events = await collect(CALLS.chat(started, { stream: true, stream_options: { include_usage: true } }));
    assert.equal(events.at(-1).usage.completion_tokens, 20);
    await started.assertBilled();
  });

  it('for a hundred streams that share five slots', async (t) => {
    const started = await start(t, { concurrency: 5 });
    await control('configure', { chunk_delay_seconds: 0.002 });
    await Promise.all(range(100).map((index) => collect(Object.values(CALLS)[index % 3](started, { stream: true }))));
    await started.assertBilled();
    assert.ok((await stats()).peak_open <= 5);
  });

  it('for a stream that is dropped unread, or left at its finish reason', async (t) => {
    const started = await start(t);
    await control('configure', { chunk_delay_seconds: 0.02 });
    for await (const chunk of await CALLS.chat(started, { stream: true })) if (chunk.choices[0].finish_reason) break;
    await CALLS.responses(started, { stream: true });
    await eventually(async () => (await started.balance()).reserved === 0);
    await started.assertBilled();
  });

  it("for the client's retries after a 500 and a 429, which pauses other clients", async (t) => {
    const retry = holdTimers(t, 50_000);
    const started = await start(t);
    await control('enqueue', { status: 500 });
    await control('enqueue', { status: 429, retry_after: '50' });
    const call = CALLS.chat(started).then();
    const demand = { server: new URL(url).host, model: 'gpt-4o-mini', credential: 'Bearer test' };
    const [{ key }] = keysFor('llm', started.rs.spaceId, demand, false);
    const paused = () => started.run.quota('llm:model:cooldown').status({ key });
    await eventually(async () => (await paused().catch(() => ({}))).cooldownUntil);
    await started.server.advance(51);
    await retry();
    await call;
    assert.equal(started.attempts.length, 3);
    await started.assertBilled();
  });
});

for (const api of ['chat', 'messages']) {
  const call = CALLS[api];

  describe(`the ${api} client`, () => {
    it('throws the error of the meter without retrying', async (t) => {
      const started = await start(t, { budget: '0.01' });
      for (const stream of [false, true]) {
        const error = await call(started, { max_tokens: 20_000, stream }).catch((error) => error);
        assert.equal(error.status, 402);
        assert.match(error.message, /runstate: .*budget/);
        assert.ok(refusalOf(new Error('a framework failed', { cause: error })) instanceof BudgetExceededError);
      }
      const unknown = await call(started, { model: 'local-model' }).catch(refusalOf);
      assert.match(unknown.message, /model 'local-model' has no known price/);
      assert.deepEqual([started.attempts.length, (await stats()).requests], [3, 0]);
    });

    it('is rejected by the meter after half of its timeout, and can abort the wait', async (t) => {
      holdTimers(t, 4000);
      const started = await start(t, { concurrency: 1 });
      const free = await occupy(started.meter);
      const refusal = await call(started, {}, { timeout: 4000 }).catch(refusalOf);
      assert.match(String(refusal), /^TimeoutError: .* within 2000 ms: pool 'llm:concurrency' has too few free slots/);

      const caller = new AbortController();
      const waiting = call(started, {}, { signal: caller.signal }).catch((error) => error);
      await started.holds({ slots: 1, waiters: 1 });
      caller.abort();
      assert.equal((await waiting).constructor.name, 'APIUserAbortError');
      await free();
      await started.holds();
      assert.deepEqual([await started.balance(), (await stats()).requests], [{ spent: 0, reserved: 0 }, 0]);
    });

    it('is charged an estimate for a stream that it leaves or loses', async (t) => {
      const started = await start(t, { concurrency: 1 });
      await control('enqueue', { chunk_delay_seconds: 0.5, output_tokens: 400 });
      for await (const event of await call(started, { stream: true })) if (event) break;
      await started.holds();
      const { spent } = await started.balance();
      assert.ok(spent > Number((await stats()).bill));
      await control('enqueue', { cut_after: 2 });
      await assert.rejects(collect(call(started, { stream: true }, { maxRetries: 0 })));
      assert.deepEqual(await started.balance(), { spent: 2 * spent, reserved: 0 });
    });

    it('is charged nothing if it cannot connect', async (t) => {
      const started = await start(t, {}, { baseURL: (await stoppedNode()).url, maxRetries: 0 });
      await assert.rejects(call(started), (error) => error.constructor.name === 'APIConnectionError');
      assert.deepEqual(await started.balance(), { spent: 0, reserved: 0 });
    });
  });
}

it("retries a wait that the OpenAI client's own timeout ends, and charges nothing for it", async (t) => {
  const started = await start(t, { concurrency: 1 }, { timeout: 300, maxRetries: 1 });
  const free = await occupy(started.meter);
  await assert.rejects(CALLS.chat(started), OpenAI.APIConnectionTimeoutError);
  await started.holds({ slots: 1 });
  await free();
  assert.deepEqual([started.attempts.length, await started.balance()], [2, { spent: 0, reserved: 0 }]);
});
