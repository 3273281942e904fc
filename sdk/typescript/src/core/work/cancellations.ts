/**
 * Detects cancelled deliveries and ended runs sooner than renewals would.
 *
 * One long poll covers a client's work in a space. Periodic reads cover the rest: work that is younger than the poll, and
 * all work if the cluster has refused the poll. If both fail, renewal still finds the loss.
 *
 * These requests run on the program's event loop, because a signal cannot abort while that is blocked. In blocking code,
 * `throwIfLost()` therefore sees a cancellation only after the next renewal.
 */

import { LeaseLostError, UnavailableError } from '../../errors.js';
import { attach, detach } from '../runtime/call-state.js';
import { now, sleep, timings, uniform } from '../runtime/clock.js';
import { debug } from '../runtime/log.js';
import type { Connection } from '../session/session.js';
import type { Space } from '../session/space.js';
import { inSpace, operation, type Wire } from '../transport/routes.js';
import type { LeasedMessage } from './deliveries.js';

const IDS_MAX = 1000; // the server's limit for each list in a request
const POLL_MS = [25_000, 30_000] as const; // random, so that clients that start together drift apart
const RETRY_MS = 5000; // how long a poll's retries may outlast it
const REFUSED_MS = 60_000; // between a refusal and the next poll
const END_DELAY_MS = 1000; // a call whose job has finished the run should get its result before the signal aborts

/** A run that is watched while `isInUse`. `onEnd` gets its effective state, or null if it was purged. */
interface WatchedRun {
  id: string;
  isInUse: () => boolean;
  onEnd: (effective: string | null) => void;
}

/** A delivery, or the ID of a run. */
type Work = LeasedMessage | string;

const pollers = new WeakMap<Connection, Map<string, CancellationPoller>>();

/** Watches a delivery for cancellation, until the returned function is called. */
export function watchCancellation(received: LeasedMessage): () => void {
  const poller = pollerOf(received.space);
  poller.add(received);
  return () => poller.discard(received);
}

/** Returns the object that watches the client's deliveries and runs in a space. */
export function pollerOf(space: Space): CancellationPoller {
  const bySpace = pollers.getOrInsertComputed(space.connection, () => new Map());
  return bySpace.getOrInsertComputed(space.id, () => new CancellationPoller(space.pin()));
}

class CancellationPoller {
  readonly #space: Space;
  readonly #deliveries = new Set<LeasedMessage>();
  readonly #runs = new Map<object, WatchedRun>();
  #checking = false;
  #openPoll: AbortController | undefined;
  #covered = new Set<Work>();
  #startedAt = -Infinity;
  #refusedAt = -Infinity;

  constructor(space: Space) {
    this.#space = space;
  }

  add(received: LeasedMessage): void {
    this.#deliveries.add(received);
    this.#start();
  }

  discard(received: LeasedMessage): void {
    this.#deliveries.delete(received);
    this.#covered.delete(received);
  }

  /** Includes a run in later polls. Its owner must still read it periodically, unless `coversRun`. */
  addRun(owner: object, run: WatchedRun): void {
    this.#runs.set(owner, run);
    this.#start();
  }

  /** Whether the long poll will report the end of the owner's run. */
  coversRun(owner: object): boolean {
    const run = this.#runs.get(owner);
    return run !== undefined && this.#covered.has(run.id);
  }

