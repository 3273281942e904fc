/** Clocks, timers and turns of the event loop. All values are in milliseconds. */

import { isDetached } from './call-state.js';
import { onAbort } from './signals.js';

const TIMER_MS_MAX = 2 ** 31 - 1; // a longer `setTimeout` fires immediately

const SLICE_MS = 50;

let turn: Promise<unknown> | undefined;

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

// --------------------------------------------------------------------- turns of the event loop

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

/** The client's fixed timers. They are not options: only the SDK's own tests change them, so read one where it is used. */
export const timings = {
  /** How long opening a connection may take. */
  connectMs: 1500,
  /** The timeout of a request's first attempt. */
  firstAttemptMs: 2500,
  /** How long a long poll waits before it checks that its host responds, and how long that check may take. */
  silenceCheckMs: 3500,
  /** The grace period after the timeout of a wait, for retries. */
  overtimeMs: 2000,
  /** How long the client resends an abandoned request, to learn what it must release. */
  orphanReplayMs: 2000,
  /** How long the end of the process, or closing the client, waits for a background task. */
  graceMs: 3000,
  /** How long a shutdown waits for the budget charges of unfinished handlers. */
  chargeWaitMs: 1000,
  /** The interval between reads of a run's state while a call is in progress. */
  runPollMs: 5000,
  /** For how long a meter relies on its list of the limits that are stored under its name. */
  storedLimitsMs: 10_000,
  /** The interval between checks whether running jobs were cancelled. */
  cancellationPollMs: 1500,
  /** How long an open long poll for cancellations is kept, because replacing it costs a new connection. */
  replaceWatchMs: 5000,
  /** The interval between checks whether a durable job can pause. */
  pauseCheckMs: 500,
  /** The interval between reads of a batch's spending, and of what its jobs wait for. */
  batchCheckMs: 1000,
  /** The interval between reads of a durable job's messages while it waits for other jobs. */
  messagePollMs: 5000,
  /** How long a durable job waits for other jobs before its worker suggests `pauseAfter`. */
  pauseHintMs: 60_000,
  /** How long a stream that nobody reads may hold up a step or a wait before the worker warns. */
  unreadStreamMs: 3000,
  /** How long a handler may make no call before the worker suspects that a limiter has lost its slots. */
  idleHandlerMs: 60_000,
  /** The longest interval between renewals of a lease, however long it is. */
  renewalMs: Infinity,
  /** A slower renewal suggests that the cluster is overloaded, so the client stretches its leases. */
  slowRenewalMs: 2000,
  /** The first pause within one round of tries at the payload store. */
  storeRetryMs: 100,
  /** The deadline of such a round, without the time for its transfer. */
  storeRoundMs: 30_000,
  /** The longest pause between two rounds. */
  storePauseMs: 30_000,
};
