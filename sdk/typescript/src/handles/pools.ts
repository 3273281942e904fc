/** A pool (`permit` in the HTTP API) is a distributed semaphore, shared by all workers in a space. */

import { hasCode } from '../codes.js';
import { type Abortable, checkCount, checkMs, checkOptions, checkWork } from '../config/arguments.js';
import { describeRef, type Keyed, keyOption, type ResourceRef, withId } from '../core/resources/lookup.js';
import { remove, update } from '../core/resources/resource-settings.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { acquire, type Acquisition } from '../limits/acquire.js';
import { poolSlots } from '../limits/capacity.js';
import { checkLeaseSeconds, checkWait, HeldLease, runAndRelease } from './leases.js';

export type PoolSettings = Wire<'PoolDeclared'>;
export type PoolStatus = Wire<'PoolView'>;

export interface PoolOptions extends Abortable, Keyed {
  /** The number of slots, which are acquired atomically. Defaults to 1. */
  units?: number | undefined;
  /**
   * How long the slots stay held if this process dies, from 1 to 3600. By default, it is
   * 30 seconds, or two minutes while the cluster is slow.
   */
  leaseSeconds?: number | undefined;
  /** Whether to join the pool's FIFO wait queue if the slots are not available. Defaults to true. */
  wait?: boolean | undefined;
  /** The maximum wait. Defaults to 60,000. */
  timeoutMs?: number | undefined;
}

/** Creates, updates and deletes the pools of a space. Available as `rs.pools`. */
export class PoolsAPI {
  readonly #space: Space;

  /** @internal */
  constructor(space: Space) {
    this.#space = space;
  }

  /** Creates a pool if it does not exist. Throws `ConflictError` if it exists with a different capacity. */
  async ensure(name: string, options: { capacity: number }): Promise<PoolSettings> {
    const units = checkCount(checkOptions(options, ['capacity'], 'pools.ensure').capacity, 'capacity');
    return this.#space.call('PUT /permits/by-name/{name}', { params: { name }, body: { units } });
  }

  /** Changes the number of slots for all workers at once. Current holders keep their slots. */
  async update(name: string, options: { capacity: number }): Promise<PoolSettings> {
    const units = checkCount(checkOptions(options, ['capacity'], 'pools.update').capacity, 'capacity');
    return update(this.#space, 'permits', name, { units });
  }

  /** Deletes a pool. Throws `ConflictError` while a client holds or waits for slots, or a queue or job requires it. */
  delete(name: string): Promise<void> {
    return remove(this.#space, 'permits', name);
  }
}

/** The lease on acquired slots. */
export class PoolLease extends HeldLease {
  /** The ID of the grant, as listed in the pool's status. */
  readonly grantId: string;
  readonly units: number;

  /** @internal */
  constructor(acquisition: Acquisition<Wire<'UnitsGranted'>>) {
    super(acquisition);
    this.grantId = acquisition.granted.grantId;
    this.units = acquisition.granted.units;
  }
}

/** One run's access to a pool. Returned by `run.pool(name)`. */
export class PoolRef {
  readonly scopeId: string;
  readonly #space: Space;
  readonly #pool: ResourceRef;

  /** @internal */
  constructor(space: Space, scopeId: string, pool: ResourceRef) {
    this.#space = space;
    this.scopeId = scopeId;
    this.#pool = pool;
  }

  /**
   * Acquires slots. The client renews the lease until it is released.
   *
   * @throws ConflictError The slots are not available and `wait` is false (code `CAPACITY_UNAVAILABLE`).
   * @throws TimeoutError The slots did not become available within `timeoutMs`.
   */
  async acquire(options: PoolOptions = {}): Promise<PoolLease> {
    const { signal } = checkOptions(options, ['units', 'key', 'leaseSeconds', 'wait', 'timeoutMs', 'signal'], 'pool');
    const units = checkCount(options.units ?? 1, 'units');
    const settings = {
      leaseSeconds: checkLeaseSeconds(options.leaseSeconds),
      wait: checkWait(options.wait ?? true),
      timeoutMs: checkMs(options.timeoutMs ?? 60_000, 'timeoutMs'),
      isDefaultTimeout: options.timeoutMs === undefined,
      signal,
    };
    const key = keyOption(options);
    return withId(this.#space, 'permits', this.#pool, signal, async (permitId) => {
      const slots = poolSlots(`pool ${describeRef(this.#pool)}`, permitId, this.scopeId, units, key);
      return new PoolLease(await acquire(this.#space, slots, settings));
    });
  }

  /** Acquires slots if they are available now, and no other client is waiting. */
  async tryAcquire(
    options: Omit<PoolOptions, 'wait' | 'timeoutMs'> = {},
  ): Promise<{ kind: 'acquired'; lease: PoolLease } | { kind: 'capacity-unavailable' }> {
    checkOptions(options, ['units', 'key', 'leaseSeconds', 'signal'], 'tryAcquire');
    try {
      return { kind: 'acquired', lease: await this.acquire({ ...options, wait: false }) };
    } catch (error) {
      if (!hasCode(error, 'CAPACITY_UNAVAILABLE')) throw error;
      return { kind: 'capacity-unavailable' };
    }
  }

  /**
   * Calls `fn` while holding slots, and returns its result.
   *
   * @throws LeaseLostError The lease was lost. `lease.signal` aborts at once, and this is thrown when `fn` has ended.
   */
  async run<T>(fn: (lease: PoolLease) => T, options?: PoolOptions): Promise<Awaited<T>> {
    checkWork(fn, 'run');
    return runAndRelease(await this.acquire(options), fn);
  }

  /** Returns the pool's capacity, usage and current holders, or those of one key. */
  async status(options: Keyed = {}): Promise<PoolStatus> {
    const key = keyOption(checkOptions(options, ['key'], 'status'));
    return withId(this.#space, 'permits', this.#pool, undefined, (permitId) =>
      this.#space.call('GET /permits/{permitId}', { params: { permitId }, query: { key } }),
    );
  }
}
