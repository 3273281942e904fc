/** The cases in TypeScript. `cases.py` describes them, `protocol.py` the protocol and `inputs.py` the same inputs. */
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import runstate, { Meter, NonRetryableError, Runstate, sse } from 'runstate-cluster-sdk';

const concurrency = 32;
const commands = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

async function exchange(seconds = 0) {
  console.log(JSON.stringify({ seconds, result: null }));
  return JSON.parse((await commands.next()).value);
}

async function rounds(work, prepare) {
  let seconds = 0;
  while ((await exchange(seconds))[0] === 'next') {
    await prepare?.();
    await exchange();
    const began = performance.now();
    await work();
    seconds = (performance.now() - began) / 1000;
  }
}

let numbers = 0;
const STEMS = ['word', 'tide', 'größe', 'river'];
const random = (below) => Math.floor(Math.random() * below);
const times = (length, make) => Array.from({ length }, (_, number) => make(number));
const name = () => `name-${numbers++}`;
const text = (words) => times(words, () => `${STEMS[random(4)]}${random(500)}`).join(' ');
const record = () => ({ id: numbers++, title: text(3), score: random(999) / 8, tags: ['a', 'b'] });
const records = (size) => times(size, record);
const echo = async (item) => item;

async function inOrder(items, call) {
  const results = [];
  for (const item of items) results.push(await call(item));
  return results;
}

const usage = { prompt_tokens: 99, completion_tokens: 20 };

/** Returns a function that makes a metered model call, which `respond` answers. */
function model(respond) {
  const meter = new Meter(name(), { budget: '100000', prices: { mock: { input: '1', output: '1' } }, fetch: respond });
  return (request) =>
    meter.fetch('https://provider.invalid/v1/chat/completions', {
      method: 'POST',
      headers: { 'content-type': 'application/json' },
      body: JSON.stringify({ model: 'mock', max_tokens: 100, ...request }),
    });
}

async function callTool() {
  const call = { id: name(), type: 'function', function: { name: 'search', arguments: `{"q": "${text(1)}"}` } };
  const message = { role: 'assistant', content: 'Let me look.', tool_calls: [call] };
  return Response.json({ model: 'mock', choices: [{ message, finish_reason: 'tool_calls' }], usage });
}

async function streamWords(tokens) {
  const chunks = times(tokens, () => ({ choices: [{ index: 0, delta: { content: `${text(1)} ` } }] }));
  chunks.push({ choices: [{ index: 0, delta: {}, finish_reason: 'stop' }], usage });
  const events = [...chunks.map((chunk) => JSON.stringify({ model: 'mock', ...chunk })), '[DONE]'];
  const body = ReadableStream.from(events.map((data) => Buffer.from(`data: ${data}\n\n`)));
  return new Response(body, { headers: { 'content-type': 'text/event-stream' } });
}

function conversation(turns) {
  const call = model(callTool);
  const search = runstate.step(async () => text(70), { name: name() });
  return async () => {
    const messages = [{ role: 'user', content: 'Go.' }];
    for (let turn = 0; turn < turns; turn++) {
      const [{ message }] = (await (await call({ messages })).json()).choices;
      const [tool] = message.tool_calls;
      messages.push(message, { role: 'tool', tool_call_id: tool.id, content: await search(tool.function.arguments) });
    }
  };
}

async function serving(queues, work) {
  const stop = new AbortController();
  const worker = runstate.serve({ queues, signal: stop.signal });
  const result = await work();
  stop.abort();
  await worker;
  return result;
}

async function waitUntilPaused(job) {
  for (let state; (state = (await job.status()).state) !== 'delayed'; await sleep(20)) {
    assert(['waiting', 'running'].includes(state), state);
  }
}

const timeCalls = (call, size) => rounds(() => inOrder(records(size), call));
const timeServed = (queue, work) => serving([queue], () => rounds(work));

function timeJob(work, size, ...others) {
  const agent = runstate.agent(name(), async (items) => void (await work(items)));
  return serving([agent, ...others], () => rounds(() => agent(records(size))));
}

