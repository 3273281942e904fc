// The twin of tests/generator/interpreter/billing.py, which describes it.

import { appendFileSync } from 'node:fs';
import runstate, { child, context, Meter, use } from 'runstate-cluster-sdk';

const PRICES = { 'gpt-4o': { input: '2.50', output: '10' } }; // a simulated worker cannot load the price list
const OPTIONS = { concurrency: 8 };

export function serveBilling({ run, provider, caps }) {
  runstate.configure({ run });
  const budgets = {
    customers: { limit: caps.customers, by: 'customer' },
    requests: { limit: caps.requests, per: 'run' },
  };
  const meter = new Meter('openai', { budget: caps.openai, budgets, prices: PRICES });

  async function askModel({ request, options }, topic) {
    const messages = [{ role: 'user', content: `${request}: ${topic}` }];
    const body = JSON.stringify({ model: 'gpt-4o', messages, ...options });
    const init = { method: 'POST', headers: { 'x-call': request }, body };
    const response = await meter.fetch(`${provider}/chat/completions`, init);
    const reply = await response.json();
    if (!response.ok) throw new Error(`status ${response.status}`);
    appendFileSync('replies', `${reply.id}\n`);
  }

  async function summarize(order) {
    await askModel(order, `summary ${order.part}`);
    if (order.part === 1 && context().attempt === 1) throw new Error('the reply is no JSON');
  }

  const members = {
    agent: runstate.agent('agent-members', summarize, OPTIONS),
    queue: runstate.queue('queue-members', summarize, OPTIONS),
  };

  async function research(order) {
    await askModel(order, 'plan');
    for (const section of ['history', 'prices']) {
      const write = () => Promise.all([1, 2].map((part) => askModel(order, `${section} ${part}`)));
      await use(child('section', { key: section }), write);
    }
    await members[order.members].gather([1, 2].map((part) => ({ ...order, part })));
  }

  runstate.agent('agent-leads', research, OPTIONS);
  runstate.queue('queue-leads', research, OPTIONS);
  return runstate.serve();
}
