/** The state that the renewal thread shares with the thread of the user's code, which can read it while it blocks. */

import { type Instant, now } from '../runtime/clock.js';

/** The fraction of a lease during which the holder may rely on it. */
export const VALID_SHARE = 0.95;

const [MONOTONIC_DEADLINE, WALL_DEADLINE, EXPIRES_AT, LOST, CHECKED_AT, GRACE] = [0, 1, 2, 3, 4, 5];

function allocate(count: number): BigInt64Array {
  return new BigInt64Array(new SharedArrayBuffer(count * 8));
}

/** The deadline of one lease. A lease that is lost never becomes valid again. */
export class SharedLease {
  constructor(readonly cells: BigInt64Array = allocate(6)) {}

  /** Trusts the lease for most of `seconds`, counted from `start`. */
  trust(start: Instant, seconds: number): void {
    const ms = seconds * 1000 * VALID_SHARE;
    this.#write(MONOTONIC_DEADLINE, start.monotonic + ms);
    this.#write(WALL_DEADLINE, start.wall + ms);
  }

  /** The time until the deadline, after which another worker may take over. */
  get remainingMs(): number {
    return Math.min(this.#read(MONOTONIC_DEADLINE) - now(), this.#read(WALL_DEADLINE) - Date.now());
  }

  /** How long the work continues after the deadline, unless the cluster rejects the lease. */
  get graceMs(): number {
    return this.#read(GRACE);
  }

  set graceMs(ms: number) {
    this.#write(GRACE, ms);
  }

  /** The time until the holder gives the lease up, unless a renewal succeeds. */
  get untilLostMs(): number {
    return this.remainingMs + this.graceMs;
  }

  get isLost(): boolean {
    if (this.untilLostMs <= 0) this.lose();
    return this.#read(LOST) === 1;
  }

  lose(): void {
    this.#write(LOST, 1);
  }

  /** Records that the lease was valid just now. The renewer does so at least every second. */
  markChecked(): void {
    this.#write(CHECKED_AT, Date.now());
  }

  /** The time since `markChecked`, by the wall clock so that suspend counts. */
  get uncheckedMs(): number {
    return Date.now() - this.#read(CHECKED_AT);
  }

  /** When the lease expires, in epoch milliseconds by the cluster's clock. */
  get expiresAt(): number {
    return this.#read(EXPIRES_AT);
  }

  set expiresAt(time: number) {
    this.#write(EXPIRES_AT, time);
  }

  #read(index: number): number {
    return Number(Atomics.load(this.cells, index));
  }

  #write(index: number, value: number): void {
    Atomics.store(this.cells, index, BigInt(Math.floor(value)));
  }
}

/** When the event loop of the user's code last ran. */
export class Heartbeat {
  static readonly INTERVAL_MS = 500;

  constructor(readonly cells: BigInt64Array = allocate(1)) {}

  beat(): void {
    Atomics.store(this.cells, 0, BigInt(Math.floor(now())));
  }

  get blockedMs(): number {
    return now() - Number(Atomics.load(this.cells, 0)) - Heartbeat.INTERVAL_MS;
  }
}

const [ARMED, FIRED, DISARMED] = [0n, 1n, 2n];

/** Decides atomically whether a watchdog fires or is disarmed first. */
export class SharedTrigger {
  constructor(readonly cells: BigInt64Array = allocate(1)) {}

  /** Returns false if it was already disarmed. */
  fire(): boolean {
    return Atomics.compareExchange(this.cells, 0, ARMED, FIRED) === ARMED;
  }

  /** Returns false if it has already fired. */
  disarm(): boolean {
    return Atomics.compareExchange(this.cells, 0, ARMED, DISARMED) !== FIRED;
  }
}
