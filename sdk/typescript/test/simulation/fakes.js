// Stands in for the parts of Node that read a clock, draw at random, or depend on the garbage collector.

import { createHash } from 'node:crypto';

/** Returns the globals of time. `epochMs` is the wall clock when the loop's clock is at zero. */
export function fakeTime(loop, epochMs) {
  const now = () => Math.floor(epochMs + loop.nowMs);
  return {
    setTimeout: loop.setTimeout,
    setInterval: loop.setInterval,
    setImmediate: loop.setImmediate,
    clearTimeout: loop.clearTimer,
    clearInterval: loop.clearTimer,
    performance: { timeOrigin: epochMs, now: () => loop.nowMs },
    Date: new Proxy(Date, {
      construct: (_, fields) => (fields.length > 0 ? new Date(...fields) : new Date(now())),
      get: (_, name) => (name === 'now' ? now : Date[name]),
    }),
    AbortSignal: new Proxy(AbortSignal, {
      get: (_, name) => (name === 'timeout' ? (ms) => timeoutSignal(loop, ms) : AbortSignal[name]),
    }),
  };
}

function timeoutSignal(loop, ms) {
  const controller = new AbortController();
  loop.setTimeout(() => controller.abort(new DOMException('The operation timed out', 'TimeoutError')), ms);
  return controller.signal;
}

/** Returns the module `node:timers/promises`. */
export function fakeTimerPromises(loop) {
  return {
    setTimeout: (ms, value) => new Promise((resolve) => loop.setTimeout(resolve, ms, value)),
    setImmediate: (value) => new Promise((resolve) => loop.setImmediate(resolve, value)),
  };
}

/** Returns `Math` and the module `node:crypto`, whose random values follow from a seed. */
export function fakeChance(seed) {
  let draws = 0;
  const randomBytes = (size) => {
    draws += 1;
    return createHash('shake256', { outputLength: size }).update(`${seed} ${draws}`).digest();
  };
  const random = () => randomBytes(4).readUInt32BE() / 2 ** 32;
  const randomUUID = () => [4, 2, 2, 2, 6].map((size) => randomBytes(size).toString('hex')).join('-');
  return { Math: Object.create(Math, { random: { value: random } }), crypto: { createHash, randomBytes, randomUUID } };
}

/** Stands in for `WeakRef`, whose target would vanish at a time that no seed determines. */
export class StrongRef {
  #target;

  constructor(target) {
    this.#target = target;
  }

  deref() {
    return this.#target;
  }
}
