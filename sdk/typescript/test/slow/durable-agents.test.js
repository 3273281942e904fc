// Agents of the AI SDK and the OpenAI client in durable jobs.

import assert from 'node:assert/strict';
import { randomUUID } from 'node:crypto';
import { describe } from 'node:test';
import { setImmediate as nextTurn } from 'node:timers/promises';
import { createOpenAI } from '@ai-sdk/openai';
import { generateText, jsonSchema, stepCountIs, streamText, tool } from 'ai';
import OpenAI from 'openai';
import { context, Meter, receive, step } from 'runstate-cluster-sdk';
import { startProgram } from '../support/program.js';
import { test } from '../durable/scene.js';
import { deferred, HANG_SECONDS } from '../support/server.js';

const TURNS = 4;

/** Calls the tool `refund` in each turn but the last. */
function reply(body) {
  const { messages, stream } = JSON.parse(body);
  const turn = 1 + messages.filter(({ role }) => role === 'assistant').length;
  const called = { name: 'refund', arguments: JSON.stringify({ turn, note: randomUUID() }) };
  const calls = [{ index: 0, id: randomUUID(), type: 'function', function: called }];
  const [message, reason] =
    turn < TURNS
      ? [{ role: 'assistant', tool_calls: calls }, 'tool_calls']
      : [{ role: 'assistant', content: 'done' }, 'stop'];
  const usage = { prompt_tokens: 1000, completion_tokens: 10 };
  if (!stream) return Response.json({ choices: [{ index: 0, message, finish_reason: reason }], usage });
  const events = [
    { choices: [{ index: 0, delta: message }] },
    { choices: [{ index: 0, delta: {}, finish_reason: reason }] },
    { choices: [], usage },
  ];
  const text = events.map((event) => `data: ${JSON.stringify(event)}\n\n`).join('');
  return new Response(`${text}data: [DONE]\n\n`, { headers: { 'content-type': 'text/event-stream' } });
}

for (const generate of [generateText, streamText]) {
  /** Returns the handler of an agent whose tool calls `beforeRefund` with its turn. */
  function agent(scene, { beforeRefund, limits = { rpm: 1000 } }) {
    const provider = async (_, { body }) => (scene.paid[Number(scene.again)]++, reply(body));
    const { fetch } = new Meter('openai', { ...limits, fetch: provider, runstate: scene.rs });
    const model = createOpenAI({ apiKey: 'test', baseURL: 'http://provider.test/v1', fetch }).chat('gpt-4o');
    const refund = async ({ turn }) => {
      await beforeRefund?.(turn);
      scene.effects.push(turn);
    };
    const tools = {
      refund: tool({ inputSchema: jsonSchema({ type: 'object' }), execute: step(refund, { name: 'refund' }) }),
    };
    const options = { model, tools, maxOutputTokens: 100, stopWhen: stepCountIs(10) };
    return async (prompt) =>
      (await generate({ ...options, prompt, system: scene.today, abortSignal: context().signal })).text;
  }

  describe(`an agent of ${generate.name}`, () => {
    test('resumes after a restart', async (scene) => {
      assert.equal(await scene.restart(agent(scene, { beforeRefund: (turn) => turn === 3 && scene.crash() })), 'done');
      assert.deepEqual(
        [scene.paid, scene.effects],
        [
          [3, 1],
          [1, 2, '|', 3],
        ],
      );
    });

    test('waits for approval in a tool, and prints nothing', async (scene, t) => {
      const printed = t.mock.method(console, 'error');
      const handler = agent(scene, { beforeRefund: (turn) => turn === 2 && receive('ok', { timeout: '3d' }) });
      assert.equal(await scene.restart(handler, { approve: true }), 'done');
      assert.deepEqual(
        [scene.paid, scene.effects],
        [
          [2, 2],
          [1, '|', 2, 3],
        ],
      );
      assert.deepEqual([printed.mock.calls, scene.server.warnings], [[], []]);
    });

    test('fails at a spent budget, and resumes at a retry', async (scene, t) => {
      const printed = t.mock.method(console, 'error');
      await scene.rs.setup({ budgets: { openai: { limit: '0.01' } } });
      const handler = agent(scene, {
        limits: { budgets: { openai: {} }, prices: { 'gpt-4o': { input: '3', output: '10' } } },
      });
      assert.match(
        await scene.run((prompt) => handler(prompt).catch(() => 'a partial answer')),
        /^failed: BudgetExceededError/,
      );
      assert.deepEqual(
        [scene.paid, scene.effects],
        [
          [2, 0],
          [1, 2],
        ],
      );
      await scene.rs.setup({ budgets: { openai: { limit: '1' } }, update: true });
      await scene.job.retry();
      assert.equal(await scene.finish(), 'done');
      assert.deepEqual([scene.paid, scene.effects, printed.mock.calls], [[4, 0], [1, 2, 3], []]);
    });
  });
}

