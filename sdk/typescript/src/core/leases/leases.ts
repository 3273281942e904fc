/** The leases of one client. */

import type { Config } from '../../config/config.js';
import { LeaseLostError, UnavailableError } from '../../errors.js';
import type { Background } from '../runtime/background.js';
import { elapsedSince } from '../runtime/clock.js';
import { abortable } from '../runtime/signals.js';
import type { Transport } from '../transport/transport.js';
import { type Grant, Lease } from './lease.js';
import { type RenewalThread, renewalThread } from './renewal-thread.js';
import { DEFAULT_SECONDS } from './renewer.js';
import type { WatchdogTerms } from './watchdog.js';

export class Leases {
  readonly #config: Config;
  readonly #transport: Transport;
  readonly #warn: (message: string) => void;
  readonly #background: Background;
  readonly #held = new Map<string, Lease>();
  #lastThread: RenewalThread | undefined;
  #closed = false;

  constructor(config: Config, transport: Transport, warn: (message: string) => void, background: Background) {
    this.#config = config;
    this.#transport = transport;
    this.#warn = warn;
    this.#background = background;
  }

  /** Waits until leases can be renewed. Call it before acquiring, so that starting the thread uses no lease time. */
  async ready(signal?: AbortSignal): Promise<void> {
    const thread = await abortable(renewalThread(this.#warn), signal);
    if (thread !== this.#lastThread) this.#transport.shareMembers(thread.client(this.#config).members);
    this.#lastThread = thread;
    signal?.throwIfAborted();
  }

  /**
   * Starts tracking a lease.
   *
   * After a long poll, the time of the grant is unknown, so the lease is first renewed. This throws that renewal's error.
   * A `LeaseLostError` therefore means that the cluster no longer counts the lease, and the caller may acquire another.
   */
  async track(grant: Grant, signal?: AbortSignal): Promise<Lease> {
    const thread = await renewalThread(this.#warn);
    if (this.#closed) throw new UnavailableError(`failed to acquire ${grant.label}: the client was closed`);
    const provisional = elapsedSince(grant.sentAt) > ((grant.seconds ?? DEFAULT_SECONDS) * 1000) / 3;
    const forget = (): unknown => this.#held.get(grant.identity) === lease && this.#held.delete(grant.identity);
    const owner = { config: this.#config, thread, background: this.#background, warn: this.#warn, forget };
    const lease: Lease = new Lease(owner, grant, provisional);
    this.#held.set(grant.identity, lease);
    try {
      if (!provisional || (await abortable(lease.confirm(), signal))) return lease;
    } catch (error) {
      lease.end();
      throw error;
    }
    return this.track(grant, signal);
  }

  /** Starts a watchdog. Returns a function that disarms it, which returns false if the watchdog has fired. */
  async watchdog(terms: WatchdogTerms): Promise<() => boolean> {
    return (await renewalThread(this.#warn)).watchdog(this.#config, terms);
  }

  has(identity: string): boolean {
    return this.#held.has(identity);
  }

  /** Stops all renewals and reports every lease as lost. */
  close(): void {
    this.#closed = true;
    this.#held.forEach((lease) => lease.lose(new LeaseLostError('the client was closed')));
  }
}
