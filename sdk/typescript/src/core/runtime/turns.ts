/** Waits for points of the event loop, at which work that became ready together can be handled together. */

import { now, sleep } from './clock.js';

const SLICE_MS = 50;

let turn: Promise<unknown> | undefined;

/** Resolves when the microtask queue has drained. */
export function drained(): Promise<unknown> {
  // A tick that is queued from a microtask runs after all microtasks.
  return new Promise((resolve) => queueMicrotask(() => process.nextTick(resolve)));
}

/** Resolves for all callers in one turn of the event loop together, even if separate timers or sockets woke them. */
export function nextTurn(): Promise<unknown> {
  return (turn ??= new Promise((resolve) => setImmediate(resolve)).finally(() => (turn = undefined)));
}

/** Starts functions that are ready together, and lets the event loop run between those that block it. */
export class TimeSlice {
  #began: number | undefined;
  #pause: Promise<unknown> | undefined;

  async run<T>(task: () => T): Promise<Awaited<T>> {
    while (now() - (this.#began ??= now()) > SLICE_MS) {
      // Two turns, so that the requests which wait for this one are sent first.
      await (this.#pause ??= nextTurn()
        .then(() => sleep(1))
        .then(() => (this.#began = this.#pause = undefined)));
    }
    return await task();
  }
}
