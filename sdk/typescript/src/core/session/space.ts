/** A session bound to one space. Every handle and verb sends its requests through one. */

import { isOutage } from '../../codes.js';
import { graceLeftMs, type Grant, type Lease } from '../leases/lease.js';
import { detach, refuseInCheck } from '../runtime/call-state.js';
import { now } from '../runtime/clock.js';
import { debug } from '../runtime/log.js';
import { backoff, retry } from '../runtime/retry.js';
import {
  inSpace,
  operation,
  type Operation,
  type RequestParts,
  type ResponseOf,
  type Route,
} from '../transport/routes.js';
import type { ReadOptions, Reply, SendOptions } from '../transport/transport.js';
import type { Connection, Session } from './session.js';

const PATIENCE_MS_MAX = 720_000; // retries must end while the cluster remembers their idempotency keys

export class Space {
  readonly #session: Session;
  readonly #id: string | undefined;
  readonly #pinned: Connection | undefined;

  /** `id` defaults to the configured space. */
  constructor(session: Session, id?: string, pinned?: Connection) {
    this.#session = session;
    this.#id = id;
    this.#pinned = pinned;
  }

  get session(): Session {
    return this.#session;
  }

  get connection(): Connection {
    return this.#pinned ?? this.#session.connection;
  }

  get id(): string {
    return this.#id ?? this.connection.config.spaceId;
  }

  /** The request fields that identify this client as the holder of a lease. */
  get identity(): { holder: string; holderSession: string } {
    return { holder: this.connection.config.holder, holderSession: this.#session.id };
  }

  /** Returns a copy that ignores later `configure` calls, so that a lease is released where it was acquired. */
  pin(): Space {
    return new Space(this.#session, this.id, this.connection);
  }

  /** Sends a request and returns the body of its response. */
  async call<R extends Route>(route: R, request: RequestParts<R> & SendOptions): Promise<ResponseOf<R>> {
    return (await this.request(route, request)).body;
  }

  async request<R extends Route>(route: R, request: RequestParts<R> & SendOptions): Promise<Reply<ResponseOf<R>>> {
    return this.send(operation(route, request), request);
  }

  /** Like `call`, for a POST that only reads. */
  async read<R extends Route>(route: R, request: RequestParts<R> & ReadOptions): Promise<ResponseOf<R>> {
    const { body } = await this.connection.transport.read(inSpace(this.id, operation(route, request)), request);
    return body as ResponseOf<R>;
  }

  /** Sends a prepared request. A caller that passes its own idempotency key also acknowledges it. */
  async send<Body>(request: Operation, options: SendOptions = {}): Promise<Reply<Body>> {
    if (request.method !== 'GET') refuseInCheck(`sends ${request.method} ${request.path}`);
    const ownKey = request.method === 'GET' || options.idempotencyKey !== undefined ? undefined : this.newKey();
    const idempotencyKey = options.idempotencyKey ?? ownKey;
    const limits = { ...(options.withinMs === undefined && this.#patience()), ...options, idempotencyKey };
    const reply = await this.connection.transport.request(inSpace(this.id, request), limits);
    if (ownKey !== undefined) this.acknowledge(ownKey);
    return reply as Reply<Body>;
  }

  /** For work that has grace, the default timeout lasts as long as that work, which the error would fail. */
  #patience(): SendOptions | undefined {
    const leftMs = graceLeftMs();
    const { hasTimeout, transport } = this.connection.config;
    if (hasTimeout || leftMs <= transport.timeoutMs) return undefined;
    const usualEnd = now() + transport.timeoutMs;
    // The work may be aborted sooner, and its request would then keep a stopped worker alive.
    return { withinMs: Math.min(leftMs, PATIENCE_MS_MAX), isAbandoned: () => now() >= usualEnd && graceLeftMs() === 0 };
  }

  /**
   * Repeats a request through an outage for as long as the calling work has grace.
   *
   * This is for requests whose timeout `send` cannot extend: a renewal, or a fetch that callers share.
   */
  outlastOutage<T>(get: () => Promise<T>, signal: AbortSignal | undefined): Promise<T> {
    if (graceLeftMs() === 0 || this.connection.config.hasTimeout) return get();
    const { retries } = this.connection.config.transport;
    const when = (error: unknown): boolean => isOutage(error) && retries === Infinity && graceLeftMs() > 0;
    return retry(get, { when, delayMs: backoff(1000), signal });
  }

  newKey(): string {
    return this.connection.transport.keys.next();
  }

  /** Whether an attempt with this key got no response, and may have been applied or still arrive. */
  isInDoubt(key: string): boolean {
    return this.connection.transport.keys.attempt(key) > 1;
  }

  /** Lets the cluster delete the stored response of a request that will be neither retried nor withdrawn. */
  acknowledge(key: string, weight = 1): void {
    const { transport } = this.connection;
    const keys = transport.keys.finish(key, weight);
    if (keys === undefined) return;
    const request = inSpace(this.id, operation('POST /idempotency/acknowledge', { body: { keys } }));
    detach(() => transport.request(request)).catch((error: unknown) => {
      debug('failed to acknowledge responses, so they will expire: %s', error);
    });
  }

  /** Starts tracking a lease that the calling work has acquired. See `Leases.track`. */
  track(grant: Grant, signal: AbortSignal | undefined): Promise<Lease> {
    return this.outlastOutage(() => this.connection.leases.track(grant, signal), signal);
  }

  /** Returns a cached fact about this space. */
  cached<T>(key: readonly unknown[], fetch: () => Promise<T>, signal?: AbortSignal): Promise<T> {
    const { cache } = this.connection;
    const name = [this.id, ...key];
    return this.outlastOutage(() => cache.get(name, fetch, signal), signal);
  }

  /** Returns a fact if it is in the cache. */
  peek(key: readonly unknown[]): unknown {
    return this.connection.cache.peek([this.id, ...key]);
  }

  /** Returns for how long the cluster has been unreachable in all. See `OutageClock`. */
  unreachableMs(): number {
    return this.#session.outages.ms();
  }

  /** Returns the RFC 3339 timestamp `ms` from now, by the cluster's clock. */
  async timestampAfter(ms: number, signal?: AbortSignal): Promise<string> {
    const time = await this.outlastOutage(() => this.connection.transport.clusterTime(signal), signal);
    return new Date(time + ms).toISOString();
  }
}

/** IDs repeat across clusters, so the clients must also share an API key or a node. */
export function isSameSpace(a: Space, b: Space): boolean {
  const [first, second] = [a.connection.config.transport, b.connection.config.transport];
  const sameCluster = first.apiKey === second.apiKey || first.endpoints.some((url) => second.endpoints.includes(url));
  return sameCluster && a.id === b.id;
}
