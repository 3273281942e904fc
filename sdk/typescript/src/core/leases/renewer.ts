/**
 * Renews leases and reports their loss. It normally runs in its own thread, so that a blocked event loop loses no lease.
 *
 * A lease is renewed after a third of its duration, with jitter. Renewals that are due at about the same time share one
 * request. A transient failure is retried until the lease is lost, and a rejection loses the lease immediately.
 *
 * After a slow renewal, a client stretches its leases for a while, so that an overloaded cluster gets fewer renewals.
 */

import type { MessagePort } from 'node:worker_threads';
import { InternalError, RunstateError } from '../../errors.js';
import { detach } from '../runtime/call-state.js';
import { clamp, type Instant, instant, now, startTimer, uniform } from '../runtime/clock.js';
import { debug, describeError } from '../runtime/log.js';
import { MemberExchange } from '../transport/endpoints.js';
import { batchResults, memberResponse, responseError } from '../transport/http.js';
import { inSpace, operation, type Operation, type Wire } from '../transport/routes.js';
import { type Reply, Transport } from '../transport/transport.js';
import {
  type Command,
  expiryError,
  isFinal,
  packError,
  type RenewerData,
  type Report,
  type TrackedTerms,
} from './messages.js';
import { Heartbeat, SharedLease, SharedTrigger, VALID_SHARE } from './shared-state.js';
import { startWatchdog } from './watchdog.js';

const BATCH_WINDOW_SHARE = 1 / 30; // fraction of a lease by which a renewal may be early to join a batch
const BATCH_OPERATIONS = 256;
const ATTEMPT_MS = { min: 250, max: 2500 }; // the first attempt of a renewal that a caller waits for
const STRAINED_MS = 120_000; // how long leases are stretched after a slow or failed renewal
const TICK_MS = { min: 10, max: 1000 }; // no timer counts time spent suspended, so the clocks are read regularly

/** The duration that the cluster grants if a request names none. */
export const DEFAULT_SECONDS = 30;
export const STRETCHED_SECONDS = 120;
/** The fraction of a lease after which it is renewed. */
export const RENEW_SHARE = 1 / 3;

interface Client {
  id: number;
  transport: Transport;
  members: MemberExchange;
  maxBlockedMs: number;
  /** Its renewals ask for stretched leases until this time. */
  strainedUntil: number;
  /** Explains why its renewals fail, if a node was removed or may have been. */
  removal?: string | undefined;
}

type Outcome = Reply<{ leaseExpiresAt: string }> | RunstateError;

/** A renewal in flight. `seconds` is the duration that it names, if any. */
interface Renewal {
  entry: Entry;
  seconds: number | undefined;
  request: Operation;
}

export class Renewer {
  readonly #port: MessagePort;
  readonly #heartbeat: Heartbeat;
  readonly #clients = new Map<number, Client>();
  readonly #entries = new Map<number, Entry>();
  readonly #watchdogs = new Map<number, () => void>();
  #timer: { at: number; cancel: () => void } | undefined;

