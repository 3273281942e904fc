// Replaces the clocks, the timers, chance and the network of the whole process. Only a file in slow/ may use this.

import { setImmediate as nextTurn } from 'node:timers/promises';
import { resolveConfig } from '../../dist/config/config.js';
import { startTimer } from '../../dist/core/runtime/clock.js';
import { onAbort } from '../../dist/core/runtime/signals.js';
import { HttpClient, NoResponse } from '../../dist/core/transport/http.js';

export const NODES = ['http://leader.test', 'http://follower-1.test', 'http://follower-2.test'];
export const CONFIG = resolveConfig({ apiKey: 'rsk_1', spaceId: 's', endpoints: NODES });

/** Not `t.mock`, which would record each of the many calls. */
function replace(t, object, name, value) {
  const original = object[name];
  object[name] = value;
  t.after(() => (object[name] = original));
}

/** Returns a clock that starts at 0, and moves only in `advance`. */
export function useVirtualTime(t, seed = 0) {
  const timers = new Set();
  const clock = {
    now: 0,

    /** Runs the timers of the next `ms` in order, and calls `check` after each. */
    async advance(ms, check = () => {}) {
      const until = clock.now + ms;
      for (;;) {
        await nextTurn();
        check();
        let next;
        for (const timer of timers) if (timer.at <= until && !(next?.at <= timer.at)) next = timer;
        clock.now = next?.at ?? until;
        if (next === undefined) return;
        timers.delete(next);
        next.callback();
      }
    },
  };
  replace(t, globalThis, 'setTimeout', (callback, ms) => {
    const timer = { at: clock.now + Math.max(Math.ceil(ms), 1), callback, unref: () => timer };
    timers.add(timer);
    return timer;
  });
  replace(t, globalThis, 'clearTimeout', (timer) => timers.delete(timer));
  replace(t, process.hrtime, 'bigint', () => BigInt(clock.now) * 1_000_000n);
  replace(t, Date, 'now', () => clock.now);
  let state = seed;
  replace(t, Math, 'random', () => {
    state = (state + 0x6d2b79f5) | 0; // Mulberry32
    let mixed = Math.imul(state ^ (state >>> 15), state | 1);
    mixed ^= mixed + Math.imul(mixed ^ (mixed >>> 7), mixed | 61);
    return ((mixed ^ (mixed >>> 14)) >>> 0) / 2 ** 32;
  });
  return clock;
}

/** Passes every attempt to `serve`, with a function that sends the body of its response. */
export function useVirtualNetwork(t, serve) {
  replace(t, HttpClient.prototype, 'send', (attempt) => {
    const cleanups = [];
    return new Promise((resolve, reject) => {
      cleanups.push(startTimer(attempt.timeoutMs, () => reject(new NoResponse('no response'))));
      cleanups.push(onAbort(attempt.signal, reject));
      serve(attempt, (body) => resolve({ status: 200, headers: { 'x-raft-leader': NODES[0] }, body }));
    }).finally(() => cleanups.forEach((cleanup) => cleanup()));
  });
}
