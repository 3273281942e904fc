// Durable jobs that one worker parks and another resumes: `program.mjs park|resume`.
//
// Later SDKs run a stored copy of this file, so it uses only the public API. It follows program.py.

import assert from 'node:assert/strict';
import { createHash, randomBytes } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { json } from 'node:stream/consumers';
import { setTimeout as sleep } from 'node:timers/promises';
import {
  context,
  Meter,
  NonRetryableError,
  receive,
  refusalOf,
  Runstate,
  step,
  TaskFailedError,
} from 'runstate-cluster-sdk';

const PHASE = process.argv[2];
const CALLS = JSON.parse(readFileSync(new URL('calls.json', import.meta.url), 'utf8'));
const TIMEOUT_SECONDS = 30;
const REPORT = { jobs: {}, saw: {}, keys: {}, effects: [], results: {} };
const [stopped, childIds] = [new Set(), {}];

// ---------------------------------------------------------------------- the world

/** Notes that something ran. The result shows which worker ran it. */
function effect(label) {
  REPORT.effects.push(label);
  return `${label} (${PHASE})`;
}

/** Stays here until the first worker dies. */
async function stop(name) {
  stopped.add(name);
  if (PHASE === 'park') await new Promise(() => {});
}

async function* broken() {
  yield Buffer.from('data: {"choices": [{"delta": {"content": "Half"}}]}\n\n');
  throw new TypeError('terminated', { cause: new Error('reset') });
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
  if (label === 'aborted') {
    caller.abort();
    signal.throwIfAborted();
  }
  if (label.startsWith('status')) {
    const head = { status: Number(label.slice(-3)), headers: { 'x-should-retry': 'false' } };
    return Response.json({ error: { message: text } }, head);
  }
  const usage = { prompt_tokens: 1000, completion_tokens: 10 };
  return Response.json({ choices: [{ message: { content: text } }], usage });
}

const client = new Runstate({ run: 'released' });
const llm = new Meter('llm', { rpm: 100_000, runstate: client, fetch: provide });
const scarce = new Meter('scarce', { rpm: 1, timeout: 0, runstate: client, fetch: provide });