  constructor({ port, heartbeat }: RenewerData) {
    this.#port = port;
    this.#heartbeat = new Heartbeat(heartbeat);
    port.on('message', (command: Command) => detach(() => this.#execute(command)));
  }

  #execute(command: Command): void {
    switch (command.type) {
      case 'connect': {
        const { clientId, config, maxBlockedMs } = command;
        const members = new MemberExchange((list) => this.#report({ type: 'members', clientId, list }));
        const transport = new Transport(config);
        transport.shareMembers(members);
        return void this.#clients.set(clientId, {
          id: clientId,
          transport,
          members,
          maxBlockedMs,
          strainedUntil: -Infinity,
        });
      }
      case 'members':
        return void this.#clients.get(command.clientId)!.members.accept(command.list);
      case 'track': {
        const client = this.#clients.get(command.clientId)!;
        const entry = new Entry(command.id, client, command.terms, new SharedLease(command.cells));
        this.#entries.set(entry.id, entry);
        return this.#watch(entry);
      }
      case 'watchdog': {
        const { transport } = this.#clients.get(command.clientId)!;
        const stop = startWatchdog(command.terms, new SharedTrigger(command.cells), this.#heartbeat, transport);
        return void this.#watchdogs.set(command.id, stop);
      }
      case 'automatic': {
        const entry = this.#entries.get(command.id);
        if (entry === undefined) return;
        entry.automatic = command.automatic;
        return this.#watch(entry);
      }
      case 'renew':
        return void this.#renewNow(command.id, command.seconds).then((error) => {
          this.#report({ type: 'renewed', callId: command.callId, error: error && packError(error) });
        });
      case 'end':
        this.#entries.delete(command.id);
        this.#watchdogs.get(command.id)?.();
        this.#watchdogs.delete(command.id);
    }
  }

  #report(report: Report): void {
    this.#port.postMessage(report);
  }

  /** Makes sure that a tick happens when the lease is due or reaches its deadline. */
  #watch(entry: Entry): void {
    const untilDue = entry.automatic ? entry.dueAt - now() : Infinity;
    const delay = clamp(Math.min(untilDue, entry.shared.untilLostMs), TICK_MS.min, TICK_MS.max);
    if (this.#timer !== undefined && this.#timer.at <= now() + delay) return;
    this.#timer?.cancel();
    this.#timer = { at: now() + delay, cancel: startTimer(delay, () => this.#tick()) };
  }

  #tick(): void {
    this.#timer = undefined;
    const due = new Map<Client, Map<string, Entry[]>>();
    const { blockedMs } = this.#heartbeat;
    for (const entry of this.#entries.values()) {
      const blocked = blockedMs > entry.client.maxBlockedMs;
      // A process that hangs gets no grace, because the cluster hands its work on.
      if (entry.shared.isLost || (blocked && entry.shared.remainingMs <= 0)) {
        const { automatic, duration, shared, client } = entry;
        const expiry = { automatic, blocked, seconds: duration.seconds, uncheckedMs: shared.uncheckedMs };
        this.#lose(entry, expiryError(expiry, client.removal));
        continue;
      }
      entry.shared.markChecked();
      if (entry.isDue) {
        entry.dueAt = blocked ? now() + Heartbeat.INTERVAL_MS : Infinity;
        if (!blocked) {
          const spaces = due.getOrInsertComputed(entry.client, () => new Map());
          spaces.getOrInsert(entry.terms.spaceId, []).push(entry);
        }
      }
      this.#watch(entry);
    }
    for (const entries of [...due.values()].flatMap((spaces) => [...spaces.values()])) {
      entries.sort((a, b) => a.timeoutMs - b.timeoutMs);
      while (entries.length > 0) void this.#renewBatch(entries.splice(0, BATCH_OPERATIONS));
    }
  }

  /** Renews a lease on request. `seconds` also sets the duration of later renewals. */
  async #renewNow(id: number, seconds: number | undefined): Promise<RunstateError | undefined> {
    const entry = this.#entries.get(id);
    if (entry === undefined) return undefined; // it has ended, or its loss was already reported
    if (seconds !== undefined) entry.duration.chosen ??= DEFAULT_SECONDS; // no stretch may overlap this renewal
    const renewal = entry.start(seconds);
    this.#watch(entry);
    const outcome = await this.#send<{ leaseExpiresAt: string }>(entry, renewal.request, 'request');
    if (seconds !== undefined && !(outcome instanceof RunstateError)) entry.duration.chosen = seconds;
    this.#apply(renewal, outcome);
    return outcome instanceof RunstateError ? outcome : undefined;
  }

  /** Renews leases of one client and space, within the timeout of the most urgent. */
  async #renewBatch(entries: Entry[]): Promise<void> {
    const renewals = entries.map((entry) => entry.start());
    const urgent = entries.reduce((best, entry) => (entry.timeoutMs < best.timeoutMs ? entry : best));
    const batch = operation('POST /batch', { body: { operations: renewals.map(({ request }) => request) } });
    const reply = await this.#send<Wire<'BatchResults'>>(urgent, batch, 'renew');
    if (reply instanceof RunstateError) return renewals.forEach((renewal) => this.#apply(renewal, reply));
    const results = batchResults(reply.body, renewals.length);
    renewals.forEach((renewal, index) => {
      const result = results?.[index];
      if (result === undefined) return this.#apply(renewal, new InternalError('failed to parse the batch response'));
      const body = result.body as { leaseExpiresAt: string };
      this.#apply(renewal, result.status < 400 ? { ...reply, body } : responseError(memberResponse(result)));
    });
  }

  async #send<Body>(
    { client, duration, terms, timeoutMs }: Entry,
    request: Operation,
    method: 'request' | 'renew',
  ): Promise<Reply<Body> | RunstateError> {
    const options = {
      withinMs: timeoutMs,
      ...(method === 'request' && { attemptMs: clamp(duration.seconds * 100, ATTEMPT_MS.min, ATTEMPT_MS.max) }),
      onRemoval: (explanation: string) => this.#explain(client, explanation),
    };
    const began = now();
    try {
      const reply = await client.transport[method](inSpace(terms.spaceId, request), options);
      if (reply.inDoubt || now() - began > terms.slowRenewalMs) client.strainedUntil = now() + STRAINED_MS;
      this.#explain(client, undefined);
      return reply as Reply<Body>;
    } catch (error) {
      return error instanceof RunstateError ? error : new InternalError(describeError(error));
    }
  }

  /** The other thread needs the explanation in advance, because it may notice an expiry first. */
  #explain(client: Client, explanation: string | undefined): void {
    if (explanation !== client.removal) this.#report({ type: 'removal', clientId: client.id, explanation });
    client.removal = explanation;
  }

  #apply({ entry, seconds }: Renewal, outcome: Outcome): void {
    if (!this.#entries.has(entry.id)) return;
    if (!(outcome instanceof RunstateError)) {
      entry.recordSuccess(seconds, outcome);
    } else if (isFinal(outcome)) {
      return this.#lose(entry, outcome);
    } else {
      debug('failed to renew %s: %s', entry.terms.renewal.path, outcome.message);
      entry.client.strainedUntil = now() + STRAINED_MS;
      entry.recordFailure(seconds);
    }
    this.#watch(entry);
  }

  #lose(entry: Entry, error: RunstateError): void {
    this.#entries.delete(entry.id);
    this.#report({ type: 'lost', id: entry.id, error: packError(error) }); // first, so that the reason is available
    entry.shared.lose();
  }
}

