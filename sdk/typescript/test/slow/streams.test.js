// Agents of the AI SDK whose code knows nothing of streams. These tests replace the global `fetch`, one at a time.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { json } from 'node:stream/consumers';
import { createOpenAI } from '@ai-sdk/openai';
import { generateText, jsonSchema, stepCountIs, streamText, tool } from 'ai';
import { ask, context, Meter, step } from 'runstate-cluster-sdk';
import { sse } from '../durable/models.js';
import { test } from '../durable/scene.js';
import { pageOf, startAgent } from '../streams/pages.js';
import { eventually } from '../support/server.js';

const usage = { prompt_tokens: 1000, completion_tokens: 10 };

function replyTo({ messages, tools }) {
  if (!tools) return { content: 'The moon pulls 🌊' };
  if (messages.at(-1).role === 'tool') return { content: 'Tides follow the moon.' };
  const called = { name: 'research', arguments: '{"topic":"tides"}' };
  return { content: 'Let me look.', tool_calls: [{ index: 0, id: 'call_1', type: 'function', function: called }] };
}

/** Starts a provider that finishes a stream only once the scene's reader has its text. It cuts the first last answer. */
async function startProvider(scene, t) {
  const server = createServer(async (request, response) => {
    const body = await json(request);
    const { content, tool_calls } = replyTo(body);
    const finish_reason = tool_calls ? 'tool_calls' : 'stop';
    scene.paid[0]++;
    response.setHeader('content-type', body.stream ? 'text/event-stream' : 'application/json');
    if (!body.stream) {
      const message = { role: 'assistant', content, tool_calls };
      return response.end(JSON.stringify({ choices: [{ index: 0, message, finish_reason }], usage }));
    }
    const isCut = content.startsWith('Tides') && scene.firstTime('cut');
    const text = isCut ? 'Tides are ' : content;
    for (const word of text.split(/(?<= )/)) response.write(sse({ choices: [{ index: 0, delta: { content: word } }] }));
    await scene.reader.shows(text);
    if (isCut) return response.destroy();
    response.write(sse({ choices: [{ index: 0, delta: { tool_calls }, finish_reason }] }));
    response.end(sse({ choices: [], usage }) + sse('[DONE]'));
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}/v1`;
}

for (const generate of [generateText, streamText]) {
  test(`streams a lead of ${generate.name} and its sub-agent, through an approval`, async (s, t) => {
    const baseURL = await startProvider(s, t);
    const meter = new Meter('openai', { rpm: 1000, runstate: s.rs });
    meter.instrument(baseURL);
    t.after(() => meter.uninstrument());
    const model = createOpenAI({ apiKey: 'test', baseURL }).chat('gpt-4o');
    const run = async (options) =>
      (await generate({ model, abortSignal: context().signal, onError() {}, ...options })).text;
    const researchers = s.rs.agent('researchers', (prompt) => run({ prompt }), { stream: true });
    const execute = step(async ({ topic }) => (await ask({ topic })) && researchers(topic), { name: 'research' });
    const tools = { research: tool({ inputSchema: jsonSchema({ type: 'object' }), execute }) };

    const reader = await startAgent(s, (prompt) => run({ prompt, tools, stopWhen: stepCountIs(5) }));
    const question = await eventually(() => reader.pieces.find(({ kind }) => kind === 'question'));
    await (await s.rs.question(question.part)).answer(true);
    const pieces = await reader.ended;

    const beforeResults = generate === streamText ? ['Let me look.'] : [];
    assert.deepEqual(pageOf(pieces), [...beforeResults, 'The moon pulls 🌊', 'Tides follow the moon.']);
    assert.deepEqual(pageOf(pieces.filter(({ queue }) => queue === 'researchers')), ['The moon pulls 🌊']);
    assert.equal(await s.job.result(), 'Tides follow the moon.');
    assert.equal(s.paid[0], generate === streamText ? 4 : 3);
  });
}
