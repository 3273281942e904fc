// An agent of LangChain.js as a durable job. A worker imports this module, and calls `runstate.serve()`.
//
//     npm install langchain @langchain/openai @langchain/core zod

import { ChatOpenAI } from '@langchain/openai';
import { createAgent, tool, toolErrorMiddleware } from 'langchain';
import runstate, { Meter } from 'runstate-cluster-sdk';
import { z } from 'zod';

const meter = new Meter('openai', { rpm: 500, tpm: 200_000, budget: '5' });
meter.instrument();
const model = new ChatOpenAI({ model: 'gpt-4o-mini' });

async function refund({ order, amount }: { order: string; amount: number }): Promise<string> {
  const answer = await runstate.ask(`Refund $${amount} for order ${order}?`, { timeout: '3d' });
  return answer === true ? `refunded ${amount}` : 'not approved';
}

const refundTool = tool(runstate.step(refund, { name: 'refund' }), {
  name: 'refund',
  description: 'Refund an order, if a person approves.',
  schema: z.object({ order: z.string(), amount: z.number() }),
});
// Without the middleware, this framework turns a tool's error into a message to the model. `onError` returns no
// message, so the error is thrown.
const agent = createAgent({ model, tools: [refundTool], middleware: [toolErrorMiddleware({ onError: () => {} })] });

async function runAgent(prompt: string): Promise<string> {
  const { messages } = await agent.invoke({ messages: prompt }, { signal: runstate.context()?.signal });
  return messages.at(-1)!.text;
}

export const solve = runstate.agent('tickets', runAgent);
