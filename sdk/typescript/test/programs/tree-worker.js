// The AI SDK's twin of tests/frameworks/tree_worker.py.

import { createOpenAI } from '@ai-sdk/openai';
import { generateText, jsonSchema, stepCountIs, tool } from 'ai';
import runstate, { context, Meter } from 'runstate-cluster-sdk';
import { report } from './output.js';

const version = Number(process.argv[2]);
const model = createOpenAI({ fetch: new Meter('openai', { budget: '50' }).fetch })('gpt-4o-mini');
const inputSchema = jsonSchema({ type: 'object', properties: {} });
const tell = runstate.step((kind, order) => report(kind, { job: context().jobId, order }), { name: 'report' });

function define(name, work) {
  const handle = async (order) => {
    const tools = { act: tool({ inputSchema, execute: runstate.step(() => work(order), { name: 'act' }) }) };
    const prompt = `${version === 2 && runstate.jobVersion() === 2 ? 'Settle' : 'Refund'} ${order}.`;
    const abortSignal = context().signal;
    return (await generateText({ model, tools, prompt, stopWhen: stepCountIs(5), abortSignal, maxOutputTokens: 200 }))
      .text;
  };
  return runstate.queue(name, handle, { durable: true, pauseAfter: '3s', version, concurrency: 2, lease: '5s' });
}

async function refund(order) {
  await tell('asked', order);
  const amount = await runstate.receive('approval');
  await tell('paid', order);
  return `${amount} for ${order}`;
}

const managers = define('managers', define('clerks', refund));
define('leads', async (orders) => (await managers.gather(orders.split(' '))).join(', '));
await runstate.serve();
