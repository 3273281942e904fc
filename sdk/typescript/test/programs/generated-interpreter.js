// Interprets generated programs. It is the TypeScript version of `Interpreter` in tests/generator/interpreter/worker.py.

import { AsyncResource } from 'node:async_hooks';
import runstate, { BudgetExceededError, Meter } from 'runstate-cluster-sdk';
import { Block } from './generated-blocks.js';
import { Branches, group } from './generated-branches.js';
import { Lead } from './generated-leads.js';
import { Job, jobs, ListedError, mix, OutageError, passingError } from './generated-nodes.js';

const TIMER = '2s';
const SLEEP = '300ms';
const VARIANTS = {
  keeping: { pauseAfter: null },
  pausing: { pauseAfter: 0.5 },
  shipped: {},
  impatient: { pauseAfter: 0.5, outageGrace: 0 },
  pooled: { pauseAfter: 0.5 }, // only Python has thread pools
  expiring: { pauseAfter: 0.5, ttl: 1 },
  partitioned: { pauseAfter: null, partition: (task) => task.request, perPartition: 1, slots: 'agents' },
};

/** The error of a `failing-effect` node. */
class EffectError extends Error {}

/** A queue that starts each task at once, in a context without a job. */
const outsideJobs = AsyncResource.bind((task) => task());

/** A queue with one slot. */
class NarrowQueue {
  #last = Promise.resolve();

  add(task) {
    this.#last = this.#last.then(() => outsideJobs(task));
  }
}

function textOf(content) {
  return Array.from(content.matchAll(/"content": ?"(\w+)"/g), (match) => match[1]).join('');
}

/** Defines the worker's queues. `settings` come from `worker_settings` in tests/generator/traces.py. */
export class Interpreter {
  queues = {};
  narrowQueue = new NarrowQueue();
  starts = 0;

  constructor(settings) {
    const { queueOptions } = settings;
    const hangTimeout = settings.hangSeconds ? `${settings.hangSeconds}s` : undefined;
    const act = (call) => this.act(call);
    runstate.configure({
      run: settings.run,
      timeout: hangTimeout,
      build: settings.build ?? undefined,
      leftovers: settings.leftovers,
    });
    this.settings = settings;
    this.meter = new Meter('openai', { budget: '1000', prices: { 'gpt-4o': { input: '2.50', output: '10' } } });
    this.once = runstate.once(act, { name: 'once', lease: queueOptions.lease });
    this.pay = runstate.budget('requests', act, { reserve: '0.01', limit: '100', by: 'request' });
    this.childQueue = runstate.queue('children', act, queueOptions);
    const options = {
      ...queueOptions,
      version: settings.version,
      replayTimeout: hangTimeout,
      backoff: settings.backoffSeconds ?? undefined,
      nonRetryable: [ListedError],
      label: (task) => `${task.request}/${task.agent.id}`,
    };
    for (const [name, own] of Object.entries(VARIANTS)) {
      this.declare(name, { ...options, ...own });
      const streaming = { stream: { reasoning: true, tools: ['look_up'] }, keepHistory: own.ttl ? undefined : '30d' };
      this.declare(`${name}-streaming`, { ...options, ...own, ...streaming });
    }
  }

  declare(name, options) {
    if (this.settings.queues.includes(name)) {
      this.queues[name] = runstate.agent(name, (task) => this.handle(task), options);
    }
  }

  /** Serves until SIGTERM. The children's queue stops last, or a parent would wait for another worker. */
  async serve() {
    const stop = new AbortController();
    const serving = [runstate.serve({ queues: Object.values(this.queues) }).then(() => stop.abort())];
    if (this.settings.queues.includes('children')) {
      serving.push(runstate.serve({ queues: [this.childQueue], signal: stop.signal, handleSignals: false }));
    }
    await Promise.all(serving);
  }

  handle(task) {
    const { request, agent, lead } = task;
    this.starts += 1;
    const job = new Job(request, agent, this.settings.worker, this.starts);
    job.note('started', `${agent.id}.${task.value}`);
    return jobs.run(job, async () => {
      try {
        if (this.settings.build) await runstate.step(() => {}, { name: this.settings.build })();
        let value = task.value ?? mix(request, runstate.jobVersion());
        if (lead) value = await new Lead(this, agent, value).askLead(lead);
        return `${agent.id}-${await this.runEach(agent.children, value)}`;
      } catch (error) {
        job.note('raised', agent.id, error.message);
        throw error;
      }
    });
  }

