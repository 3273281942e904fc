// The event loop of a simulated worker, on the simulator's clock.

import { AsyncResource } from 'node:async_hooks';

/** Returns a function that calls `callback` in the present async context, as Node does for timers and sockets. */
export function inContext(callback) {
  const resource = new AsyncResource('simulated');
  return (...args) => resource.runInAsyncScope(callback, undefined, ...args);
}

/** Runs callbacks as real immediates, so that Node drains the ticks and microtasks after each. */
function runPhase(callbacks) {
  if (callbacks.length === 0) return undefined;
  for (const callback of callbacks) setImmediate(callback);
  return new Promise(setImmediate);
}

/** A timer, a port or a socket. References have no effect, because a worker runs until it exits or is killed. */
export const UNREFERENCED = {
  ref() {
    return this;
  },
  unref() {
    return this;
  },
};

export class EventLoop {
  /** The monotonic time. It stands still during a pass. */
  nowMs = 0;
  #timers = new Set();
  #immediates = [];

  /** The time of the next pass if nothing arrives, or null. */
  get dueMs() {
    if (this.#immediates.length > 0) return this.nowMs;
    return this.#timers.size > 0 ? Math.min(...Array.from(this.#timers, (timer) => timer.dueMs)) : null;
  }

  /** Runs Node's phases once: the timers, the callbacks of what has arrived, and the immediates. */
  async runPass(nowMs, arrivals) {
    this.nowMs = nowMs;
    const due = [...this.#timers].filter((timer) => timer.dueMs <= nowMs).sort((a, b) => a.dueMs - b.dueMs);
    await runPhase([...due.map((timer) => () => this.#fire(timer)), ...arrivals]);
    await runPhase(this.#immediates.splice(0));
  }

  setTimeout = (callback, ms, ...args) => this.#addTimer(() => callback(...args), ms, false);

  setInterval = (callback, ms, ...args) => this.#addTimer(() => callback(...args), ms, true);

  clearTimer = (timer) => {
    this.#timers.delete(timer);
  };

  setImmediate = (callback, ...args) => {
    this.#immediates.push(inContext(() => callback(...args)));
  };

  #addTimer(callback, ms, repeats) {
    const delayMs = Math.max(ms || 0, 1);
    const timer = { ...UNREFERENCED, callback: inContext(callback), delayMs, repeats, dueMs: this.nowMs + delayMs };
    this.#timers.add(timer);
    return timer;
  }

  #fire(timer) {
    if (!this.#timers.has(timer)) return; // an earlier callback of this pass has cleared it
    if (timer.repeats) timer.dueMs = this.nowMs + timer.delayMs;
    else this.#timers.delete(timer);
    timer.callback();
  }
}