const cases = {
  startup() {
    const program = ['--input-type=module', '--eval', "import 'runstate-cluster-sdk'"];
    return rounds(() => execFileSync(process.execPath, program, { cwd: import.meta.dirname }));
  },

  send(size) {
    const queue = runstate.queue(name(), echo);
    return timeCalls((item) => queue.send(item), size);
  },

  gather(size) {
    const queue = runstate.queue(name(), echo, { concurrency });
    return timeServed(queue, async () => {
      const items = records(size);
      assert.deepEqual(await queue.gather(items), items);
    });
  },

  subagents(size) {
    const agent = runstate.agent(name(), echo, { concurrency });
    return timeJob((items) => agent.gather(items), size, agent);
  },

  steps(size) {
    const step = runstate.step(echo, { name: name() });
    return timeJob((items) => inOrder(items, step), size);
  },

  turns: (size) => timeJob(conversation(size), 1),

  async resume(size) {
    const converse = conversation(size);
    let reached = Promise.withResolvers();
    async function handle() {
      await converse();
      reached.resolve();
      await runstate.receive('never');
    }
    const agent = runstate.agent(name(), handle, { replayTimeout: '10m' });
    const job = await agent.send(null);
    async function wake() {
      reached = Promise.withResolvers();
      await job.wake();
      await reached.promise;
    }
    await serving([agent], async () => {
      await reached.promise;
      await rounds(wake, () => waitUntilPaused(job));
      await waitUntilPaused(job);
    });
  },

  stream(size) {
    const call = model(() => streamWords(size));
    async function handle(content) {
      await (await call({ messages: [{ role: 'user', content }], stream: true })).text();
    }
    const answer = runstate.agent(name(), handle, { stream: true });
    return timeServed(answer, async () => {
      const pieces = await Array.fromAsync((await answer.send(name())).stream(), (piece) => piece.text);
      assert.equal(pieces.join('').split(' ').length, size + 1);
    });
  },

  async sse(size) {
    const writeParts = async () => void times(size, (n) => runstate.part(`note ${n}`, (write) => write(text(20))));
    const agent = runstate.agent(name(), writeParts, { stream: true });
    const job = await agent.send(null);
    await serving([agent], () => job.result());
    await rounds(async () => {
      const body = await new Response(sse(job, { format: 'ai-sdk' })).text();
      assert(body.split('data:').length > size);
    });
  },

  messages(size) {
    const receiveAll = () => inOrder(Array(size), () => runstate.receive('note'));
    const agent = runstate.agent(name(), async () => (await receiveAll()).length);
    return timeServed(agent, async () => {
      const job = await agent.send(record());
      await inOrder(records(size), (item) => job.send('note', item));
      assert.equal(await job.result(), size);
    });
  },

  questions(size) {
    const agent = runstate.agent(name(), (item) => runstate.ask(item), { concurrency });
    return timeServed(agent, async () => {
      const jobs = await inOrder(records(size), (item) => agent.send(item));
      let asked;
      while ((asked = await agent.questions()).length < size) await sleep(10);
      await inOrder(asked, (question) => question.answer(true));
      await inOrder(jobs, async (job) => assert(await job.result()));
    });
  },

  async check_replay(size) {
    const title = runstate.step(async (item, number) => `${item.title} ${number}`, { name: 'title' });
    const review = async (item) => runstate.ask(await inOrder([0, 1, 2, 3, 4], (number) => title(item, number)));
    const agent = runstate.agent(name(), review, { concurrency });
    const jobs = await Promise.all(records(size).map((item) => agent.send(item)));
    await serving([agent], () => inOrder(jobs, waitUntilPaused));
    await rounds(async () => assert((await runstate.checkReplay({ queues: [agent], progress: false })).ok));
  },

  async failed(size) {
    const fail = (item) => Promise.reject(new NonRetryableError(item.title));
    const queue = runstate.queue(name(), fail, { concurrency: 4 * concurrency });
    await serving([queue], () => queue.gather(records(size), { returnExceptions: true }));
    await rounds(async () => assert.equal((await queue.failed()).length, size));
  },

  once: (size) => timeCalls(runstate.once(echo, { name: name() }), size),

  async claims(size) {
    const run = await new Runstate().scopes.join(name());
    await timeCalls(() => run.claim(name()).run(async () => {}), size);
  },

  quotas(size) {
    const limited = runstate.limit(name(), echo, { max: 1_000_000, per: 'minute' });
    return timeCalls(runstate.slots(name(), limited, { max: 10 }), size);
  },

  budgets: (size) =>
    timeCalls(runstate.budget(name(), echo, { reserve: 0.02, cost: () => 0.01, limit: 1_000_000 }), size),

  events: (size) =>
    rounds(async () => {
      const type = name();
      const items = records(size);
      await inOrder(items, (item) => runstate.emit(type, item));
      for await (const event of runstate.events({ types: [type], after: 'start' })) {
        if (event.data.id === items.at(-1).id) break;
      }
    }),

  timers: (size) => timeCalls(() => runstate.sleep(name(), { until: new Date() }), size),

  barriers: (size) => timeCalls(() => runstate.together(name(), 1), size),

  runs: (size) =>
    rounds(async () => {
      const parent = runstate.child(name());
      await inOrder(Array(size), () => parent.child('request', { key: name(), tags: { customer: name() } }).runId());
      await parent.stop();
    }),

  values(size) {
    const queue = runstate.queue(name(), echo);
    const rows = records(size);
    return timeServed(queue, async () => assert.equal((await queue({ name: name(), rows })).rows.length, size));
  },

  payloads: (size) => cases.values(size),
};

for (;;) {
  const [feature, size] = await exchange();
  await cases[feature](size);
}
