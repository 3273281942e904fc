// A worker that interprets generated programs. It is the TypeScript version of tests/generator/interpreter/worker.py.

import { AsyncResource } from 'node:async_hooks';
import { writeFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import runstate, { BudgetExceededError, Meter } from 'runstate-cluster-sdk';
import { Space } from '../../dist/session/space.js';
import { Job, jobs, Lead, mix } from './generated-leads.js';

const TIMER = '2s';
const TIMEOUT_DELAY_MS = 300;

// See `delay_timeouts` in worker.py.
const { call: callSpace } = Space.prototype;
Space.prototype.call = function (route, options) {
  const isTimeout = ({ kind, name, receives }) => kind === 'outcome' && name?.startsWith('qst_') && !receives;
  const timeout = options?.body?.records?.find(isTimeout);
  if (!timeout) return callSpace.call(this, route, options);
  writeFileSync(timeout.name, '');
  return sleep(TIMEOUT_DELAY_MS).then(() => callSpace.call(this, route, options));
};

const settings = JSON.parse(process.argv[2]);
const { queueOptions, version } = settings;
const hangTimeout = `${settings.hangSeconds}s`;

runstate.configure({ run: settings.run, timeout: hangTimeout });
const meter = new Meter('openai', { budget: '1000', prices: { 'gpt-4o': { input: '2.50', output: '10' } } });
const once = runstate.once(act, { name: 'once', lease: queueOptions.lease });
const pay = runstate.budget('requests', act, { reserve: '0.01', limit: '100', by: 'request' });
const childQueue = runstate.queue('children', (call) => act(call), queueOptions);
const options = {
  ...queueOptions,
  version,
  replayTimeout: hangTimeout,
  backoff: 0.05,
  label: (task) => `${task.request}/${task.agent.id}`,
};
const variants = {
  keeping: {},
  pausing: { pauseAfter: 0.5 },
  expiring: { pauseAfter: 0.5, ttl: 1 },
  partitioned: { partition: (task) => task.request, perPartition: 1, slots: 'agents' },
};
const queues = {};
for (const [name, own] of Object.entries(variants)) {
  declare(name, own);
  declare(`${name}-streaming`, { ...own, stream: true, keepHistory: own.ttl ? undefined : '30d' });
}
const interpreter = { queues, run, runEach, step, act, pay, ask };
/** A queue that starts each task at once, in a context without a job. */
const outsideJobs = AsyncResource.bind((task) => task());
let starts = 0;

/** The error of a `failing-effect` node. */
class EffectError extends Error {}

function declare(name, own) {
  queues[name] = runstate.queue(name, handle, { durable: true, failAtCap: true, ...options, ...own });
  queues[`agent-${name}`] = runstate.agent(`agent-${name}`, handle, { pauseAfter: null, ...options, ...own });
}

function handle(task) {
  const { request, agent, lead } = task;
  const job = new Job(request, agent, settings.worker, ++starts);
  job.note('started', `${agent.id}.${task.value}`);
  return jobs.run(job, async () => {
    try {
      let value = task.value ?? mix(request, runstate.jobVersion());
      if (lead) value = await new Lead(interpreter, agent, value).askLead(lead);
      return `${agent.id}-${await runEach(agent.children, value)}`;
    } catch (error) {
      job.note('raised', agent.id);
      throw error;
    }
  });
}

function run(node, value) {
  return node.queued ? runstate.callThrough(outsideJobs, () => runInPart(node, value)) : runInPart(node, value);
}

/** Runs a node, inside its `part` block if it has one. */
function runInPart(node, value) {
  const job = jobs.getStore();
  if (!node.part || (node.part === 'fleeting' && job.start % 2)) return interpret(node, value);
  let text = `${node.id}.${value} ${node.part === 'changing' ? `in ${job.worker}.${job.start} ` : ''}`;
  return runstate.part(node.kind, async (write) => {
    try {
      write(text);
      const result = await interpret(node, value);
      write(result);
      text += result;
      return result;
    } finally {
      job.note('wrote', node.kind, text);
    }
  });
}

async function interpret(node, value) {
  const { kind, id, children } = node;
  const tag = `${id}.${value}`;
  const call = jobs.getStore().call(kind, tag);
  switch (kind) {
    case 'sequence':
      return runEach(children, value);
    case 'loop':
      return runEach([...children, ...children], value);
    case 'step':
      return step(node, () => runEach(children, value));
    case 'version':
      return run(children[version === 2 && runstate.jobVersion() === 2 ? 1 : 0], value);
    case 'parallel':
      return mix(...(await Promise.all(children.map((child) => run(child, value)))));
    case 'effect':
    case 'failing-effect':
      try {
        return await step(node, () => act(call));
      } catch (error) {
        if (!(error instanceof EffectError)) throw error;
        return mix(error.message, 'error');
      }
    case 'paid':
      return step(node, () => pay(call));
    case 'guarded-paid':
      return step(node, () => payOrFallBack(call));
    case 'model':
    case 'failing-model':
    case 'down-model':
    case 'stream':
      return post(meter.fetch, call);
    case 'flaky-model': {
      const text = await post(meter.fetch, call);
      if (text !== mix(tag)) jobs.getStore().note('raised', tag); // the SDK must throw once the routine returns
      return text;
    }
    case 'checked-stream':
    case 'closed-stream':
    case 'cut-stream':
    case 'embedding': {
      const text = await (kind === 'embedding' ? post(meter.fetch, call) : checkStream(call));
      return mix(text, await step(node, () => act({ ...call, kind: 'effect', tag: `${tag}.end` })));
    }
    case 'ask':
      return ask(node, tag);
    case 'receive':
      await step(node, () => act(call));
      return runstate.receive(id);
    case 'receive-any': {
      await step(node, () => act(call));
      const { topic, data } = await runstate.receiveAny(['idle', id], { timeout: '30d' });
      return topic === id ? data : topic;
    }
    case 'timer':
      return (await runstate.receive(id, { timeout: TIMER })) ?? mix(tag);
    case 'gather':
      return mix(...(await childQueue.gather(['a', 'b'].map((part) => ({ ...call, tag: `${tag}.${part}` })))));
    case 'plain':
      return post(fetch, call);
    case 'child':
      return childQueue(call);
    case 'once':
      return once(call);
    case 'emit':
      await runstate.emit('progress');
      return value;
    default:
      return new Lead(interpreter, node, value).run();
  }
}

async function runEach(nodes, value) {
  for (const node of nodes) value = await run(node, value);
  return value;
}

function step({ kind, id }, body) {
  function enter() {
    jobs.getStore().note('entered', id);
    return body();
  }
  return runstate.step(enter, { name: kind, errors: [EffectError], key: () => id })();
}

async function act(call) {
  const reply = await post(fetch, call, runstate.context().key);
  if (call.kind === 'failing-effect') throw new EffectError(call.tag);
  return reply;
}

async function ask(node, tag) {
  async function notify(question) {
    const call = { ...jobs.getStore().call(node.notify, `${question.data.tag}.notify`), question: question.id };
    if ((await act(call)) !== mix(call.tag)) throw new Error('the service is down');
  }
  const options = { timeout: node.seconds ?? undefined, notify: node.notify ? notify : undefined };
  const answer = (await runstate.ask({ tag }, options)) ?? 'late';
  jobs.getStore().note('got', tag, answer);
  return mix(tag, answer);
}

async function payOrFallBack(call) {
  try {
    return await pay(call);
  } catch (error) {
    if (!(error instanceof BudgetExceededError)) throw error;
    return 'nothing-found';
  }
}

function textOf(content) {
  return Array.from(content.matchAll(/"content": ?"(\w+)"/g), (match) => match[1]).join('');
}

async function checkStream(call) {
  let content = '';
  for await (const chunk of (await request(meter.fetch, call)).body) {
    if (call.kind === 'cut-stream') return '';
    if (content === '') await post(meter.fetch, { ...call, kind: 'model', tag: `${call.tag}.check` });
    if (call.kind === 'closed-stream') return '';
    content += Buffer.from(chunk).toString();
  }
  return textOf(content);
}

async function post(send, call, key) {
  const response = await request(send, call, key);
  const content = await response.text();
  return [400, 503].includes(response.status) ? mix(call.tag, 'error') : textOf(content);
}

function request(send, call, key = null) {
  const [id] = call.tag.split('.');
  const embeds = call.kind === 'embedding';
  const chat = { messages: [{ role: 'user', content: id }], max_tokens: 50, stream: call.kind.includes('stream') };
  const body = JSON.stringify({ model: 'gpt-4o', ...(embeds ? { input: id } : chat) });
  const headers = {
    'content-type': 'application/json',
    'x-call': JSON.stringify({ ...call, key, worker: settings.worker, start: jobs.getStore()?.start ?? 0 }),
    connection: 'close', // or a slow worker could reuse a connection just as it expires
  };
  return send(`${settings.provider}/${embeds ? 'embeddings' : 'chat/completions'}`, { method: 'POST', body, headers });
}

// The children's queue stops last, or a parent would wait for another worker.
const stop = new AbortController();
await Promise.all([
  runstate.serve({ queues: Object.values(queues) }).then(() => stop.abort()),
  runstate.serve({ queues: [childQueue], signal: stop.signal, handleSignals: false }),
]);
process.exit(0);
