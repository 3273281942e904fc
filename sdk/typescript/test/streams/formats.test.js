// The text that each format streams, with the summaries' cases that the Python SDK is tested with.

import assert from 'node:assert/strict';
import { connect, REQUEST } from '../durable/models.js';
import { test } from '../durable/scene.js';
import { cases } from '../support/fixtures.js';
import { encodedEvents } from '../support/providers.js';
import { pageOf, runAgent } from './pages.js';

const PATHS = {
  chat: () => '/v1/chat/completions',
  responses: () => '/v1/responses',
  embeddings: () => '/v1/embeddings',
  messages: () => '/v1/messages',
  gemini: (streams) => `/v1beta/models/gemini-2.5-flash:${streams ? 'streamGenerateContent' : 'generateContent'}`,
  gemini_embeddings: () => '/v1beta/models/gemini-embedding-001:embedContent',
  interactions: () => '/v1beta/interactions',
  converse: (streams) => `/model/amazon.nova-lite-v1:0/${streams ? 'converse-stream' : 'converse'}`,
};

function responseOf({ json, ...streamed }) {
  if (json) return Response.json(json);
  const [type, chunks] = encodedEvents(streamed);
  const body = [...chunks, ...(streamed.array ? [']'] : [])].map((chunk) => Buffer.from(chunk));
  return new Response(ReadableStream.from(body), { headers: { 'content-type': type } });
}

test('streams the text of the first choice in every format, without reasoning, arguments or embeddings', async (s) => {
  const summaries = cases('content', 'summaries');
  const post = connect(s, ({ body }) => responseOf(summaries[JSON.parse(body).index]), { rpm: 100_000 });
  const whole = summaries.find(({ api, json, summary }) => api === 'gemini' && json && summary?.text);
  const pieces = await runAgent(s, async () => {
    for (const [index, { api, json }] of summaries.entries()) {
      const url = `http://provider.test${PATHS[api](!json)}`;
      await (await post({ ...REQUEST, index, stream: !json }, { url })).arrayBuffer();
    }
    await s.act('end');
    return whole.summary.text.split('\n\n')[0];
  });
  const states = (await s.job.steps()).map(({ state }) => state);
  const answered = summaries.filter(({ api }, index) => states[index] === 'succeeded' && !api.endsWith('embeddings'));
  const texts = [...answered.filter(({ summary, json }) => summary?.text && !json), whole];
  assert.deepEqual(
    pageOf(pieces),
    texts.map(({ summary }) => summary.text.split('\n\n')[0]),
  );
  assert.deepEqual([...new Set(texts.map(({ api }) => api))].sort(), [
    'chat',
    'converse',
    'gemini',
    'interactions',
    'messages',
    'responses',
  ]);
});