test('an interrupted call of the OpenAI client leaves no timer that would fail it later', async (scene, t) => {
  const timeout = 86_400_000;
  const [started, cleared] = ['setTimeout', 'clearTimeout'].map((name) => t.mock.method(globalThis, name).mock);
  const ended = deferred();
  const responded = deferred();
  const fetch = (...args) => scene.meter.fetch(...args).finally(responded.resolve);
  const client = new OpenAI({ apiKey: 'test', baseURL: 'http://provider.test/v1', fetch, timeout });
  const call = () =>
    client.chat.completions
      .create({ model: 'gpt-4o', messages: [{ role: 'user', content: 'order 17' }] })
      .finally(() => scene.effects.push('settled'));
  await scene.start(() => Promise.all([scene.approval(), ended.promise.then(call)]));
  await scene.pause();
  ended.resolve();
  await responded.promise;
  await nextTurn();
  const timers = started.calls.filter((each) => each.arguments[1] > timeout / 2).map(({ result }) => result);
  const running = timers.filter((timer) => !cleared.calls.some((each) => each.arguments[0] === timer));
  running.forEach(clearTimeout);
  assert.ok(timers.length > 0);
  assert.deepEqual([running.length, scene.effects, scene.paid], [0, [], [0, 0]]);
});

const CLIENTS = {
  'the AI SDK': `
    import { createOpenAI } from '@ai-sdk/openai';
    import { jsonSchema, stepCountIs, streamText, tool } from 'ai';
    const model = createOpenAI(connection).chat('gpt-4o');
    const tools = { refund: tool({ inputSchema: jsonSchema({ type: 'object' }), execute: refund }) };
    const solve = (prompt) => streamText({ model, tools, prompt, stopWhen: stepCountIs(10) }).text;`,
  'the OpenAI client': `
    import OpenAI from 'openai';
    const tools = [{ type: 'function', function: { name: 'refund', function: (input) => refund(JSON.parse(input)) } }];
    const solve = (content) =>
      new OpenAI(connection).chat.completions
        .runTools({ model: 'gpt-4o', messages: [{ role: 'user', content }], tools })
        .finalContent();`,
};

describe('after SIGTERM, a worker finishes the tool and exits, and the next one resumes', () => {
  for (const [client, source] of Object.entries(CLIENTS)) {
    test(`with ${client}`, async (scene, t) => {
      const worker = `
        import { randomUUID } from 'node:crypto';
        import { once } from 'node:events';
        import { Meter, queue, serve, step } from 'runstate-cluster-sdk';
        const TURNS = ${TURNS};
        ${reply}
        const meter = new Meter('openai', { rpm: 1000, fetch: async (_, { body }) => (console.log('paid'), reply(body)) });
        const connection = { apiKey: 'test', baseURL: 'http://provider.test/v1', fetch: meter.fetch };
        const refund = step(async ({ turn }) => {
          console.log('refund', turn);
          if (turn !== 2) return;
          const keepAlive = setInterval(() => {}, 1000);
          await once(process, 'SIGTERM');
          clearInterval(keepAlive);
        }, { name: 'refund' });
        ${source}
        queue('tickets', solve, { durable: true });
        await serve();`;
      const env = { ...scene.server.env, RUNSTATE_RUN: 'support' };
      const job = await scene.rs.run('support').queue('tickets').send('order 17');
      const first = startProgram(t, worker, env);
      await first.printed('refund 2');
      first.kill('SIGTERM');
      assert.equal(await first.exited, 0);
      assert.equal(first.stdout, 'paid\nrefund 1\npaid\nrefund 2\n');
      assert.match(first.stderr, /^runstate: [^\n]* it received SIGTERM; waiting for 1 running job\n$/);
      const second = startProgram(t, worker, env);
      assert.equal(await job.result({ timeout: HANG_SECONDS }), 'done');
      second.kill('SIGTERM');
      await second.exited;
      assert.deepEqual([second.stdout, (await job.status()).attempt], ['paid\nrefund 3\npaid\n', 1]);
    });
  }
});
