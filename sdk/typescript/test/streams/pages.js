// A provider that says its prompts, and what a page makes of a job's stream.

import { connect, EVENTS, sse, STREAMED, streamOf } from '../durable/models.js';
import { eventually, HANG_SECONDS } from '../support/server.js';

export const delta = (content) => sse({ choices: [{ index: 0, delta: { content } }] });
export const END = [...EVENTS.slice(1), sse('[DONE]')];

/** Returns a stream that says a text word by word. */
export const answer = (text) => streamOf(...text.split(/(?<= )/).map(delta), ...END);

/** Returns a stream that says a text, and then stays open until it is closed. */
export function unfinished(text) {
  const body = new ReadableStream({ start: (controller) => controller.enqueue(Buffer.from(delta(text))) });
  return new Response(body, { headers: { 'content-type': 'text/event-stream' } });
}

/**
 * Connects a provider, and returns a function that reads its answer to a prompt. Its `open` returns the response.
 *
 * `respond` gets the prompt and the number of the call. If it returns nothing, the provider repeats the prompt.
 */
export function speaker(scene, respond = () => {}) {
  const provide = ({ body }) => {
    const prompt = JSON.parse(body).messages[0].content;
    return respond(prompt, scene.paid[0]) ?? answer(prompt);
  };
  const post = connect(scene, provide, { rpm: 100_000 });
  const open = (content, init) => post({ ...STREAMED, messages: [{ role: 'user', content }] }, init);
  const say = async (prompt, init) => void (await (await open(prompt, init)).text());
  return Object.assign(say, { open });
}

/** Returns the texts that a reader has after applying pieces, without the empty ones. */
export function pageOf(pieces) {
  const page = new Map();
  for (const { part, reset, text } of pieces) page.set(part, (reset ? '' : (page.get(part) ?? '')) + text);
  return [...page.values()].filter(Boolean);
}

/** Reads a stream in the background. `ended` resolves with its pieces, and `shows` waits until the page has a text. */
export function follow(job, options) {
  const pieces = [];
  const read = async () => {
    for await (const piece of job.stream(options)) pieces.push(piece);
    return pieces;
  };
  const ended = read();
  ended.catch(() => {}); // a test that does not await it can close the client first
  return { pieces, ended, shows: (text) => eventually(() => pageOf(pieces).includes(text)) };
}

export const readAll = (job, options) => follow(job, options).ended;
export const readPage = async (job) => pageOf(await readAll(job));

/** Sends a job to an agent that streams, and serves it. Returns a reader that began before the job did. */
export async function startAgent(scene, handler, options) {
  await scene.start(handler, { isAgent: true, stream: true, ...options });
  scene.reader = follow(scene.job);
  scene.worker = scene.serve({ shutdownTimeout: 0 }, scene.rs);
  return scene.reader;
}

/** Returns the pieces of a job that must succeed. */
export async function runAgent(scene, handler, options) {
  const pieces = await (await startAgent(scene, handler, options)).ended;
  await scene.job.result({ timeout: HANG_SECONDS });
  return pieces;
}
