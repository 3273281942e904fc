/**
 * The client's record of one lease.
 *
 * A lease is lost when the cluster rejects its token, or when 95% of its duration has passed since the last successful
 * renewal was first sent. The client therefore reports the loss before the lease can pass to another worker. A lost
 * lease never becomes valid again.
 *
 * With `outageGrace`, the lease of a job or a `once` call is lost only that much later, unless the cluster rejects it.
 */

import { isUnserved } from '../../codes.js';
import type { Config } from '../../config/config.js';
import { LeaseLostError, type RunstateError, StoppedError } from '../../errors.js';
import type { Background } from '../runtime/background.js';
import { callStorage } from '../runtime/call-state.js';
import { instant, now, timings } from '../runtime/clock.js';
import { debug, describeError } from '../runtime/log.js';
import { backoff, retry } from '../runtime/retry.js';
import { LinkedController } from '../runtime/signals.js';
import { expiryError, isFinal, type LeaseTerms } from './messages.js';
import type { RenewalThread } from './renewal-thread.js';
import { DEFAULT_SECONDS } from './renewer.js';
import { SharedLease } from './shared-state.js';

const RETRY_MS = 1000;
const ENDING_SHARE = 0.25; // fraction of a lease that its work needs in order to end; a healthy lease has more left
const LATE_RESULT_MS = 600_000; // how long a result is still offered after its lease was given up

const leases = callStorage<readonly Lease[]>();

/** The request fields that prove ownership of a lease of any kind. */
interface Proof {
  token: string;
  claimKey?: string;
  onceKey?: string;
}

export interface Grant extends LeaseTerms {
  /** Names the resource in messages, such as `claim 'file:a'`. */
  label: string;
  /** Distinguishes this lease from all others. */
  identity: string;
  proof: Proof;
  /** The expiry that the server reported, in RFC 3339 format. */
  expiresAt: string;
  /** How long its work continues after the deadline, while the lease is renewed automatically. */
  graceMs?: number | undefined;
}

/** What a lease needs from the client that holds it. */
interface LeaseOwner {
  config: Config;
  thread: RenewalThread;
  background: Background;
  warn(message: string): void;
  /** Called when the lease is lost or has ended. */
  forget(): void;
}

export class Lease {
  readonly label: string;
  readonly identity: string;
  readonly spaceId: string;
  readonly proof: Proof;
  readonly #owner: LeaseOwner;
  readonly #id: number;
  readonly #shared = new SharedLease();
  readonly #controller = new LinkedController();
  readonly #graceMs: number;
  #seconds: number;
  #automatic: boolean;
  #announced: boolean;
  #finishing = 0;
  #ended = false;
  #lostAt = Infinity;
  #reason: RunstateError | undefined;

  /** A `provisional` lease is trusted from now. The caller must `confirm` it before any work relies on it. */
  constructor(owner: LeaseOwner, grant: Grant, provisional: boolean) {
    const { spaceId, renewal, seconds, automatic } = grant;
    const sentAt = provisional ? instant() : grant.sentAt;
    this.label = grant.label;
    this.identity = grant.identity;
    this.spaceId = spaceId;
    this.proof = grant.proof;
    this.#owner = owner;
    this.#graceMs = grant.graceMs ?? 0;
    this.#seconds = seconds ?? DEFAULT_SECONDS;
    this.#automatic = automatic;
    this.#announced = !provisional;
    this.#shared.trust(sentAt, this.#seconds);
    this.#shared.markChecked();
    this.#updateGrace();
    this.#shared.expiresAt = Date.parse(grant.expiresAt);
    const { renewalMs, slowRenewalMs } = timings;
    const terms = { spaceId, renewal, seconds, sentAt, automatic, renewalMs, slowRenewalMs };
    this.#id = owner.thread.track(owner.config, terms, this.#shared, (reason) => this.onLost(reason));
  }

