// An agent of Mastra as a durable job. A worker imports this module, and calls `runstate.serve()`.
//
//     npm install @mastra/core zod

import { Agent } from '@mastra/core/agent';
import { createTool } from '@mastra/core/tools';
import runstate, { Meter } from 'runstate-cluster-sdk';
import { z } from 'zod';

const meter = new Meter('openai', { rpm: 500, tpm: 200_000, budget: '5' });
meter.instrument();

async function refund({ order, amount }: { order: string; amount: number }): Promise<string> {
  const answer = await runstate.ask(`Refund $${amount} for order ${order}?`, { timeout: '3d' });
  return answer === true ? `refunded ${amount}` : 'not approved';
}

const tools = {
  refund: createTool({
    id: 'refund',
    description: 'Refund an order, if a person approves.',
    inputSchema: z.object({ order: z.string(), amount: z.number() }),
    execute: runstate.step(refund, { name: 'refund' }),
  }),
};
const model = 'openai/gpt-4o-mini';
const clerk = new Agent({ id: 'clerk', name: 'Clerk', instructions: 'Solve tickets.', model, tools });

async function runAgent(prompt: string): Promise<string> {
  return (await clerk.generate(prompt, { abortSignal: runstate.context()?.signal })).text;
}

export const solve = runstate.agent('tickets', runAgent);
