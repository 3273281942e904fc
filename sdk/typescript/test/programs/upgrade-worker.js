// The TypeScript version of tests/sdk/programs/upgrade_worker.py. The old SDK runs it too.

import assert from 'node:assert/strict';
import { randomUUID } from 'node:crypto';
import * as runstate from 'runstate-cluster-sdk';
import { report } from './output.js';

const { context, Meter, queue, receive, serve, step } = runstate;
const { SDK, TODAY } = process.env;

/** Returns a value that no repetition would return. */
function effect(job, name) {
  const result = randomUUID();
  report('effect', { job, value: [name, result] });
  return result;
}

async function provide(url, init) {
  const { model, messages } = await new Request(url, init).json();
  const [job, topic] = messages[1].content.split(' ');
  const head = { status: model === 'gpt-4o' ? 503 : 200, headers: { 'x-request-id': 'req_1' } };
  return Response.json({ id: effect(job, `${topic} by ${model}`) }, head);
}

const meter = new Meter('llm', { rpm: 100_000, fetch: provide });

async function ask(job, topic, model = 'gpt-4o-mini') {
  const messages = [
    { role: 'system', content: `Today is ${TODAY}.` },
    { role: 'user', content: `${job} ${topic}` },
  ];
  const body = JSON.stringify({ model, messages });
  const request = { method: 'POST', body, headers: { 'content-type': 'application/json' } };
  const response = await meter.fetch('http://provider.test/v1/chat/completions', request);
  assert.equal(response.status, model === 'gpt-4o' ? 503 : 200);
  return (await response.json()).id;
}

async function askWithFallback(job, topic) {
  return [await ask(job, topic, 'gpt-4o'), await ask(job, topic)];
}

const lookUp = queue('lookups', (job) => effect(job, 'lookup'), { concurrency: 4 });
const act = step(effect, { name: 'act' });

const pay = step(
  async (job) => {
    report('key', { job, value: context().key });
    const seen = [await ask(job, 'quote')];
    await receive('next');
    seen.push(...(await askWithFallback(job, 'review')));
    await receive('next');
    return [...seen, await act(job, 'pay', seen)];
  },
  { name: 'pay' },
);

async function order(job) {
  report('start', { job, value: SDK });
  const seen = [...(await askWithFallback(job, 'triage')), await ask(job, 'plan')];
  await receive('next');
  seen.push(await lookUp(job));
  return [...seen, await act(job, 'reserve', seen), ...(await pay(job))];
}

const email = step((job, jobId) => report('email', { job, value: jobId }), { name: 'email' });

async function approval(job) {
  report('start', { job, value: SDK });
  await email(job, context().jobId);
  return [await receive('approval'), await receive('approval'), context().jobId];
}

queue('orders', order, { durable: true, attempts: 1, concurrency: 4 });
queue('approvals', approval, { durable: true, attempts: 1 });
await serve();
