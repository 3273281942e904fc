/** The members that claims, pool slots and deliveries share. */

import { checkCount, show } from '../config/arguments.js';
import type { Lease } from '../core/leases/lease.js';
import { onAbort } from '../core/runtime/signals.js';
import { holding } from '../core/waits/deadlocks.js';
import { interruptible, regions, untilInterrupted } from '../core/work/regions.js';
import { ConfigError } from '../errors.js';
import type { Acquisition } from '../limits/acquire.js';

export function checkLeaseSeconds(leaseSeconds: number | undefined): number | undefined {
  return leaseSeconds === undefined ? undefined : checkCount(leaseSeconds, 'leaseSeconds', 1, 3600);
}

export function checkWait(wait: unknown): boolean {
  if (typeof wait === 'boolean') return wait;
  throw new ConfigError(`wait: must be true or false, not ${show(wait)}; set the maximum wait with timeoutMs`);
}

/** The state of a lease. */
export abstract class LeaseView {
  readonly #lease: Lease;

  /** @internal */
  constructor(lease: Lease) {
    this.#lease = lease;
  }

  /** Aborts with a `LeaseLostError` when the lease is lost. It cannot abort while the event loop is blocked. */
  get signal(): AbortSignal {
    return this.#lease.signal;
  }

  /** When the lease expires unless it is renewed, by the cluster's clock. */
  get expiresAt(): Date {
    return this.#lease.expiresAt;
  }

  /** Whether another worker may own the resource now or soon. This is accurate even in code that blocks. */
  get isLost(): boolean {
    return this.#lease.isLost;
  }

  /** Throws `LeaseLostError` if the lease is lost. Call this before a side effect that cannot be undone. */
  throwIfLost(): void {
    this.#lease.throwIfLost();
  }

  /**
   * Renews the lease now. Throws `LeaseLostError` if it is lost.
   *
   * @param leaseSeconds The duration of this renewal and all later ones. Defaults to the current duration.
   */
  async renew(leaseSeconds?: number): Promise<void> {
    await this.#lease.renew(checkLeaseSeconds(leaseSeconds));
  }
}

/** A lease on a claim or on pool slots. The client renews it in the background until it is released. */
export abstract class HeldLease extends LeaseView implements AsyncDisposable {
  /** A number for fencing, which increases with each new owner. */
  readonly generation: number;
  readonly #acquisition: Acquisition;

  /** @internal */
  constructor(acquisition: Acquisition) {
    super(acquisition.lease);
    this.#acquisition = acquisition;
    this.generation = acquisition.granted.generation;
    // A durable job that pauses runs no `finally` block.
    onAbort(regions.getStore()?.left, () => void acquisition.releaseQuietly());
  }

  /** Returns the secret token that proves ownership. An external system can ask the cluster whether it is valid. */
  token(): string {
    return this.#acquisition.granted.token;
  }

  /**
   * Releases the lease. It is safe to release a lease twice, or one that is lost.
   *
   * @param observation A JSON value of up to 64 KiB to record with the release.
   * @throws UnavailableError No node served the request in time. The client keeps retrying in the background.
   */
  release(observation?: unknown): Promise<void> {
    return this.#acquisition.release(observation);
  }

  /** Stops renewing the lease and lets it expire, without releasing it. */
  close(): void {
    this.#acquisition.lease.setAutomatic(false);
  }

  /** @internal */
  hold<T>(work: () => T): Promise<Awaited<T>> {
    return holding(this.#acquisition.lease, work);
  }

  /** Releases the lease at the end of an `await using` block. A failure is retried in the background. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.#acquisition.releaseQuietly();
  }
}

/** Calls `fn` and releases the lease. If the lease was lost in the meantime, this throws `LeaseLostError`. */
export function runAndRelease<L extends HeldLease, T>(lease: L, fn: (lease: L) => T): Promise<Awaited<T>> {
  return interruptible(async (): Promise<Awaited<T>> => {
    try {
      return await lease.hold(() => untilInterrupted(fn(lease)));
    } finally {
      const lost = lease.isLost;
      await lease[Symbol.asyncDispose]();
      if (lost) lease.throwIfLost();
    }
  });
}