/** Returns all that the caller sees of a model call. */
async function post(label, path, body, { meter = llm, signal } = {}) {
  const [headers, seen, chunks] = [{ label, 'content-type': 'application/json' }, [], []];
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

function ask(label, { stream, ...options } = {}) {
  const body = { model: 'gpt-4o', messages: [{ role: 'user', content: label }], stream };
  return post(label, '/v1/chat/completions', JSON.stringify(body), options);
}

function describe(error) {
  if (!(error instanceof Error)) return error;
  const { constructor, name, message, code, cause, errors } = error;
  return [constructor.name, name, message, code, describe(cause), errors?.map(describe)];
}

const act = step(effect, { name: 'act' });

class Declined extends Error {
  code = 51;
}

const queue = (name, handler, options) => client.queue(name, handler, { concurrency: 20, backoff: 0, ...options });

async function refund(order) {
  childIds[order] = context().jobId;
  if (order === 99) await stop('child');
  const note = effect(`child ${order}`);
  if (order === 0) throw new Declined(note);
  return { order, amount: '0.0004', note };
}

const refunds = queue('refunds', refund, { attempts: 3, nonRetryable: [Declined] });
const inbox = queue('inbox', async () => [await receive('note'), await receive('note')], { durable: true });

// ---------------------------------------------------------------------- what the jobs do before they pause

async function listedCalls(name) {
  const seen = {};
  for (const { label, path, requests } of CALLS[name]) seen[label] = await post(label, path, requests[PHASE]);
  return seen;
}

async function failedCalls() {
  const seen = [await ask('broken stream', { stream: true }), await ask('aborted', { signal: caller.signal })];
  for (const label of ['admitted', 'refused']) seen.push(await ask(label, { meter: scarce }));
  for (const label of ['no connection', 'status 400', 'status 529', 'fallback']) seen.push(await ask(label));
  return seen;
}

async function argumentsAndResults() {
  const typed = step((order, details) => ({ order, details, note: effect('typed') }), { name: 'refund' });
  const keyed = step(() => effect('keyed'), { name: 'lookup', key: (order) => `order ${order}` });
  const silent = step(() => void effect('silent'), { name: 'silent' });
  return [
    await typed(2n ** 63n, { amount: '0.0004', to: 'Zoë 😀', items: [1, 1e-7, null, true] }),
    await keyed(17, PHASE),
    typeof (await silent()),
    await act('twice'),
    await act('twice'),
  ];
}

async function failedSteps() {
  const errors = {
    own: new Declined('declined', { cause: new RangeError('over the limit') }),
    several: new AggregateError([new TypeError('first')], 'all failed'),
    sdk: new NonRetryableError('never'),
    value: { reason: 'not an error' },
  };
  const fail = step((kind) => (effect(`failure ${kind}`), Promise.reject(errors[kind])), {
    name: 'fail',
    errors: [Declined],
  });
  const askUntilGood = async () => {
    const reply = await ask('discarded reply');
    if (REPORT.effects.filter((each) => each === 'discarded reply').length === 1) throw new Error('a bad reply');
    return reply;
  };
  const seen = [await step(askUntilGood, { name: 'flaky', attempts: 2, backoff: 0 })()];
  for (const kind of Object.keys(errors)) seen.push(await fail(kind).catch(describe));
  return seen;
}

function nestedAndParallelSteps() {
  const research = step(
    async (topic) => [
      await ask(`research ${topic}`),
      await Promise.all([act(`search ${topic}`), act(`read ${topic}`)]),
    ],
    { name: 'research' },
  );
  const branch = async (topic) => [await research(topic), await ask(`review ${topic}`), await act(`publish ${topic}`)];
  return Promise.all([branch('rivers'), branch('lakes')]);
}

async function largeStep() {
  // This takes two parts, even when it is compressed.
  const download = step(() => (effect('download'), randomBytes(46_000).toString('base64')), { name: 'download' });
  const text = await download();
  return createHash('sha256').update(text).digest('hex');
}

async function children() {
  const job = await inbox.send('mail');
  await job.send('note', { order: 2n ** 63n });
  await job.send('note', 'bye', { key: 'last' });
  const [done, failed] = await refunds.gather([2, 0], { returnExceptions: true });
  return [[job.id, await job.result()], await refunds(1), done, [describe(failed), failed.input, failed.job.id]];
}

async function messages() {
  return [await receive('chat'), await receive('other', { timeout: 0 }), await receive('chat', { timeout: '3d' })];
}

const BEFORE = {
  'same requests': () => listedCalls('same'),
  'edited requests': () => listedCalls('edited'),
  'failed calls': failedCalls,
  'arguments and results': argumentsAndResults,
  'failed steps': failedSteps,
  'nested and parallel steps': nestedAndParallelSteps,
  'large step': largeStep,
  children,
  messages,
  deadline: () => null,
  gather: () => null,
};

// ---------------------------------------------------------------------- the pause

async function pause(name) {
  // The last message on `chat` was sent before the pause.
  if (name === 'messages') return [await receive('approval', { timeout: '3d' }), await receive('chat')];
  if (name === 'deadline') return receive('approval', { timeout: '10m' }); // which passes between the workers
  if (name === 'gather') return refunds.gather([3, 99]); // whose first child has finished
  await stop(name);
  return null;
}

const inProgress = step(
  async (name) => {
    REPORT.keys[name] = context().key;
    REPORT.saw[`${name}, in the step`] = [await act(`${name}: reserve`), await ask(`${name}: confirm`)];
    return [await pause(name), await act(`${name}: notify`)];
  },
  { name: 'inProgress' },
);

async function handle(name) {
  REPORT.saw[name] = await BEFORE[name]();
  return [await inProgress(name), await ask(`${name}: sum up`)];
}

const jobs = queue('jobs', handle, { durable: true, attempts: 3, replayTimeout: 10 });

async function isParked() {
  for (const name of ['messages', 'deadline']) {
    if ((await jobs.job(REPORT.jobs[name]).status()).state === 'delayed') stopped.add(name);
  }
  if (childIds[3] && (await refunds.job(childIds[3]).status()).state === 'succeeded') stopped.add('gather');
  return [...Object.keys(BEFORE), 'child'].every((name) => stopped.has(name));
}

async function park() {
  for (const name of Object.keys(BEFORE)) REPORT.jobs[name] = (await jobs.send(name)).id;
  for (const data of [{ text: 'Zoë 😀', order: 2n ** 63n }, 'second', 'unread']) {
    await jobs.job(REPORT.jobs.messages).send('chat', data);
  }
  client.serve();
  const until = Date.now() + 1000 * TIMEOUT_SECONDS;
  while (!(await isParked())) {
    assert.ok(Date.now() < until, `only these have stopped: ${[...stopped]}`);
    await sleep(50);
  }
}

async function resume() {
  REPORT.jobs = await json(process.stdin);
  await jobs.job(REPORT.jobs.messages).send('approval', 'approved');
  client.serve();
  for (const [name, id] of Object.entries(REPORT.jobs)) {
    try {
      REPORT.results[name] = await jobs.job(id).result({ timeout: TIMEOUT_SECONDS });
    } catch (error) {
      if (!(error instanceof TaskFailedError)) throw error;
      REPORT.results[name] = `failed: ${error.message}`;
    }
  }
}

await (PHASE === 'park' ? park() : resume());
const report = JSON.stringify(REPORT, (_, value) => (typeof value === 'bigint' ? `${value}n` : value));
process.stdout.write(report, () => process.exit(0)); // like a crash, this returns no job
