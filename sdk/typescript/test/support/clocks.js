// Controls the client's clocks and timeouts, for tests that would otherwise depend on real time.

import { AsyncLocalStorage } from 'node:async_hooks';
import { rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { eventually, HANG_MS, openServers } from './server.js';

const TICK_MS = 20;
const PAUSE_MS = 5000; // as in chaos/harness/pauser.py

// Only the async context that has asked for a clock sees it, so other tests can run meanwhile.
const clocks = new AsyncLocalStorage();
const { now } = Date;
const { bigint } = process.hrtime;
Date.now = () => now() + (clocks.getStore()?.aheadMs ?? 0);
process.hrtime.bigint = () => clocks.getStore()?.monotonicNs ?? bigint();

/** Gives a test its own wall clock, by which the client measures the age of a grant. Call it before the first `await`. */
export function useWallClock() {
  const clock = { aheadMs: 0 };
  clocks.enterWith(clock);
  return clock;
}

/** Runs a task whose monotonic clock stops while the process is paused. The task must hold no lease. */
export function withSteadyClock(task) {
  const clock = { monotonicNs: bigint() };
  const ticker = setInterval(() => (clock.monotonicNs += BigInt(TICK_MS * 1e6)), TICK_MS);
  return clocks.run(clock, task).finally(() => clearInterval(ticker));
}

/** Holds back the timers of exactly `ms`, and returns a function that fires the oldest. No other test may run meanwhile. */
export function holdTimers(t, ms) {
  const { setTimeout } = globalThis;
  const held = [];
  t.mock.method(globalThis, 'setTimeout', (callback, delayMs, ...args) => {
    if (delayMs !== ms) return setTimeout(callback, delayMs, ...args);
    held.push(() => callback(...args));
    return setTimeout(() => {}, HANG_MS).unref();
  });
  return async () => (await eventually(() => held.shift()))();
}

let exemptTests = 0;

/** Exempts a test of a limit in real time from `pytest --pauses`. Await it before the test starts a server. */
export async function realTime(t, reason) {
  const folder = process.env.PAUSER_EXEMPTIONS;
  if (folder === undefined) return;
  t.diagnostic(`not paused: ${reason}`);
  // An exemption covers the whole process, so the concurrent tests go first.
  await sleep(TICK_MS);
  await eventually(() => openServers === 0);
  const file = join(folder, String(process.pid));
  if (exemptTests++ === 0) writeFileSync(file, '');
  t.after(() => {
    if (--exemptTests === 0) rmSync(file);
  });
  await sleep(PAUSE_MS + 1000); // a pause may have just begun
}