/** The renewal schedule of one lease. */
class Entry {
  readonly duration: LeaseDuration;
  automatic: boolean;
  /** When the next renewal is due. `Infinity` while one is in flight. */
  dueAt = Infinity;
  #sentAt: Instant;

  constructor(
    readonly id: number,
    readonly client: Client,
    readonly terms: TrackedTerms,
    readonly shared: SharedLease,
  ) {
    this.duration = new LeaseDuration(terms.seconds);
    this.automatic = terms.automatic;
    this.#sentAt = terms.sentAt;
    this.#schedule();
  }

  /** Whether an automatic renewal is due, or soon enough to join a batch. */
  get isDue(): boolean {
    return this.automatic && this.dueAt - this.duration.guaranteed * 1000 * BATCH_WINDOW_SHARE <= now();
  }

  /** The timeout of a renewal. In a grace period, each one gets at most the duration of the lease. */
  get timeoutMs(): number {
    const { remainingMs, untilLostMs } = this.shared;
    if (remainingMs >= ATTEMPT_MS.min) return remainingMs;
    return clamp(untilLostMs, ATTEMPT_MS.min, this.duration.seconds * 1000);
  }

  /** Records that a renewal is being sent, and returns it. It may shorten the lease even if no response arrives. */
  start(seconds = this.duration.toRequest(now() < this.client.strainedUntil)): Renewal {
    this.duration.noteSent(seconds);
    if (seconds !== undefined && this.shared.remainingMs > seconds * 1000 * VALID_SHARE) {
      this.shared.trust(instant(), seconds);
      if (this.dueAt !== Infinity) this.dueAt = Math.min(this.dueAt, now() + seconds * 1000 * RENEW_SHARE);
    }
    const { renewal } = this.terms;
    const request = { ...renewal, body: { ...(renewal.body as object), leaseSeconds: seconds } };
    return { entry: this, seconds, request };
  }

