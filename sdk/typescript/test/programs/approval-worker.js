// The Node twin of tests/frameworks/approval_worker.py, with the AI SDK's recipe from ops/docs/frameworks.md.

import { setTimeout as sleep } from 'node:timers/promises';
import { createOpenAI } from '@ai-sdk/openai';
import { generateText, jsonSchema, tool } from 'ai';
import runstate, { context, Meter } from 'runstate-cluster-sdk';
import { report } from './output.js';

const LOOK_UP_MS = { 17: 0, 18: 200, 19: 400 };
const isVictim = process.argv[2] === 'victim';
const payments = new Map();

const meter = new Meter('openai', { rpm: 500, tpm: 200_000, budget: '50' });
const model = createOpenAI({ fetch: meter.fetch })('gpt-4o-mini');
const inputSchema = jsonSchema({ type: 'object', properties: { order: { type: 'string' } }, required: ['order'] });

function reportOfJob(kind, fields) {
  report(kind, { job: context().jobId, key: context().key, ...fields });
}

const lookUp = runstate.step((order) => sleep(LOOK_UP_MS[order], `approver-${order}@example.com`), { name: 'lookUp' });
const notify = runstate.step((approver, order) => reportOfJob('asked', { order }), { name: 'notify' });
const pay = runstate.step(
  async (order, amount) => {
    const { jobId } = context();
    reportOfJob('paid', { order });
    payments.set(jobId, (payments.get(jobId) ?? 0) + 1);
    if (isVictim && payments.get(jobId) === 2) await sleep(3_600_000);
    return `refunded ${amount} for ${order}`;
  },
  { name: 'pay' },
);

async function refund({ order }) {
  await notify(await lookUp(order), order);
  const decision = await runstate.receive(`approval:${order}`, { timeout: '3d' });
  return decision ? pay(order, decision.amount) : 'not approved';
}

const tools = { refund: tool({ inputSchema, execute: runstate.step(refund, { name: 'refund' }) }) };

function stopWhen({ steps }) {
  for (const part of steps.at(-1).content) {
    if (part.type === 'tool-error') throw part.error;
  }
  return steps.length >= 20;
}

async function ask(prompt) {
  reportOfJob('started');
  const abortSignal = context().signal;
  return (await generateText({ model, tools, prompt, stopWhen, abortSignal, maxOutputTokens: 200 })).text;
}

runstate.queue('ask', ask, { durable: true, concurrency: 6, backoff: 0 });
await runstate.serve();
