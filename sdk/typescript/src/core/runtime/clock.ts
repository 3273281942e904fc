/** Clocks and timers. All values are in milliseconds. */

import { isDetached } from './detached.js';
import { onAbort } from './signals.js';

const TIMER_MS_MAX = 2 ** 31 - 1; // a longer `setTimeout` fires immediately

/** A reading of both clocks. The monotonic clock stops during suspend, and the wall clock can be set back. */
export interface Instant {
  monotonic: number;
  wall: number;
}

let offsetMs: number | undefined;

/** Returns the monotonic time. Two threads can compare it only after `alignClock`. */
export function now(): number {
  return threadTime() + (offsetMs ?? 0);
}

/** Under Bun and Deno, this starts at zero in each thread. */
function threadTime(): number {
  return Number(process.hrtime.bigint() / 1000n) / 1000;
}

/**
 * Makes this thread's `now()` follow that of another thread, given an earlier reading of it.
 *
 * This clock is then behind the other by the age of the freshest reading, and never ahead. A deadline that it computes
 * therefore never comes too late for the other thread.
 */
export function alignClock(reading: number): void {
  offsetMs = Math.max(offsetMs ?? -Infinity, reading - threadTime());
}

export function instant(): Instant {
  return { monotonic: now(), wall: Date.now() };
}

/** Returns the time since an instant, by the clock that has advanced more. Suspend therefore counts. */
export function elapsedSince(start: Instant): number {
  return Math.max(now() - start.monotonic, Date.now() - start.wall);
}

/** Returns a random number from `low` to `high`. */
export function uniform(low: number, high: number): number {
  return low + Math.random() * (high - low);
}

export function clamp(value: number, low: number, high: number): number {
  return Math.min(Math.max(value, low), high);
}

/** Like `setTimeout`, for a delay of any length. Returns a function that cancels the timer. */
export function startTimer(ms: number, callback: () => void): () => void {
  let timer: NodeJS.Timeout;
  const arm = (left: number): void => {
    timer = left > TIMER_MS_MAX ? setTimeout(arm, TIMER_MS_MAX, left - TIMER_MS_MAX) : setTimeout(callback, left);
    if (isDetached()) timer.unref();
  };
  arm(Math.max(Math.ceil(ms), 0));
  return () => clearTimeout(timer);
}

/**
 * Like `startTimer`, for the timeout of an I/O operation.
 *
 * After the event loop was blocked, timers run before sockets are read. A timer that is late therefore grants a grace
 * period, so that a response which has arrived does not count as missing.
 */
export function startIoTimer(ms: number, callback: () => void): () => void {
  let cancel: () => void;
  const arm = (delay: number, graces: number): void => {
    const due = now() + delay;
    cancel = startTimer(delay, () => (graces > 0 && now() - due > 50 ? arm(250, graces - 1) : callback()));
  };
  arm(ms, 4);
  return () => cancel();
}

/** Resolves after a delay, or rejects when the signal aborts. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve, reject) => {
    const cancel = startTimer(ms, () => {
      remove();
      resolve();
    });
    const remove = onAbort(signal, (reason) => {
      cancel();
      reject(reason);
    });
  });
}

/** Waits for detached work, and keeps the process alive meanwhile unless the caller is detached too. */
export function keepAlive<T>(promise: Promise<T>): Promise<T> {
  return promise.finally(startTimer(Infinity, () => {}));
}

/** Waits until a promise settles, for `ms` at most. */
export async function waitAtMost(promise: Promise<unknown>, ms: number): Promise<void> {
  let cancel = (): void => {};
  const timeout = new Promise<void>((resolve) => (cancel = startTimer(ms, resolve)));
  await Promise.race([promise.catch(() => {}), timeout]);
  cancel();
}
