/** A claim is a distributed lock: exclusive ownership of a key within a run, under a lease that the client renews. */

import { hasCode } from '../codes.js';
import { type Abortable, checkMs, checkOptions, checkWork } from '../config/arguments.js';
import type { Space } from '../core/session/space.js';
import { operation, type Wire } from '../core/transport/routes.js';
import { acquire, type Acquisition, isOverdue, type Resource } from '../limits/acquire.js';
import { checkLeaseSeconds, checkWait, HeldLease, runAndRelease } from './leases.js';

export interface ClaimOptions extends Abortable {
  /**
   * How long the key stays held if this process dies, from 1 to 3600. By default, it is
   * 30 seconds, or two minutes while the cluster is slow.
   */
  leaseSeconds?: number | undefined;
  /** Whether to join the key's FIFO wait queue if it has an owner. Defaults to false. */
  wait?: boolean | undefined;
  /** The maximum wait. Defaults to 30,000. */
  timeoutMs?: number | undefined;
}

/** The lease on an acquired claim. */
export class ClaimLease extends HeldLease {
  readonly key: string;

  /** @internal */
  constructor(acquisition: Acquisition<Wire<'ClaimGranted'>>) {
    super(acquisition);
    this.key = acquisition.granted.key;
  }
}

/** One key in a run. Returned by `run.claim(key)`. */
export class ClaimRef {
  readonly scopeId: string;
  readonly key: string;
  readonly #space: Space;

  /** @internal */
  constructor(space: Space, scopeId: string, key: string) {
    this.#space = space;
    this.scopeId = scopeId;
    this.key = key;
  }

  /**
   * Acquires the claim. The client renews the lease until it is released.
   *
   * @throws ConflictError The key has an owner and `wait` is false (code `CLAIM_HELD`).
   * @throws TimeoutError The key did not become free within `timeoutMs`.
   */
  async acquire(options: ClaimOptions = {}): Promise<ClaimLease> {
    checkOptions(options, ['leaseSeconds', 'wait', 'timeoutMs', 'signal'], 'claim');
    const acquisition = await acquire(this.#space, claim(this.scopeId, this.key), {
      leaseSeconds: checkLeaseSeconds(options.leaseSeconds),
      wait: checkWait(options.wait ?? false),
      timeoutMs: checkMs(options.timeoutMs ?? 30_000, 'timeoutMs'),
      isDefaultTimeout: options.timeoutMs === undefined,
      signal: options.signal,
    });
    return new ClaimLease(acquisition);
  }

  /** Like `acquire`, but returns `{ kind: 'busy' }` instead of throwing `ConflictError`. */
  async tryAcquire(options?: ClaimOptions): Promise<{ kind: 'acquired'; lease: ClaimLease } | { kind: 'busy' }> {
    try {
      return { kind: 'acquired', lease: await this.acquire(options) };
    } catch (error) {
      if (!hasCode(error, 'CLAIM_HELD')) throw error;
      return { kind: 'busy' };
    }
  }

  /**
   * Calls `fn` while holding the claim, and returns its result.
   *
   * @throws LeaseLostError The lease was lost. `lease.signal` aborts at once, and this is thrown when `fn` has ended.
   */
  async run<T>(fn: (lease: ClaimLease) => T, options?: ClaimOptions): Promise<Awaited<T>> {
    checkWork(fn, 'run');
    return runAndRelease(await this.acquire(options), fn);
  }
}

function claim(scopeId: string, key: string): Resource<Wire<'ClaimGranted'>> {
  const identity = (held: { claimId: string; generation: number }): string => `${held.claimId}:${held.generation}`;
  return {
    label: `claim '${key}'`,
    busyCode: 'CLAIM_HELD',
    target: { scopeId, claimKey: key },
    acquire: (fields) => operation('POST /claims', { body: { ...fields, scopeId, key } }),
    renew: ({ token }) => operation('POST /claims/{key}/renew', { params: { key }, body: { token } }),
    release: ({ token }, observation) =>
      operation('POST /claims/{key}/release', { params: { key }, body: { token, observation } }),
    identity,
    async holders(space) {
      const { claims } = await space.call('GET /claims', { query: { scopeId, key } });
      return claims.filter(({ state }) => state === 'HELD').map((held) => ({ ...held, identity: identity(held) }));
    },
    async isBlockedByOverdue(space, signal) {
      const { claims } = await space.call('GET /claims', { query: { scopeId, key }, signal });
      const now = await space.connection.transport.clusterTime(signal);
      return claims.some((held) => isOverdue(held, now));
    },
  };
}
