// Runs a program as a durable job with a mock provider, and replaces its worker halfway.

import assert from 'node:assert/strict';
import { it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { context, Meter, receive, RetryLater, step, TaskFailedError } from 'runstate-cluster-sdk';
import { decode } from '../../dist/durable/history/store.js';
import { forever, start } from '../queues/helpers.js';
import { aborted, BEFORE_EXPIRY_MS, deferred, eventually, HANG_SECONDS } from '../support/server.js';

/** For programs whose replay gets stuck. */
export const STUCK = { replayTimeout: 0.5 };

export class HttpError extends Error {}

const opening = (system, user) => [
  { role: 'system', content: system },
  { role: 'user', content: user },
];

/** Defines a test that gets a new scene. */
export function test(name, run) {
  it(name, async (t) => run(new Scene(await start(t)), t));
}

/** The world of one program. The provider numbers its replies: `draft-2` is the second, and its system prompt was `draft`. */
class Scene {
  /** Whether the second worker has taken over. A day has passed for it. */
  again = false;
  /** What the program did, with `'|'` at the change of workers. */
  effects = [];
  /** The paid calls of each worker. */
  paid = [0, 0];
  /** Resolves when `approval` has interrupted the attempt. */
  interrupted = deferred();
  #crashing = false;
  #seen = new Set();

  constructor(started) {
    Object.assign(this, started);
    this.meter = new Meter('llm', { rpm: 100_000, runstate: this.rs, fetch: (_, init) => this.#provide(init) });
  }

  act = step((note) => (this.effects.push(note), `did ${note}`), { name: 'act' });
  work = step((name, ms) => sleep(ms, name), { name: 'work' });
  flaky = step(
    (note) => {
      this.effects.push(`try ${note}`);
      if (this.firstTime('flaky')) throw new RangeError('no answer');
    },
    { name: 'flaky' },
  );

  get today() {
    return this.again ? 'Today is Tuesday.' : 'Today is Monday.';
  }

  firstTime(what) {
    return !this.#seen.has(what) && Boolean(this.#seen.add(what));
  }

  /** Waits for a message, in a wrapper whose signal shows the interrupt while other work is still running. */
  approval(pause = () => receive('ok')) {
    const wait = () => (aborted(context().signal).then(this.interrupted.resolve), pause());
    return this.rs.slots('approvals', wait, { max: 1 })();
  }

  /** Stops here if this is the first worker, which is then killed. */
  async crash() {
    if (this.again) return;
    this.#crashing = true;
    await forever();
  }

  async #provide({ body, headers, signal }) {
    const { messages, tools } = JSON.parse(body);
    if (headers.has('down')) return Response.json({}, { status: 503 });
    this.paid[Number(this.again)]++;
    const text = `${messages[0].content.split(' ')[0]}-${this.paid[0] + this.paid[1]}`;
    if (headers.has('hang')) await this.crash();
    if (headers.has('delay')) await sleep(Number(headers.get('delay')), undefined, { signal });
    const message = { role: 'assistant', content: text };
    if (tools?.[0].function.name === 'act' && messages.filter(({ role }) => role === 'tool').length < 3) {
      const called = { name: 'act', arguments: JSON.stringify({ note: text }) };
      message.tool_calls = [{ id: `call_${text}`, type: 'function', function: called }];
    }
    const usage = { prompt_tokens: 5, completion_tokens: 5 };
    return Response.json({ choices: [{ message, finish_reason: 'stop' }], usage });
  }

  /** The provider can be `down`, `hang` until the crash, or `delay` its reply. */
  async chat(messages, { tool, path = '/v1', signal, ...headers } = {}) {
    const tools = tool && [{ type: 'function', function: { name: tool } }];
    const response = await this.meter.fetch(`http://provider.test${path}/chat/completions`, {
      method: 'POST',
      body: JSON.stringify({ model: 'gpt-4o', messages, tools }),
      headers: Object.entries(headers).filter(([, value]) => value),
      signal,
    });
    if (!response.ok) throw new HttpError(`status ${response.status}`);
    return (await response.json()).choices[0].message;
  }

  async ask(system, user = 'ticket', options = {}) {
    return (await this.chat(opening(system, user), options)).content;
  }

  /** Runs a tool loop that acts three times. */
  async agent(user, { compact = false, dated = true } = {}) {
    const date = dated ? this.today : '';
    let messages = opening(`${user} ${date}`, user);
    for (let message; (message = await this.chat(messages, { tool: 'act' })).tool_calls;) {
      const [call] = message.tool_calls;
      const content = await this.act(JSON.parse(call.function.arguments).note);
      messages.push(message, { role: 'tool', tool_call_id: call.id, content });
      if (compact && messages.length > 4) {
        const summary = await this.ask(`summary ${date}`, JSON.stringify(messages.slice(1)));
        [compact, messages] = [false, opening(`${user} ${date}`, summary)];
      }
    }
  }

  /** Defines the program's queue, or replaces its definition. With `isAgent`, it has the defaults of `agent`. */
  define(program, { isAgent = false, ...given } = {}) {
    const options = { attempts: 4, backoff: 0, ...given };
    if (isAgent) return this.rs.agent('tickets', program, options);
    return this.rs.queue('tickets', program, { durable: true, ...options });
  }

  async start(program, options) {
    const queue = this.define(program, options);
    this.job = await queue.send('x');
    return queue;
  }

  /** Returns the text of each record's body. */
  async bodies() {
    const { records } = await this.server.http('GET', `/tasks/${this.job.id}/steps?bodies=true`);
    return records.filter(({ body }) => body).map(({ body }) => JSON.stringify(decode(body)));
  }

  async #isDelayed() {
    return (await this.job.status()).state === 'delayed';
  }

  /**
   * Fails a wait before a replay timeout or an expired lease would rescue a stuck job. Each second of the limit includes
   * a request, so a pause of this process or of the server uses up only one.
   */
  async #unlessStuck(wait) {
    const ended = wait.then(() => true);
    for (let seconds = 0; seconds < BEFORE_EXPIRY_MS / 1000; seconds++) {
      if (await Promise.race([ended, sleep(1000, false, { ref: false })])) return wait;
      await this.server.http('GET', `/tasks/${this.job.id}`);
    }
    throw new Error(`job ${this.job.id} is stuck`);
  }

  /** Runs the job until it waits. */
  async pause() {
    const worker = this.serve({ shutdownTimeout: HANG_SECONDS }, this.rs);
    await this.#unlessStuck(eventually(() => this.#isDelayed()));
    await worker.stop();
  }

  /** Returns the job's result, or the text of its failure. */
  async finish() {
    const worker = this.serve({ shutdownTimeout: HANG_SECONDS }, this.rs);
    try {
      return await this.#unlessStuck(this.job.result({ timeout: HANG_SECONDS }));
    } catch (error) {
      if (!(error instanceof TaskFailedError)) throw error;
      return `failed: ${error.message}`;
    } finally {
      await worker.stop();
    }
  }

  /** Runs a program on one worker. */
  async run(program, options) {
    await this.start(program, options);
    return this.finish();
  }

  /** Returns what a program saw when it ran, which must be what it saw when it was replayed. */
  async runTwice(program, options = {}) {
    const seen = [];
    const restartOnce = async () => {
      if (seen.push(await program()) === 1) throw new RetryLater(0);
    };
    assert.equal(await this.run(restartOnce, { attempts: 1, ...options }), null);
    assert.deepEqual(seen[1], seen[0]);
    return seen[0];
  }

  /** Kills the first worker at `crash`, once `after` calls have ended, or when the job waits for approval. */
  async restart(program, { after = 0, approve = false, ...options } = {}) {
    await this.start(program, options);
    const worker = this.serve({}, this.rs);
    await eventually(() => (approve ? this.#isDelayed() : this.#crashing));
    await eventually(async () => (await this.job.steps()).filter(({ state }) => state !== 'started').length >= after);
    await worker.stop();
    this.again = true;
    this.effects.push('|');
    if (approve) await this.job.send('ok', true);
    return this.finish();
  }
}