  #start(): void {
    if (this.#checking) return;
    this.#checking = true;
    void detach(async () => {
      while (this.#deliveries.size + this.#runs.size > 0) {
        const earlier = new Set(this.#oldestWork().map(idOf));
        await sleep(timings.cancellationPollMs);
        await this.#check(earlier).catch(logFailure);
      }
      this.#checking = false;
    });
  }

  async #check(earlier: Set<string>): Promise<void> {
    for (const each of this.#deliveries) if (each.lease.ended || each.lease.signal.aborted) this.discard(each);
    for (const [owner, run] of this.#runs) if (!run.isInUse()) this.#runs.delete(owner);
    if (this.#openPoll === undefined) this.#covered.clear();
    this.#updatePoll(earlier);
    await this.#readUncovered();
  }

  /** Returns the work that fits into one poll. */
  #oldestWork(): Work[] {
    const runIds = new Set([...this.#runs.values()].map(({ id }) => id));
    return [...[...this.#deliveries].slice(0, IDS_MAX), ...[...runIds].slice(0, IDS_MAX)];
  }

  /** Starts a new poll if work that has lasted since the previous check has none. Shorter work is not worth one. */
  #updatePoll(earlier: Set<string>): void {
    if (now() < this.#refusedAt + REFUSED_MS) return;
    if (this.#openPoll !== undefined && now() < this.#startedAt + timings.replaceWatchMs) return;
    const work = this.#oldestWork();
    if (!work.some((each) => earlier.has(idOf(each)) && !this.#covered.has(each))) return;
    this.#openPoll?.abort();
    this.#openPoll = new AbortController();
    this.#covered = new Set(work);
    this.#startedAt = now();
    this.#waitForEnd(this.#openPoll.signal).catch(logFailure);
  }

  async #waitForEnd(signal: AbortSignal): Promise<void> {
    const holdMs = Math.round(uniform(...POLL_MS));
    const messageIds = this.#coveredDeliveries().map(idOf);
    const scopeIds = [...this.#covered].filter((each) => typeof each === 'string');
    const request = operation('POST /work/watch', { body: { messageIds, scopeIds, waitMs: holdMs } });
    const { connection, id } = this.#space;
    try {
      const { body } = await connection.transport.watch(inSpace(id, request), { holdMs, withinMs: RETRY_MS, signal });
      signal.throwIfAborted();
      const { messages, scopes } = body as Wire<'StoppedWork'>;
      rejectCancelled(this.#coveredDeliveries(), messages);
      if (scopes.length > 0) await sleep(END_DELAY_MS, signal);
      this.#openPoll = undefined;
      this.#reportEnded(scopes);
    } catch (error) {
      if (signal.aborted) return; // another poll has replaced it
      logFailure(error);
      if (!(error instanceof UnavailableError)) this.#refusedAt = now();
      this.#openPoll = undefined;
      this.#covered.clear();
      await this.#readUncovered(); // the last check relied on this poll
    }
  }

  #coveredDeliveries(): LeasedMessage[] {
    return [...this.#covered].filter((each) => typeof each !== 'string');
  }

  #reportEnded(scopes: Wire<'EndedScope'>[]): void {
    const states = new Map(scopes.map(({ scopeId, effective }) => [scopeId, effective]));
    for (const run of this.#runs.values()) {
      const state = states.get(run.id);
      if (state !== undefined && run.isInUse()) attach(() => run.onEnd(state));
    }
  }

  async #readUncovered(): Promise<void> {
    const uncovered = [...this.#deliveries].filter((each) => !this.#covered.has(each));
    while (uncovered.length > 0) {
      const some = uncovered.splice(0, IDS_MAX);
      const { messages } = await this.#space.call('POST /messages/cancellations', {
        body: { messageIds: some.map(idOf) },
        idempotencyKey: this.#space.newKey(), // never acknowledged, because the cluster stores no response for a read
        busyUntil: 0,
      });
      rejectCancelled(some, messages);
    }
  }
}

function idOf(work: Work): string {
  return typeof work === 'string' ? work : work.message.id;
}

function rejectCancelled(deliveries: LeasedMessage[], cancelled: Wire<'Cancellation'>[]): void {
  const leases = new Map(deliveries.map(({ message, lease }) => [message.id, lease]));
  for (const { messageId, message } of cancelled) {
    attach(() => leases.get(messageId)?.onLost(new LeaseLostError(message, { status: 409 })));
  }
}

function logFailure(error: unknown): void {
  debug('failed to check for cancelled work: %s', error);
}
