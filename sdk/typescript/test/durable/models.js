// A mock provider whose responses a test chooses, and the requests and replies of such tests.

import { Meter } from 'runstate-cluster-sdk';

export const URL = 'http://provider.test/v1/chat/completions';
export const REQUEST = { model: 'gpt-4o', max_tokens: 100, messages: [{ role: 'user', content: 'Hello' }] };
export const STREAMED = { ...REQUEST, stream: true, stream_options: { include_usage: true } };
const USAGE = { prompt_tokens: 1000, completion_tokens: 10 };
export const REPLY = {
  choices: [{ message: { role: 'assistant', content: 'Hi' }, finish_reason: 'stop' }],
  usage: USAGE,
};
export const sse = (event) => `data: ${event === '[DONE]' ? event : JSON.stringify(event)}\n\n`;
export const EVENTS = [
  { choices: [{ delta: { content: 'Hi' } }] },
  { choices: [{ delta: {}, finish_reason: 'stop' }] },
  { choices: [], usage: USAGE },
].map(sse);

/** Returns a response whose items are texts, errors to throw, or promises to wait for. */
export function streamOf(...items) {
  async function* chunks() {
    for (const item of items) {
      if (item instanceof Error) throw item;
      if (typeof item === 'string') yield Buffer.from(item);
      else await item;
    }
  }
  return new Response(ReadableStream.from(chunks()), { headers: { 'content-type': 'text/event-stream' } });
}

/** Returns a function that posts through a meter to a provider, which counts its calls in `scene.paid`. */
export function connect(scene, respond, options = { rpm: 100 }) {
  const provider = async (_, init) => (scene.paid[0]++, respond(init));
  scene.meter = new Meter('openai', { ...options, fetch: provider, runstate: scene.rs });
  return (body, { url = URL, ...init } = {}) =>
    scene.meter.fetch(url, { method: 'POST', body: JSON.stringify(body), ...init });
}

export const states = async ({ job }) => (await job.steps()).map(({ kind, state }) => `${kind} ${state}`);
