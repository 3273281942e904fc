// Scenarios of model calls, and the provider that answers them.

import { readFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { Meter, refusalOf } from 'runstate-cluster-sdk';
import { act, approval, approved, client, describe, effect, PHASE, scenario, waitUntil } from './scenario.mjs';

const CALLS = JSON.parse(readFileSync(new URL('calls.json', import.meta.url), 'utf8'));

async function* broken() {
  yield Buffer.from('data: {"choices": [{"delta": {"content": "Half"}}]}\n\n');
  throw new TypeError('terminated', { cause: new Error('reset') });
}

const FIRST = 'data: {"choices": [{"delta": {"content": "Hi"}}]}\n\n';
const SECOND = 'data: {"choices": [{"delta": {}, "finish_reason": "stop"}]}\n\ndata: [DONE]\n\n';
let isChecked = false;

/** The second piece comes only after the handler has made another call about the first. */
async function* twoPieces() {
  yield Buffer.from(FIRST);
  await waitUntil(() => isChecked);
  yield Buffer.from(SECOND);
}

async function* endless(signal) {
  for (;;) {
    yield Buffer.from(FIRST);
    await sleep(20, null, { signal });
  }
}

const caller = new AbortController();

async function provide(_, { headers, signal }) {
  const label = headers.get('label');
  const text = effect(label);
  const listed = [...CALLS.same, ...CALLS.edited].find((each) => each.label === label);
  if (listed) return new Response(Buffer.from(listed.content, 'latin1'), { headers: { 'content-type': listed.type } });
  if (label === 'no connection') throw new TypeError('fetch failed', { cause: new Error('refused') });
  if (label === 'broken stream') {
    return new Response(ReadableStream.from(broken()), { headers: { 'content-type': 'text/event-stream' } });
  }
  if (label === 'two pieces') {
    return new Response(ReadableStream.from(twoPieces()), { headers: { 'content-type': 'text/event-stream' } });
  }
  if (label === 'endless stream') {
    return new Response(ReadableStream.from(endless(signal)), { headers: { 'content-type': 'text/event-stream' } });
  }
  if (label.startsWith('short stream')) {
    return new Response(FIRST + SECOND, { headers: { 'content-type': 'text/event-stream' } });
  }
  if (label === 'aborted') {
    caller.abort();
    signal.throwIfAborted();
  }
  if (label.startsWith('status')) {
    const head = { status: Number(label.slice(-3)), headers: { 'x-should-retry': 'false' } };
    return Response.json({ error: { message: text } }, head);
  }
  const usage = { prompt_tokens: 1000, completion_tokens: 10 };
  if (label.startsWith('use a tool')) {
    const tool = { id: `call_${label.at(-1)}`, type: 'function', function: { name: 'lookUp', arguments: '{"a": 1}' } };
    const message = { reasoning_content: `Hm, ${label}`, content: text, tool_calls: [tool] };
    return Response.json({ choices: [{ message }], usage });
  }
  if (label === 'embed') {
    return Response.json({ data: [{ embedding: [0.25, -1e-7] }], usage: { prompt_tokens: 3 } });
  }
  return Response.json({ choices: [{ message: { content: text } }], usage });
}

export const llm = new Meter('llm', { rpm: 100_000, runstate: client, fetch: provide });
const scarce = new Meter('scarce', { rpm: 1, timeout: 0, runstate: client, fetch: provide });
globalThis.fetch = provide;
llm.instrument('http://provider.test/v1');

/** Returns all that the caller sees of a model call. */
async function post(label, path, body, { meter = llm, signal } = {}) {
  const headers = { label, 'content-type': 'application/json' };
  const seen = [];
  const chunks = [];
  try {
    const response = await meter.fetch(`http://provider.test${path}`, { method: 'POST', body, headers, signal });
    if (refusalOf(response)) return refusalOf(response).name;
    seen.push(response.status, response.headers.get('content-type'), response.headers.get('x-should-retry'));
    for await (const chunk of response.body) chunks.push(chunk);
  } catch (error) {
    seen.push(describe(error));
  }
  return [...seen, Buffer.concat(chunks).toString('latin1')];
}

export function ask(label, { stream, messages = [{ role: 'user', content: label }], ...options } = {}) {
  const body = { model: 'gpt-4o', messages, stream };
  return post(label, '/v1/chat/completions', JSON.stringify(body), options);
}

export function openStream(label) {
  const body = JSON.stringify({ model: 'gpt-4o', messages: [{ role: 'user', content: label }], stream: true });
  const headers = { label, 'content-type': 'application/json' };
  return llm.fetch('http://provider.test/v1/chat/completions', { method: 'POST', body, headers });
}

async function callDuringStream() {
  const response = await openStream('two pieces');
  let text = '';
  let verdict;
  for await (const piece of response.body) {
    text += Buffer.from(piece);
    verdict ??= await ask('check the first piece');
    isChecked = true;
  }
  return [text, verdict];
}

async function listedCalls(name, prefix = '') {
  const seen = {};
  for (const { label, path, requests } of CALLS[name]) {
    seen[label] = await post(label, prefix + path, requests[PHASE]);
  }
  return seen;
}

async function failedCalls() {
  const seen = [await ask('broken stream', { stream: true }), await ask('aborted', { signal: caller.signal })];
  for (const label of ['admitted', 'refused']) seen.push(await ask(label, { meter: scarce }));
  for (const label of ['no connection', 'status 400', 'status 529', 'fallback']) seen.push(await ask(label));
  return seen;
}

async function embedAndWait() {
  const body = JSON.stringify({ model: 'text-embedding-3-small', input: 'rivers' });
  const seen = await post('embed', '/v1/embeddings', body);
  return [await act(`search near ${JSON.parse(seen.at(-1)).data[0].embedding}`), await approval()];
}

export default {
  'same requests': scenario({ before: () => listedCalls('same') }),
  'edited requests': scenario({ before: () => listedCalls('edited') }),
  'changed gateway path': scenario({ before: () => listedCalls('edited', `/gateways/${PHASE}`) }),
  'failed calls': scenario({ before: failedCalls }),
  'instrumented call': scenario({ before: () => ask('instrumented', { meter: globalThis }) }),
  'call during a stream': scenario({ before: callDuringStream }),
  'embeddings in a waiting step': approved({ pause: embedAndWait }),
};