  run(node, value) {
    return node.queued
      ? runstate.callThrough(outsideJobs, () => this.runInPart(node, value))
      : this.runInPart(node, value);
  }

  /** Runs a node, inside its `part` block if it has one. */
  runInPart(node, value) {
    const job = jobs.getStore();
    if (!node.part || (node.part === 'fleeting' && job.start % 2)) return this.interpret(node, value);
    let text = `${node.id}.${value} ${node.part === 'changing' ? `in ${job.worker}.${job.start} ` : ''}`;
    return runstate.part(node.kind, async (write) => {
      try {
        write(text);
        const result = await this.interpret(node, value);
        write(result);
        text += result;
        return result;
      } finally {
        job.note('wrote', node.kind, text);
      }
    });
  }

  async interpret(node, value) {
    const { kind, id, children } = node;
    const tag = `${id}.${value}`;
    const call = { ...jobs.getStore().call(kind, tag), takes: node.takes };
    // For a call that its arguments identify, because an import changes a job's ID.
    const keyed = { ...call, owner: null };
    switch (kind) {
      case 'sequence':
        return this.runEach(children, value);
      case 'loop':
        return this.runEach([...children, ...children], value);
      case 'step':
        return this.step(node, () => this.runEach(children, value));
      case 'version':
        return this.run(children[this.settings.version === 2 && runstate.jobVersion() === 2 ? 1 : 0], value);
      case 'parallel':
        return new Branches(this, node, value).run();
      case 'effect':
      case 'failing-effect':
      case 'flaky-effect':
        try {
          return await this.step(node, () => this.act(call));
        } catch (error) {
          if (!(error instanceof EffectError)) throw error;
          return mix(error.message, 'error');
        }
      case 'paid':
        return this.step(node, () => this.pay(call));
      case 'guarded-paid':
        return this.step(node, () => this.payOrFallBack(call));
      case 'model':
      case 'down-model':
      case 'stream':
        return this.post(this.meter.fetch, call);
      case 'flaky-model': {
        const text = await this.post(this.meter.fetch, call);
        if (text !== mix(tag)) jobs.getStore().note('raised', tag); // the SDK must throw once the routine returns
        return text;
      }
      case 'checked-stream':
      case 'closed-stream':
      case 'cut-stream':
      case 'embedding':
      case 'failing-model': {
        const text = await (kind.endsWith('-stream') ? this.checkStream(call) : this.post(this.meter.fetch, call));
        return mix(text, await this.step(node, () => this.act({ ...call, kind: 'effect', tag: `${tag}.end` })));
      }
      case 'tool-stream':
        return this.startToolEarly(node, call);
      case 'ask':
        return this.ask(node, tag);
      case 'approval':
        await runstate.receive(`approve-${tag}`);
        return mix(tag);
      case 'receive':
        await this.step(node, () => this.act(call));
        return runstate.receive(id);
      case 'receive-any': {
        await this.step(node, () => this.act(call));
        const { topic, data } = await runstate.receiveAny(['idle', id], { timeout: '30d' });
        return topic === id ? data : topic;
      }
      case 'timer':
        return (await runstate.receive(node.closes ? tag : id, { timeout: TIMER, close: node.closes })) ?? mix(tag);
      case 'sleep':
        await runstate.sleep(tag, SLEEP);
        return value;
      case 'take':
        await runstate.take('calls');
        return value;
      case 'gather':
        return mix(...(await this.childQueue.gather(['a', 'b'].map((part) => ({ ...keyed, tag: `${tag}.${part}` })))));
      case 'plain':
        return this.post(fetch, call);
      case 'child':
        return this.childQueue(keyed);
      case 'once':
        return this.once(keyed);
      case 'emit':
        await runstate.emit('progress');
        return value;
      default:
        return new (Block.KINDS.has(kind) ? Block : Lead)(this, node, value).run();
    }
  }

