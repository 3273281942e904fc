// The twin of tests/generator/interpreter/customers.py, which describes it. JavaScript has no thread pools.

import { appendFileSync } from 'node:fs';
import runstate, { ask, callThrough, context, receive, step } from 'runstate-cluster-sdk';

const OPTIONS = { concurrency: 8 };
const WORK_MS = 200;

async function make(what) {
  appendFileSync('begun', '');
  await new Promise((resolve) => setTimeout(resolve, WORK_MS));
  return `${what} of ${context().run.key}`;
}

/** Runs the work of all jobs in turn, in the context of the job that found it idle. */
class SharedReader {
  #inbox = [];

  submit = (work) => {
    const reply = Promise.withResolvers();
    if (this.#inbox.push({ work, reply }) === 1) void this.#read();
    return reply.promise;
  };

  async #read() {
    for (; this.#inbox.length > 0; this.#inbox.shift()) {
      const [{ work, reply }] = this.#inbox;
      await work().then(reply.resolve, reply.reject);
    }
  }
}

export function serveCustomers({ run }) {
  runstate.configure({ run });
  const reader = new SharedReader();
  const cached = runstate.once(make, { name: 'cached' });
  const recorded = step(make, { name: 'recorded' });
  const invoices = runstate
    .run('catalogue')
    .once((month, { context }) => `${month} invoices of ${context.customer}`, { name: 'invoices' });

  async function collect(month) {
    const values = [];
    for (const fn of [cached, recorded]) values.push(await callThrough(reader.submit, () => fn(`${month} task`)));
    const options = { toolCallId: 'call_1', messages: [], context: { customer: context().run.key } };
    return [...values, await invoices(month, options)];
  }

  async function review(month) {
    const values = await collect(month);
    await ask(values);
    return values;
  }

  const clerks = runstate.agent('clerks', () => receive('account'), OPTIONS);

  async function chat(prompt) {
    const clerk = await clerks.send(prompt);
    await clerk.send('account', await ask(['account']));
    return [await clerk.result()];
  }

  runstate.agent('agent-statements', review, OPTIONS);
  runstate.queue('queue-statements', collect, OPTIONS);
  runstate.agent('agent-prompts', chat, OPTIONS);
  return runstate.serve();
}