  /** Aborts with a `LeaseLostError` when the lease is lost. */
  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  get expiresAt(): Date {
    return new Date(this.#shared.expiresAt);
  }

  /** Whether the lease was given back, so that it can no longer be lost. */
  get ended(): boolean {
    return this.#ended;
  }

  /** Whether the request that gives the lease back is under way. */
  get isFinishing(): boolean {
    return this.#finishing > 0;
  }

  get graceMs(): number {
    return this.#shared.graceMs;
  }

  /** How long its work could go on without the cluster, or 0 if it has no grace. */
  get graceLeftMs(): number {
    return this.graceMs === 0 || this.#ended || this.isLost ? 0 : this.#shared.untilLostMs;
  }

  /** How long its work can wait and still end in time. That is infinite once the lease has ended or is lost. */
  get spareMs(): number {
    return this.#ended || this.isLost ? Infinity : this.#shared.untilLostMs - 1000 * this.#seconds * ENDING_SHARE;
  }

  /** Whether its work continues although another worker may have taken over. */
  get isInGrace(): boolean {
    return this.graceLeftMs > 0 && this.#shared.remainingMs <= 0;
  }

  /** Whether the holder must stop. This is accurate even while the event loop is blocked. */
  get isLost(): boolean {
    if (!this.signal.aborted && !this.#ended && this.#finishing === 0 && this.#shared.isLost) {
      const { thread, config } = this.#owner;
      thread.poll();
      const blocked = thread.blockedMs > config.maxBlockedMs;
      const { uncheckedMs } = this.#shared;
      const expiry = { automatic: this.#automatic, blocked, seconds: this.#seconds, uncheckedMs };
      this.onLost(this.#reason ?? expiryError(expiry, thread.client(config).removal));
    }
    return this.signal.aborted;
  }

  /** The error of a lease that is lost. Its `cause` is the reason. */
  get lostError(): LeaseLostError {
    return this.signal.reason as LeaseLostError;
  }

  /** Whether the lease was lost because its run ended. The cluster then accepts a result until the lease expires. */
  get lostWithRun(): boolean {
    return this.isLost && isEndOfRun(this.lostError.cause as RunstateError);
  }

  throwIfLost(): void {
    if (this.isLost) throw this.lostError;
  }

  /** Starts or stops automatic renewal. */
  setAutomatic(automatic: boolean): void {
    if (automatic === this.#automatic) return;
    this.#automatic = automatic;
    this.#updateGrace();
    this.#owner.thread.setAutomatic(this.#id, automatic);
  }

  /**
   * Renews a provisional lease to establish its deadline, and throws the renewal's error.
   *
   * Returns false if the lease was lost here in the meantime, as after a pause. The cluster may still count it.
   */
  async confirm(): Promise<boolean> {
    const error = await this.#owner.thread.renew(this.#id, undefined);
    if (error !== undefined) throw error;
    this.#announced = !this.isLost;
    this.#updateGrace();
    return this.#announced;
  }

  /** Renews the lease now. `seconds` also sets the duration of later renewals. */
  async renew(seconds?: number): Promise<void> {
    this.throwIfLost();
    if (this.#ended) return;
    const error = await this.#owner.thread.renew(this.#id, seconds);
    if (error === undefined) this.#seconds = seconds ?? this.#seconds;
    this.throwIfLost();
    if (error !== undefined && !(isFinal(error) && (this.#ended || this.#finishing > 0))) throw error;
  }

  /**
   * Sends the request that gives the lease back, and ends the lease if it succeeds.
   *
   * Renewal continues in the meantime, in case the request must outlast an outage. A renewal that follows the request
   * is rejected, so only the request's own response shows whether the lease was lost.
   */
  async finish<T>(send: () => Promise<T>): Promise<T> {
    this.#finishing++;
    try {
      const result = await send();
      this.end();
      return result;
    } catch (error) {
      if (!(error instanceof LeaseLostError)) throw error;
      this.lose(this.#reason ?? error);
      this.end();
      throw this.signal.aborted ? this.lostError : error;
    } finally {
      if (--this.#finishing === 0 && this.#reason !== undefined) this.onLost(this.#reason);
    }
  }

  /**
   * Like `finish`, for a request that carries a result. It is retried through an outage until the lease is lost.
   *
   * This then throws, and goes on offering a result from before the loss in the background.
   */
  async record<T>(send: () => Promise<T>): Promise<T> {
    const wasValid = !this.isLost;
    let last: unknown; // unlike the loss, it says whether the result may have been recorded
    try {
      return await retry(() => this.finish(send), {
        when: (error) => isUnserved((last = error)),
        delayMs: () => RETRY_MS,
        signal: this.signal,
        onRetry: (error) =>
          this.#owner.warn(`failed to record the completion of ${this.label}: ${describeError(error)}`),
      });
    } catch {
      if (wasValid && isUnserved(last)) this.#offerResult(send);
      throw last;
    }
  }

  #offerResult(send: () => Promise<unknown>): void {
    this.end(); // so that no nack overtakes the result
    this.#owner.warn(`the result of ${this.label} is not recorded yet, so the client keeps trying in the background`);
    this.#owner.background.spawn(async () => {
      try {
        await this.offerLate(send);
        debug('recorded the result of %s after its lease was given up', this.label);
      } catch (error) {
        this.#owner.warn(`failed to record the result of ${this.label}, so it may run again: ${describeError(error)}`);
      }
    });
  }

  /**
   * Sends what the work produced before the lease was lost, and retries through an outage for ten minutes after the loss.
   *
   * Without a leader, the cluster's lease clock stands still, so it may accept the token for much longer than the client.
   */
  offerLate<T>(send: () => Promise<T>): Promise<T> {
    return retry(send, { when: isUnserved, delayMs: backoff(RETRY_MS), until: this.#lostAt + LATE_RESULT_MS });
  }

  /** Marks the lease as given back. */
  end(): void {
    this.#ended = true;
    this.#stop();
  }

  /** Aborts the signal, unless the lease has ended. */
  lose(reason: RunstateError): void {
    if (this.#ended || this.signal.aborted) return;
    this.#lostAt = now();
    this.#stop();
    const fields = { code: reason.code, status: 409, cause: reason };
    this.#controller.abort(new LeaseLostError(`${this.label} was lost: ${reason.message}`, fields));
  }

  /** Logs a loss and aborts the signal. While the lease is being given back, that response decides instead. */
  onLost(reason: RunstateError): void {
    this.#reason ??= reason;
    if (this.#finishing > 0 || this.#ended || this.signal.aborted) return;
    if (this.#automatic && this.#announced && !isEndOfRun(this.#reason))
      this.#owner.warn(`${this.label} was lost: ${this.#reason.message}`);
    this.lose(this.#reason);
  }

  /** Only running work has grace. None may begin under a provisional lease that is past its deadline. */
  #updateGrace(): void {
    this.#shared.graceMs = this.#automatic && this.#announced ? this.#graceMs : 0;
  }

  #stop(): void {
    this.#owner.thread.end(this.#id);
    this.#owner.forget();
  }
}

/** Such a loss is routine: every `gather` that has enough results ends the run of its remaining jobs. */
function isEndOfRun(reason: RunstateError): boolean {
  return reason instanceof StoppedError || reason.message.includes('run has ended');
}

// --------------------------------------------------------------------- the leases of the current async context

/** Runs the work that holds a lease. */
export function underLease<T>(lease: Lease, work: () => T): T {
  return leases.run([...(leases.getStore() ?? []), lease], work);
}

/** Returns how long the calling work could go on without the cluster, or 0 if it has no grace. */
export function graceLeftMs(): number {
  return Math.max(0, ...(leases.getStore() ?? []).map((lease) => lease.graceLeftMs));
}

/** Returns how long the calling work can wait and still end under its leases. That is infinite without any. */
export function spareMs(): number {
  return Math.min(...(leases.getStore() ?? []).map((lease) => lease.spareMs));
}
