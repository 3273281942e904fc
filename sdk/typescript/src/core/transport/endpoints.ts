/**
 * Chooses the node for each attempt.
 *
 * The leader is preferred when it is known, so that most requests need no forwarding. A node that fails is skipped for
 * a backoff period that doubles with each consecutive failure.
 *
 * A leader that this client cannot reach may be healthy, so the other nodes keep naming it. Each attempt there costs a
 * timeout. The client therefore avoids a node after a timeout, for a period that also doubles, while another node serves.
 *
 * Responses list the cluster's members, as in `X-Raft-Members: n1=http://a:7070, n2`. With discovery, their URLs are
 * nodes too. A configured node stays even after it was removed from the cluster, as a last resort.
 */

import { isDeepStrictEqual } from 'node:util';
import { now, uniform } from '../runtime/clock.js';

const BACKOFF_MIN_MS = 100;
const BACKOFF_MAX_MS = 2000;
const AVOID_MIN_MS = 2000;
const AVOID_MAX_MS = 30_000;
const FOLLOWER_MS = { min: 60_000, max: 120_000 }; // how long a client keeps a follower
const REFUSALS_BEFORE_NOTICE = 4; // under a second of backoff
const LOCAL_HOSTS = ['127.0.0.1', 'localhost', '[::1]'];

