// The `ai` package reads the format `ai-sdk`, with the class behind `useChat`.

import assert from 'node:assert/strict';
import { it } from 'node:test';
import * as version7 from 'ai';
import * as version6 from 'ai-v6';
import { part, sse, SSE_HEADERS } from 'runstate-cluster-sdk';
import { streamOf } from '../durable/models.js';
import { test } from '../durable/scene.js';
import { RESPONSES, wire } from '../streams/fixture.js';
import { delta, speaker, startAgent } from '../streams/pages.js';
import { deferred, eventually } from '../support/server.js';

/** Returns a chat whose requests get the bodies that `respond` returns. */
function chatWith({ AbstractChat, DefaultChatTransport }, respond) {
  const state = {
    status: 'ready',
    messages: [],
    pushMessage: (message) => state.messages.push(structuredClone(message)),
    replaceMessage: (index, message) => (state.messages[index] = structuredClone(message)),
    snapshot: structuredClone,
  };
  const fetch = async () => new Response(respond(), { headers: SSE_HEADERS });
  return new AbstractChat({ state, transport: new DefaultChatTransport({ fetch }) });
}

const partsOf = (chat) => chat.messages.slice(1).flatMap(({ parts }) => parts);
const textOf = (chat) => partsOf(chat).reduce((all, { type, text }) => (type === 'text' ? all + text : all), '');
const dataOf = (chat) => partsOf(chat).filter(({ data }) => data?.text !== undefined);

const shownResponses = RESPONSES.filter(({ shown }) => shown);
// Version 6 rejects `reset-step`, which the last test covers.
const withoutReset = shownResponses.filter(({ steps }) => !steps.map(wire).join('').includes('reset-step'));

for (const [version, ai, accepted] of [
  [7, version7, shownResponses],
  [6, version6, withoutReset],
]) {
  for (const { name, steps, shown } of accepted) {
    it(`version ${version}: ${name}`, async () => {
      const chat = chatWith(ai, () => steps.map(wire).join(''));
      await chat.sendMessage({ text: 'Hi' });
      assert.equal(textOf(chat), shown.text);
      assert.deepEqual(Object.fromEntries(dataOf(chat).map(({ id, data }) => [id, data.text])), shown.data ?? {});
      assert.equal(chat.error?.message, shown.error);
      assert.equal(partsOf(chat).at(-1).type, 'data-end');
    });
  }
}

/** Sends a message whose answer is cut and then repeated, and waits until its response has ended. */
async function chatWithCutAnswer(s, ai) {
  const shown = deferred();
  const cut = () => streamOf(delta('It was '), shown.promise, new TypeError('terminated'));
  const say = speaker(s, (prompt) => (prompt === 'It is done.' && s.firstTime('cut') ? cut() : undefined));
  const readers = s.rs.agent('readers', (topic) => say(topic), { stream: true });
  const reader = await startAgent(s, async () => {
    await say('May I look? 👋 ');
    part('status', (write) => write('Searching'));
    await readers.gather(['潮 notes 🌊']);
    await say('It is done.');
  });
  const chat = chatWith(ai, () => sse(s.job, { format: 'ai-sdk' }));
  const sending = chat.sendMessage({ text: 'Hi' });
  await eventually(() => textOf(chat).endsWith('It was '));
  shown.resolve();
  await sending;
  return { chat, reader };
}

function assertExactAnswer(chat) {
  assert.deepEqual([chat.status, chat.messages.length], ['ready', 2]);
  assert.equal(textOf(chat), 'May I look? 👋 It is done.');
  assert.deepEqual(
    dataOf(chat).map(({ type, data }) => `${type} ${data.text}`),
    ['data-text Searching', 'data-model 潮 notes 🌊'],
  );
}

test('version 7 takes a cut answer back, and has the exact text', async (s) => {
  const { chat, reader } = await chatWithCutAnswer(s, version7);
  assertExactAnswer(chat);
  await reader.ended;
});

test('version 6 reports a cut answer as an error, and has the exact text after it resumes', async (s) => {
  const { chat, reader } = await chatWithCutAnswer(s, version6);
  assert.equal(chat.status, 'error');
  await chat.resumeStream();
  assertExactAnswer(chat);
  await reader.ended;
});