  async runEach(nodes, value) {
    for (const node of nodes) value = await this.run(node, value);
    return value;
  }

  step({ kind, id, attempts = 1, is_hidden: isHidden }, body) {
    async function enter() {
      jobs.getStore().note('entered', id, runstate.context().key);
      try {
        return await body();
      } catch (error) {
        if (attempts > 1) jobs.getStore().note('raised', id); // the next try discards this one's tail
        throw error;
      }
    }
    const backoff = this.settings.backoffSeconds ?? undefined;
    const errors = [EffectError, ListedError, OutageError];
    return runstate.step(enter, { name: kind, attempts, backoff, errors, key: () => id, stream: !isHidden })();
  }

  async act(call) {
    const reply = await this.post(fetch, call, runstate.context().key);
    if (call.kind === 'failing-effect') throw new EffectError(call.tag);
    if (call.kind === 'flaky-effect' && reply !== mix(call.tag)) {
      jobs.getStore().note('threw', call.tag);
      throw passingError(call.tag);
    }
    return reply;
  }

  async ask(node, tag) {
    const notify = async (question) => {
      const call = { ...jobs.getStore().call(node.notify, `${question.data.tag}.notify`), question: question.id };
      if ((await this.act(call)) !== mix(call.tag)) throw new OutageError('the service is down');
    };
    const options = { timeout: node.seconds ?? undefined, notify: node.notify ? notify : undefined };
    const answer = (await runstate.ask({ tag }, options)) ?? 'late';
    jobs.getStore().note('got', tag, answer);
    return mix(tag, answer);
  }

  async payOrFallBack(call) {
    try {
      return await this.pay(call);
    } catch (error) {
      if (!(error instanceof BudgetExceededError)) throw error;
      return 'nothing-found';
    }
  }

  async checkStream(call) {
    let content = '';
    for await (const chunk of (await this.request(this.meter.fetch, call)).body) {
      if (call.kind === 'cut-stream') return '';
      if (content === '') await this.post(this.meter.fetch, { ...call, kind: 'model', tag: `${call.tag}.check` });
      if (call.kind === 'closed-stream') return '';
      content += Buffer.from(chunk).toString();
    }
    return textOf(content);
  }

  /** Calls a step after the first piece of a stream, and reads on meanwhile, as some frameworks do. */
  async startToolEarly(node, call) {
    const chunks = (await this.request(this.meter.fetch, { ...call, kind: 'stream' })).body.values();
    async function readOn(first) {
      let content = Buffer.from(first).toString();
      for await (const chunk of chunks) content += Buffer.from(chunk).toString();
      return textOf(content);
    }
    const { value: first } = await chunks.next();
    const tool = this.step(node, () => this.act({ ...call, kind: 'effect', tag: `${call.tag}.end` }));
    return mix(...(await group([readOn(first), tool])));
  }

  async post(send, call, key) {
    const response = await this.request(send, call, key);
    const content = await response.text();
    if (response.ok) return textOf(content);
    if (!content.includes('injected error')) throw new Error(`status ${response.status}: ${content}`);
    return mix(call.tag, 'error');
  }

  request(send, call, key = null) {
    const [id] = call.tag.split('.');
    const embeds = call.kind === 'embedding';
    const messages = [
      { role: 'user', content: id },
      { role: 'tool', tool_call_id: 'call_1', content: id }, // as in chaos/testbed/llm_provider/asides.py
      { role: 'tool', tool_call_id: 'call_2', content: 'PRIVATE' },
    ];
    const chat = { messages, max_tokens: 50, stream: call.kind.includes('stream') };
    const body = JSON.stringify({ model: 'gpt-4o', ...(embeds ? { input: id } : chat) });
    const headers = {
      'content-type': 'application/json',
      'x-call': JSON.stringify({ ...call, key, worker: this.settings.worker, start: jobs.getStore()?.start ?? 0 }),
      connection: 'close', // or a slow worker could reuse a connection just as it expires
    };
    return send(`${this.settings.provider}/${embeds ? 'embeddings' : 'chat/completions'}`, {
      method: 'POST',
      body,
      headers,
    });
  }
}