const ENTRY = /^([^\s=]+)(?:=(https?:\/\/[^\s?#@]+))?/i;

export interface Endpoint {
  readonly url: string;
  readonly origin: string;
  failures: number;
  backoffUntil: number;
  avoidedUntil: number;
  /** Whether the last attempt got no response. */
  unreachable: boolean;
  /** How the client knows that the node was removed: from its own last response, or from a list of members. */
  removed: 'reported' | 'unlisted' | undefined;
}

function newEndpoint(url: string): Endpoint {
  return {
    url,
    origin: new URL(url).origin,
    failures: 0,
    backoffUntil: 0,
    avoidedUntil: 0,
    unreachable: false,
    removed: undefined,
  };
}

export class Endpoints {
  all: readonly Endpoint[];
  readonly #configured: readonly Endpoint[];
  readonly #discover: ((url: string) => boolean) | undefined;
  #exchange = new MemberExchange(() => {});
  #members: MemberList | undefined;
  #header: { text: string; complete: boolean } | undefined;
  #preferred: Endpoint;
  #leader: Endpoint | undefined; // as last reported
  #follower: Endpoint | undefined;
  #followerUntil = 0;
  #mayBeStopped: boolean;

  /** `urls` has at least one entry. `discover` turns discovery on, and returns whether a new URL can be used. */
  constructor(urls: readonly string[], discover?: (url: string) => boolean) {
    this.all = this.#configured = urls.map(newEndpoint);
    this.#discover = discover;
    this.#preferred = this.all[0]!;
    this.#mayBeStopped = urls.every((url) => LOCAL_HOSTS.includes(new URL(url).hostname));
  }

  /** Records how an attempt ended. Returns true, one time, when a local cluster has refused every connection so far. */
  seemsStopped(refused: boolean): boolean {
    this.#mayBeStopped &&= refused;
    if (!this.#mayBeStopped || this.all.some(({ failures }) => failures < REFUSALS_BEFORE_NOTICE)) return false;
    this.#mayBeStopped = false;
    return true;
  }

  /** Returns the best node that is neither in `tried` nor in backoff. */
  pick(tried: ReadonlySet<Endpoint>): Endpoint | undefined {
    this.#followMembers();
    const time = now();
    const isReady = (endpoint: Endpoint): boolean => !tried.has(endpoint) && endpoint.backoffUntil <= time;
    const preferred = this.#preferred;
    if (isReady(preferred) && !preferred.removed && this.all.includes(preferred)) return preferred;
    let ready = this.all.filter(isReady);
    if (ready.some(({ removed }) => !removed)) ready = ready.filter(({ removed }) => !removed);
    const unavoided = ready.filter(({ avoidedUntil }) => avoidedUntil <= time);
    if (unavoided.length > 0) ready = unavoided;
    // A random choice spreads the clients of a dead node over the others.
    return ready[Math.floor(Math.random() * ready.length)];
  }

  /**
   * Returns a healthy follower, if one is known.
   *
   * It stays the same for a while, so that its connection is reused. It is then drawn again, or a node that has been away
   * would never get its share of the clients back.
   */
  pickFollower(): Endpoint | undefined {
    this.#followMembers();
    if (this.#leader === undefined) return undefined;
    // A node that has failed may still be catching up after its backoff.
    const since = now() - AVOID_MAX_MS;
    const followers = this.all.filter((each) => each !== this.#leader && !each.removed);
    const healthy = followers.filter(({ failures, backoffUntil }) => !failures || backoffUntil < since);
    if (this.#follower === undefined || !healthy.includes(this.#follower) || now() >= this.#followerUntil) {
      this.#follower = healthy[Math.floor(Math.random() * healthy.length)];
      this.#followerUntil = now() + uniform(FOLLOWER_MS.min, FOLLOWER_MS.max);
    }
    return this.#follower;
  }

  /** Returns the node whose backoff ends first. */
  soonest(): Endpoint {
    return this.all.reduce((best, endpoint) => (endpoint.backoffUntil < best.backoffUntil ? endpoint : best));
  }

  /** Clears the node's backoff, and prefers the leader that it reported, if that is one of the nodes. */
  recordSuccess(endpoint: Endpoint, leaderUrl: string | undefined): void {
    endpoint.failures = endpoint.backoffUntil = 0;
    endpoint.avoidedUntil = 0;
    if (endpoint.removed === 'reported') endpoint.removed = undefined; // it may be a load balancer
    const origin = leaderUrl && URL.canParse(leaderUrl) ? new URL(leaderUrl).origin : undefined;
    const leader = this.all.find((each) => each.origin === origin);
    this.#leader = leader;
    if (leader !== undefined && Math.max(leader.backoffUntil, leader.avoidedUntil) <= now()) this.#preferred = leader;
    else if (leader !== undefined || this.#preferred.backoffUntil > now()) this.#preferred = endpoint;
  }

  /** Puts a node in backoff, for at least `retryAfterMs`. */
  recordFailure(endpoint: Endpoint, retryAfterMs = 0): void {
    let backoff = 0;
    // Concurrent requests that hit the same outage count as one failure.
    if (endpoint.backoffUntil <= now()) {
      backoff = Math.min(BACKOFF_MIN_MS * 2 ** endpoint.failures++, BACKOFF_MAX_MS) * uniform(0.75, 1.25);
    }
    endpoint.backoffUntil = Math.max(endpoint.backoffUntil, now() + Math.max(backoff, retryAfterMs));
    // A restarted node accepts requests long before it can serve them. Return only when another names it as leader.
    if (endpoint === this.#preferred) {
      const others = this.all.filter(({ failures }) => !failures);
      this.#preferred = others[Math.floor(Math.random() * others.length)] ?? endpoint;
    }
  }

  /** Like `recordFailure`, for a node that has kept an attempt waiting. */
  recordTimeout(endpoint: Endpoint): void {
    this.recordFailure(endpoint);
    const avoidMs = Math.min(AVOID_MIN_MS * 2 ** (endpoint.failures - 1), AVOID_MAX_MS);
    endpoint.avoidedUntil = now() + avoidMs * uniform(0.75, 1);
  }

  /** Shares the members with the other users of `exchange` from now on. */
  share(exchange: MemberExchange): void {
    if (this.#exchange.latest !== undefined) exchange.publish(this.#exchange.latest);
    this.#exchange = exchange;
  }

  /**
   * Reads the members in a node's response.
   *
   * @param complete False for an error response. The node may be cut off and its list old, so that only adds members.
   */
  recordMembers(endpoint: Endpoint, text: string | undefined, complete: boolean): void {
    if (text === undefined || (text === this.#header?.text && (this.#header.complete || !complete))) return;
    const known = this.#exchange.latest;
    const list = parseMembers(text, endpoint.url, known);
    if (!complete && known)
      list.urls = new Map([...known.urls, ...[...list.urls].filter(([id]) => !known.urls.get(id))]);
    if (list.urls.size > 0 && !isDeepStrictEqual(list.urls, known?.urls)) this.#exchange.publish(list);
    this.#followMembers();
    this.#header = { text, complete };
  }

  /** Returns sentences for an error if the failing nodes were removed, or may have been. */
  explainRemoval(): string | undefined {
    const used = this.all.map(({ url }) => canonical(url));
    const others = [...(this.#members?.urls.values() ?? [])].filter((url) => url && !used.includes(url)).join(', ');
    const remedy =
      'update endpoints or RUNSTATE_ENDPOINTS' +
      (others && ` (the members last included ${others})`) +
      (this.#discover ? '' : ', or set discoverNodes: true or RUNSTATE_DISCOVER_NODES=1');
    const removed = this.all.filter((each) => each.removed && each.failures > 0).map(({ url }) => url);
    if (removed.length > 0) {
      const nodes = removed.length === 1 ? `node at ${removed[0]} was` : `nodes at ${removed.join(', ')} were`;
      return `The ${nodes} removed from the cluster: ${remedy}.`;
    }
    if (!others || this.#members?.urls.size === 1 || !this.all.every(({ unreachable }) => unreachable))
      return undefined;
    const nodes = this.all.length === 1 ? `node at ${this.all[0]!.url}` : 'nodes';
    return `The ${nodes} may have been removed from the cluster. If so, ${remedy}.`;
  }

  /** Updates the nodes if the members have changed. */
  #followMembers(): void {
    const [before, members] = [this.#members, this.#exchange.latest];
    if (members === before || members === undefined) return;
    [this.#members, this.#header] = [members, undefined];
    const current = new Set([...members.urls.values()].filter((url) => url !== undefined));
    const gone = [...(before?.urls ?? [])].filter(([id]) => !members.urls.has(id)).map(([, url]) => url);
    for (const endpoint of this.#configured) {
      if (current.delete(canonical(endpoint.url))) {
        if (endpoint.removed === 'unlisted') endpoint.removed = undefined;
      } else if (gone.includes(canonical(endpoint.url))) endpoint.removed = 'unlisted';
    }
    const learned = [...current].filter((url) => this.#discover?.(url));
    this.all = [
      ...this.#configured,
      ...learned.map((url) => this.all.find((each) => each.url === url) ?? newEndpoint(url)),
    ];
  }
}

// --------------------------------------------------------------------- the members

/** It is plain data, because threads exchange it. */
export interface MemberList {
  /** The URL of each member, by ID. It is `undefined` until a node has reported it. */
  urls: ReadonlyMap<string, string | undefined>;
  /** When the list was read, by `now()`. */
  heardAt: number;
}

/**
 * Passes the newest list between a client's transport and that of its renewals, which runs in another thread. Either
 * may be idle while every node that it knows is replaced.
 */
export class MemberExchange {
  latest: MemberList | undefined;

  /** `forward` must make the other thread's exchange `accept` the list. */
  constructor(private readonly forward: (list: MemberList) => void) {}

  /** Returns whether the list is the newest. */
  accept(list: MemberList): boolean {
    const newer = list.heardAt > (this.latest?.heardAt ?? -Infinity);
    if (newer) this.latest = list;
    return newer;
  }

  publish(list: MemberList): void {
    if (this.accept(list)) this.forward(list);
  }
}

/** Returns the form in which node URLs are compared. */
function canonical(url: string): string {
  const { origin, pathname } = new URL(url);
  return origin + pathname.replace(/\/+$/, '');
}

/**
 * Parses the header of a response from `source`. A member without a usable URL keeps the one in `known`.
 *
 * An `http` URL from an `https` source is not usable, because requests to it would expose the API key.
 */
function parseMembers(text: string, source: string, known: MemberList | undefined): MemberList {
  const urls = new Map<string, string | undefined>();
  for (const entry of text.split(',').map((each) => each.trim())) {
    const [matched, id, url] = ENTRY.exec(entry) ?? [];
    if (id === undefined) continue;
    const valid = url !== undefined && matched === entry && URL.canParse(url);
    const usable = valid && (/^https/i.test(url) || !/^https/i.test(source));
    urls.set(id, usable ? canonical(url) : known?.urls.get(id));
  }
  return { urls, heardAt: now() };
}
