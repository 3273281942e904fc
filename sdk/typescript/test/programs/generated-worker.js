// A worker that interprets generated programs. It is the TypeScript version of tests/generator/worker.py.

import { createHash } from 'node:crypto';
import runstate, { Meter, TimeoutError } from 'runstate-cluster-sdk';

const settings = JSON.parse(process.argv[2]);
const { queueOptions, version } = settings;
const hangTimeout = `${settings.hangSeconds}s`;

runstate.configure({ run: settings.run, timeout: hangTimeout });
const meter = new Meter('openai', { budget: '1000', prices: { 'gpt-4o': { input: '2.50', output: '10' } } });
const once = runstate.once(act, { name: 'once', lease: queueOptions.lease });
const childQueue = runstate.queue('children', (call) => act(call), queueOptions);
const durable = { durable: true, version, replayTimeout: hangTimeout };
const programs = runstate.queue('programs', handle, { ...durable, ...queueOptions });
const leads = runstate.queue('leads', handle, { ...durable, ...queueOptions, pauseAfter: 0.5 });

/** The error of a `failing-effect` node. */
class EffectError extends Error {}

function mix(...parts) {
  return createHash('sha256').update(parts.join('|')).digest('hex').slice(0, 8);
}

function handle({ name, program, value }) {
  return run(name, program, value ?? mix(name, runstate.jobVersion()));
}

async function run(job, node, value) {
  const { kind, id, children } = node;
  const tag = `${id}.${value}`;
  const call = { job, kind, tag, owner: runstate.context().jobId };
  switch (kind) {
    case 'sequence':
      return runEach(job, children, value);
    case 'loop':
      return runEach(job, [...children, ...children], value);
    case 'step':
      return step(node, () => runEach(job, children, value));
    case 'version':
      return run(job, children[version === 2 && runstate.jobVersion() === 2 ? 1 : 0], value);
    case 'parallel':
      return mix(...(await Promise.all(children.map((child) => run(job, child, value)))));
    case 'effect':
    case 'failing-effect':
      try {
        return await step(node, () => act(call));
      } catch (error) {
        if (!(error instanceof EffectError)) throw error;
        return mix(error.message, 'error');
      }
    case 'model':
    case 'failing-model':
    case 'stream':
      return post(meter.fetch, call);
    case 'checked-stream':
    case 'closed-stream':
    case 'embedding': {
      const text = await (kind === 'embedding' ? post(meter.fetch, call) : checkStream(call));
      return mix(text, await step(node, () => act({ job, kind: 'effect', tag: `${tag}.end` })));
    }
    case 'ask':
      await step(node, () => act(call));
      return runstate.receive(id);
    case 'ask-any': {
      await step(node, () => act(call));
      const { topic, data } = await runstate.receiveAny(['idle', id], { timeout: '30d' });
      return topic === id ? data : topic;
    }
    case 'timer':
      return (await runstate.receive(id, { timeout: `${settings.timerSeconds}s` })) ?? mix(tag);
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
      return runTree(job, node, value);
  }
}

async function runTree(job, node, value) {
  const { kind, id, children } = node;
  const tag = `${id}.${value}`;
  const task = (program) => ({ name: job, program, value });
  const start = (kind) => leads.send(task({ ...node, kind }));
  switch (kind) {
    case 'sub-agent':
      return leads(task(children[0]));
    case 'sub-agents':
      return mix(...(await leads.gather(children.map(task))));
    case 'race': {
      const gate = await start('gate');
      const fast = await start('effect');
      const results = [gate.result(), fast.result()];
      const first = await Promise.race(results);
      await gate.send('open', 'late');
      await Promise.all(results);
      return first;
    }
    case 'timeout': {
      const gate = await start('gate');
      return gate.result({ timeout: 0.2 }).catch(async (error) => {
        if (!(error instanceof TimeoutError)) throw error;
        await gate.send('open', 'timeout');
        return mix(tag, await gate.result());
      });
    }
    case 'gate':
      return runstate.receive('open');
    case 'question': {
      const asker = task({ ...node, kind: 'asker', lead: runstate.context().jobId });
      const answer = async () => leads.job(await runstate.receive(tag)).send('answer', value);
      const [[result]] = await Promise.all([leads.gather([asker]), answer()]);
      return result;
    }
    case 'asker':
      await leads.job(node.lead).send(tag, runstate.context().jobId);
      return run(job, { ...node, kind: 'effect' }, await runstate.receive('answer'));
    default:
      throw new Error(`the worker has no case for '${kind}'`);
  }
}

async function runEach(job, nodes, value) {
  for (const node of nodes) value = await run(job, node, value);
  return value;
}

function step({ kind, id }, body) {
  return runstate.step(body, { name: kind, errors: [EffectError], key: () => id })();
}

async function act(call) {
  const reply = await post(fetch, call, runstate.context().key);
  if (call.kind === 'failing-effect') throw new EffectError(call.tag);
  return reply;
}

function textOf(content) {
  return Array.from(content.matchAll(/"content": ?"(\w+)"/g), (match) => match[1]).join('');
}

async function checkStream(call) {
  let content = '';
  for await (const chunk of (await request(meter.fetch, call)).body) {
    if (content === '') await post(meter.fetch, { ...call, kind: 'model', tag: `${call.tag}.check` });
    if (call.kind === 'closed-stream') return '';
    content += Buffer.from(chunk).toString();
  }
  return textOf(content);
}

async function post(send, call, key) {
  const response = await request(send, call, key);
  const content = await response.text();
  return response.status === 400 ? mix(call.tag, 'error') : textOf(content);
}

function request(send, call, key = null) {
  const [id] = call.tag.split('.');
  const embeds = call.kind === 'embedding';
  const chat = { messages: [{ role: 'user', content: id }], max_tokens: 50, stream: call.kind.includes('stream') };
  const body = JSON.stringify({ model: 'gpt-4o', ...(embeds ? { input: id } : chat) });
  const headers = {
    'content-type': 'application/json',
    'x-call': JSON.stringify({ ...call, key, worker: settings.worker }),
    connection: 'close', // or a slow worker could reuse a connection just as it expires
  };
  return send(`${settings.provider}/${embeds ? 'embeddings' : 'chat/completions'}`, { method: 'POST', body, headers });
}

// The children's queue stops last, or a parent would wait for another worker.
const stop = new AbortController();
await Promise.all([
  runstate.serve({ queues: [programs, leads] }).then(() => stop.abort()),
  runstate.serve({ queues: [childQueue], signal: stop.signal, handleSignals: false }),
]);
process.exit(0);