  recordSuccess(seconds: number | undefined, { sentAt, body, inDoubt }: Reply<{ leaseExpiresAt: string }>): void {
    this.duration.noteRenewed(seconds, inDoubt);
    // A response that comes after the deadline must not revive the lease.
    if (sentAt.monotonic >= this.#sentAt.monotonic && !this.shared.isLost) {
      this.#sentAt = sentAt;
      this.shared.expiresAt = Date.parse(body.leaseExpiresAt);
      this.shared.trust(sentAt, this.duration.guaranteed);
    }
    this.#schedule();
  }

  recordFailure(seconds: number | undefined): void {
    this.duration.noteFailed(seconds);
    this.dueAt = now() + clamp(this.shared.untilLostMs / 4, 50, 1000) * uniform(0.75, 1);
  }

  /** The interval ends before the deadline, also if an earlier renewal has lengthened the lease without moving that. */
  #schedule(): void {
    const intervalMs = Math.min(this.duration.guaranteed * 1000 * RENEW_SHARE, this.terms.renewalMs);
    this.dueAt = Math.min(this.#sentAt.monotonic + intervalMs * uniform(0.8, 1), now() + this.shared.remainingMs / 2);
  }
}

/**
 * Decides which duration each renewal of a lease names, and which one the holder may rely on.
 *
 * A renewal sets the lease's end to the duration that it names, or else to the last one that was named. A delayed renewal,
 * for example from a paused node, can be applied after later ones and shorten the lease.
 */
class LeaseDuration {
  /** The duration that the program chose. Without one, the lease can be stretched. */
  chosen: number | undefined;
  #guaranteed: number;
  /** The cluster's duration, or `undefined` while a change is unanswered. */
  #confirmed: number | undefined;
  /** The number of renewals in flight that name a duration. */
  #outstanding = 0;
  /** The shortest duration among those and the renewals that overlapped them. */
  #shortest: number;
  /** The shortest duration of a renewal whose copy may arrive at any time. */
  #doubted = Infinity;

  constructor(chosen: number | undefined) {
    this.chosen = chosen;
    this.#guaranteed = this.seconds;
    this.#confirmed = this.seconds;
    this.#shortest = this.seconds;
  }

  /** The duration while the lease is not stretched. */
  get seconds(): number {
    return this.chosen ?? DEFAULT_SECONDS;
  }

  /** The minimum duration, even if a delayed renewal still arrives. */
  get guaranteed(): number {
    return this.#guaranteed;
  }

  /**
   * Returns the duration that the next renewal names, or `undefined` if it keeps the previous one.
   *
   * A stretchable lease names a duration only to change it. Otherwise a delayed copy of any earlier renewal could shorten
   * the stretched lease, and another worker could take over while this one still relies on it.
   */
  toRequest(stretch: boolean): number | undefined {
    if (this.chosen !== undefined) return this.chosen;
    const canStretch = this.#doubted >= STRETCHED_SECONDS; // or a copy of its return to the default may still arrive
    const wanted = stretch && canStretch ? STRETCHED_SECONDS : DEFAULT_SECONDS;
    return wanted === this.#confirmed ? undefined : wanted;
  }

  /** Records that a renewal is being sent. With a duration, it may shorten the lease even without a response. */
  noteSent(seconds: number | undefined): void {
    if (seconds === undefined) return;
    this.#confirmed = undefined;
    this.#shortest = this.#outstanding > 0 ? Math.min(this.#shortest, seconds) : seconds;
    this.#guaranteed = Math.min(this.#guaranteed, seconds);
    this.#outstanding++;
  }

  /** Records a successful renewal. Of overlapping renewals the shortest counts, because it may be applied last. */
  noteRenewed(seconds: number | undefined, inDoubt: boolean): void {
    if (seconds === undefined) return;
    this.#outstanding--;
    if (inDoubt) this.#doubted = Math.min(this.#doubted, seconds);
    if (this.#outstanding === 0) this.#confirmed = seconds;
    this.#guaranteed = Math.min(this.#shortest, this.#doubted);
  }

  /** Records a renewal that has failed, and may still reach the cluster. */
  noteFailed(seconds: number | undefined): void {
    if (seconds === undefined) return;
    this.#outstanding--;
    this.#doubted = Math.min(this.#doubted, seconds);
  }
}
