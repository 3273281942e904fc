// A loopback server that gives one answer, with the same usage, in the format of whichever provider's path is requested.

import { once } from 'node:events';
import { createServer } from 'node:http';
import { json } from 'node:stream/consumers';
import { crc32 } from 'node:zlib';

export const [TEXT, INPUT_TOKENS, OUTPUT_TOKENS] = ['Danube', 1000, 200];

const whole = (body) => ['application/json', JSON.stringify(body)];
const sse = (events) => [
  'text/event-stream',
  events.map((data) => `${data.type ? `event: ${data.type}\n` : ''}data: ${JSON.stringify(data)}\n\n`).join(''),
];
const frames = (events) => ['application/vnd.amazon.eventstream', Buffer.concat(events.map(frame))];

/** Encodes one frame of an AWS event stream. A type that ends in "Exception" is an error, and a chunk wraps an event. */
export function frame([type, data]) {
  const number = (value) => Buffer.from(value.toString(16).padStart(8, '0'), 'hex');
  const checked = (...parts) => Buffer.concat([...parts, number(crc32(Buffer.concat(parts)))]);
  const header = (name, value) =>
    String.fromCharCode(name.length) + name + String.fromCharCode(7, 0, value.length) + value;
  const role = type.endsWith('Exception') ? 'exception' : 'event';
  const integer = '\x01n\x04\x00\x00\x00\x07'; // a header that is not a string
  const headers = Buffer.from(integer + header(`:${role}-type`, type) + header(':message-type', role));
  const wrapped = type === 'chunk' ? { bytes: Buffer.from(JSON.stringify(data)).toString('base64') } : data;
  const payload = Buffer.from(JSON.stringify(wrapped));
  return checked(checked(number(16 + headers.length + payload.length), number(headers.length)), headers, payload);
}

/** Returns the content type and the chunks of a fixture's stream. An array lacks its last bracket. */
export function encodedEvents({ frames, array, sse }) {
  if (frames) return ['application/vnd.amazon.eventstream', frames.map(frame)];
  if (array) return ['application/json', array.map((each, at) => `${at ? ',' : '['}\n${JSON.stringify(each)}`)];
  return ['text/event-stream', sse.map((each) => `data: ${each === '[DONE]' ? each : JSON.stringify(each)}\n\n`)];
}

function responses(streams) {
  const content = [{ type: 'output_text', text: TEXT, annotations: [] }];
  const item = { type: 'message', id: 'msg_1', role: 'assistant', content };
  const usage = { input_tokens: INPUT_TOKENS, output_tokens: OUTPUT_TOKENS };
  const response = { id: 'resp_1', created_at: 1, model: 'gpt-4o-mini', output: [item], usage };
  if (!streams) return whole(response);
  return sse([
    { type: 'response.output_item.added', output_index: 0, item },
    { type: 'response.output_text.delta', item_id: item.id, delta: TEXT },
    { type: 'response.output_item.done', output_index: 0, item },
    { type: 'response.completed', response },
  ]);
}

function messages(streams, encode = sse) {
  const usage = { input_tokens: INPUT_TOKENS, output_tokens: OUTPUT_TOKENS };
  const message = { type: 'message', id: 'msg_1', role: 'assistant', model: 'claude-haiku-4-5-20251001' };
  if (!streams) return whole({ ...message, content: [{ type: 'text', text: TEXT }], stop_reason: 'end_turn', usage });
  return encode([
    { type: 'message_start', message: { ...message, content: [], usage: { ...usage, output_tokens: 1 } } },
    { type: 'content_block_start', index: 0, content_block: { type: 'text', text: '' } },
    { type: 'content_block_delta', index: 0, delta: { type: 'text_delta', text: TEXT } },
    { type: 'content_block_stop', index: 0 },
    { type: 'message_delta', delta: { stop_reason: 'end_turn' }, usage: { output_tokens: OUTPUT_TOKENS } },
    { type: 'message_stop' },
  ]);
}

function invoke(streams) {
  return messages(streams, (events) => frames(events.map((event) => ['chunk', event])));
}

function gemini(streams) {
  const chunk = (text, finishReason, counts) => ({
    candidates: [{ content: { role: 'model', parts: [{ text }] }, finishReason }],
    usageMetadata: { promptTokenCount: INPUT_TOKENS, ...counts },
    modelVersion: 'gemini-2.5-flash',
  });
  const counts = { candidatesTokenCount: OUTPUT_TOKENS - 50, thoughtsTokenCount: 50 };
  return streams ? sse([chunk(TEXT), chunk('', 'STOP', counts)]) : whole(chunk(TEXT, 'STOP', counts));
}

function interactions(streams) {
  const usage = { total_input_tokens: INPUT_TOKENS, total_output_tokens: OUTPUT_TOKENS - 50, total_thought_tokens: 50 };
  const [started, text] = [
    { id: 'i', status: 'in_progress', model: 'gemini-2.5-flash' },
    { type: 'text', text: TEXT },
  ];
  const ended = { ...started, status: 'completed', usage };
  if (!streams) return whole({ ...ended, steps: [{ type: 'model_output', content: [text] }] });
  return sse([
    { event_type: 'interaction.created', interaction: started },
    { event_type: 'step.start', index: 0, step: { type: 'model_output' } },
    { event_type: 'step.delta', index: 0, delta: text },
    { event_type: 'step.stop', index: 0 },
    { event_type: 'interaction.completed', interaction: ended },
  ]);
}

function converse(streams) {
  const usage = { inputTokens: INPUT_TOKENS, outputTokens: OUTPUT_TOKENS, totalTokens: INPUT_TOKENS + OUTPUT_TOKENS };
  const message = { role: 'assistant', content: [{ text: TEXT }] };
  if (!streams) return whole({ output: { message }, stopReason: 'end_turn', usage });
  return frames([
    ['messageStart', { role: 'assistant' }],
    ['contentBlockDelta', { contentBlockIndex: 0, delta: { text: TEXT } }],
    ['contentBlockStop', { contentBlockIndex: 0 }],
    ['messageStop', { stopReason: 'end_turn' }],
    ['metadata', { usage }],
  ]);
}

const FORMATS = [
  [/\/responses$/, responses],
  [/(\/messages|rawPredict)$/i, messages],
  [/\/invoke/, invoke],
  [/generateContent$/i, gemini],
  [/\/interactions$/, interactions],
  [/\/converse/, converse],
];

/** Starts a server that ends when the test `t` does. `failures` lists the statuses of its next responses. */
export async function startProviders(t) {
  const providers = { requests: 0, failures: [] };
  const server = createServer(async (request, response) => {
    const [[path], body] = [request.url.split('?'), await json(request)];
    providers.requests++;
    if (providers.failures.length > 0)
      return response.writeHead(providers.failures.shift(), { 'retry-after-ms': 1 }).end();
    const [type, content] = FORMATS.find(([pattern]) => pattern.test(path))[1](body.stream || /stream/i.test(path));
    response.writeHead(200, { 'content-type': type }).end(content);
  });
  server.keepAliveTimeout = 0; // after a pause, it would close a connection that a client is reusing
  await once(server.listen(0, '127.0.0.1'), 'listening');
  t.after(() => server.close().closeAllConnections());
  return Object.assign(providers, { url: `http://127.0.0.1:${server.address().port}` });
}
