// A simulated worker: a fresh evaluation of a bundle, which gets its own globals and modules as parameters.
//
// All workers share the host's realm. In a `vm` context of their own, the errors and objects that Node creates would fail
// the SDK's `instanceof` and `isDeepStrictEqual`.

import { EventEmitter } from 'node:events';
import { createRequire } from 'node:module';
import { format, inspect } from 'node:util';
import { compileFunction } from 'node:vm';
import { EventLoop } from './event-loop.js';
import { fakeChance, fakeTime, fakeTimerPromises, StrongRef } from './fakes.js';
import { Network } from './network.js';
import { fakeThreads } from './threads.js';

const requireReal = createRequire(import.meta.url);
const compiled = new Map(); // by their sources: the bundle, and the SDK's renewal thread

export class Process {
  #loop = new EventLoop();
  #outputs = [];
  #network = new Network((message) => this.#outputs.push(message));
  #globals;
  #modules;

  /** Its first pass evaluates `source`, which finds `argument` in `process.argv[2]`. */
  constructor(source, { argument, seed, epochMs }) {
    const chance = fakeChance(seed);
    const log = (...parts) => this.#outputs.push({ kind: 'log', text: `${format(...parts)}\n` });
    this.#globals = {
      ...fakeTime(this.#loop, epochMs),
      Math: chance.Math,
      WeakRef: StrongRef,
      console: { error: log, warn: log, info: log, log },
      fetch: this.#network.fetch,
      process: this.#fakeProcess(argument, log),
    };
    // A copy, because the SDK also keeps state there.
    this.#globals.globalThis = { ...this.#globals };
    this.#modules = {
      'node:crypto': chance.crypto,
      'node:http': { Agent: requireReal('node:http').Agent, request: this.#network.request },
      'node:timers/promises': fakeTimerPromises(this.#loop),
    };
    const evaluate = (code, threads) => this.#evaluate(code, threads);
    this.#loop.setImmediate(evaluate, source, fakeThreads(this.#loop, evaluate));
  }

  /** Runs one pass of its event loop, and returns the reply that host.js describes. */
  async runPass(nowMs, inputs) {
    const arrivals = inputs.map((message) => () => this.#receive(message));
    await this.#loop.runPass(nowMs, arrivals);
    return { outputs: this.#outputs.splice(0), dueMs: this.#loop.dueMs };
  }

  /** Reports an error that would have ended a real process. */
  crash(error) {
    this.#outputs.push({ kind: 'crash', text: inspect(error) });
  }

  #receive(message) {
    if (message.kind !== 'signal') {
      this.#network.receive(message);
      return;
    }
    const isHandled = this.#globals.process.emit(message.name);
    if (!isHandled) this.#globals.process.exit();
  }

  #evaluate(source, threads) {
    const modules = { ...this.#modules, 'node:worker_threads': threads };
    const require = (name) => {
      // The optional peer dependencies would keep their state from one run to the next.
      if (!name.startsWith('node:')) throw new Error(`Cannot find module '${name}'`);
      return modules[name] ?? requireReal(name);
    };
    const scope = { ...this.#globals, require, __filename: 'simulated.js' };
    if (!compiled.has(source)) {
      compiled.set(source, compileFunction(`'use strict';${source}`, Object.keys(scope), { filename: 'simulated.js' }));
    }
    compiled.get(source)(...Object.values(scope));
  }

  #fakeProcess(argument, log) {
    return Object.assign(new EventEmitter(), {
      argv: ['node', 'simulated.js', JSON.stringify(argument)],
      env: {},
      versions: process.versions,
      hrtime: { bigint: () => BigInt(Math.round(this.#loop.nowMs * 1e6)) },
      nextTick: process.nextTick,
      emitWarning: log,
      exit: () => this.#outputs.push({ kind: 'exit' }),
    });
  }
}
