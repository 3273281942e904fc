/**
 * Sends requests with retries and failover between nodes, within one deadline.
 *
 * Every write carries an idempotency key that all its retries reuse, so it is applied at most once. The transport moves
 * to the next node after a connection error, a 502, 503 or 504, or an attempt timeout. The timeout is needed because a
 * paused node still accepts connections.
 *
 * An overloaded node sheds a request with 429 `SERVICE_RATE_LIMITED`. The request then waits for `Retry-After`. The node
 * stays preferred, because it still serves renewals. If new work times out soon afterwards, it also pauses, because
 * thousands of new connections would add to the overload.
 */

import { hasCode, isOutage } from '../../codes.js';
import type { TransportConfig } from '../../config/config.js';
import { chooseProxies } from '../../config/forward-proxy.js';
import { ConfigError, RunstateError, UnavailableError, UnsupportedError, ValidationError } from '../../errors.js';
import { VERSION } from '../../version.js';
import { clamp, type Instant, instant, now, sleep, startIoTimer, timings, waitAtMost } from '../runtime/clock.js';
import { isPlainObject, NotJson, stringify } from '../runtime/json.js';
import { debug } from '../runtime/log.js';
import { abortable, withController } from '../runtime/signals.js';
import { type Endpoint, Endpoints, type MemberExchange } from './endpoints.js';
import {
  AttemptError,
  ClusterClock,
  header,
  HttpClient,
  type HttpRequest,
  isInconclusive,
  isShed,
  NotSent,
  type Response,
  responseError,
  statedTimeoutResponse,
} from './http.js';
import { type Failure, LAST_ATTEMPT_MS, type Limits, RetryPlan } from './retry-plan.js';
import { type Operation, requireIds } from './routes.js';
import { Coalescer, IdempotencyKeys, newWorkKind, WriteLimit } from './writes.js';

const RENEWAL_COPIES_MAX = 3;
const RETRY_GRID_MS = 100; // shed requests wake up together, so that they share batches again
const SLOW_FAILURE_MS = 1000; // a node that fails sooner is cheap to try again
const OVERLOAD_MS = 30_000; // for this long after a request was shed, a timeout means overload rather than a failed node
const TRANSIENT_STATUSES = new Set([502, 503, 504]);
const REMOVED = 'was removed from the cluster'; // in the 503 of a node that is leaving
const WHOAMI: Operation = { method: 'GET', path: '/v1/whoami' };

const OUTAGE_MS_MIN = 1000; // a shorter wait is ordinary latency

export interface SendOptions {
  signal?: AbortSignal | undefined;
  /** The key of a write. Generated if omitted. */
  idempotencyKey?: string;
  /** How long the server may hold a long poll. It is added to both timeouts. */
  holdMs?: number;
  /** The timeout of all attempts together. Defaults to the client's `timeout`. */
  withinMs?: number;
  /** The timeout of the first attempt. It doubles after each slow attempt. */
  attemptMs?: number;
  /** The time by `now()` after which a shed request is not sent again, even if its timeout would allow that. */
  busyUntil?: number | undefined;
  /** Returns whether the request should end at its next failure, although it has time left. */
  isAbandoned?: () => boolean;
  /** Receives the explanation whenever an attempt fails and the failing nodes were removed, or may have been. */
  onRemoval?: (explanation: string) => void;
  /**
   * Called when an attempt fails that may have been applied. A later attempt can still end with a definite error, if the
   * process was suspended between the two for longer than the cluster remembers a key.
   */
  onDoubt?: (() => void) | undefined;
}

export interface ReadOptions extends SendOptions {
  /** Whether the first attempt goes to a follower, which spares the leader. */
  throughFollower?: boolean;
}

/** A successful response. */
export interface Reply<Body = unknown> {
  status: number;
  /** The JSON object, or `{}` for a 204. */
  body: Body;
  /** When the first attempt that may have been applied was sent, or earlier. */
  sentAt: Instant;
  /** Whether an earlier attempt got no response and may still reach the cluster. */
  inDoubt: boolean;
}

/** A request with its encoded body and, if it is a write, its idempotency key. */
interface Encoded {
  method: string;
  path: string;
  data: string | undefined;
  key: string | undefined;
  isNewWork?: boolean;
  /** See `Transport.renew`. */
  isRenewal?: boolean;
  /** See `Transport.read`. */
  isRead?: boolean;
  /** See `Transport.watch`. */
  isOptional?: boolean;
}

/** The node of a request's attempt in flight. A caller can also set it, to choose the node of the first attempt. */
interface Route {
  endpoint?: Endpoint | undefined;
}

/** What the attempts of one request have shown so far. */
class Attempts {
  /** The nodes that were tried since the last pause. */
  readonly tried = new Set<Endpoint>();
  /** The errors that retries at their nodes cannot fix. */
  readonly permanent = new Map<Endpoint, Error>();
  sentAt = instant();
  inDoubt = false;
  failures = 0;
  lastFailure: Failure | undefined;
  timeoutResponse: Response | undefined;

  constructor(
    readonly request: Encoded,
    readonly options: SendOptions,
  ) {}
}

export class Transport {
  readonly keys = new IdempotencyKeys();
  readonly #config: TransportConfig;
  readonly #endpoints: Endpoints;
  readonly #http: HttpClient;
  readonly #coalescer: Coalescer;
  readonly #outages: OutageClock;
  readonly #writes = new WriteLimit();
  readonly #closing = new AbortController();
  readonly #warn: ((message: string) => void) | undefined;
  readonly #clusterClock = new ClusterClock();
  readonly #neededLevel: number;
  /** The highest feature level that a response has reported. */
  #featureLevel = 1;
  /** The read of the level that a write has in flight. */
  #levelRead: Promise<unknown> | undefined;
  #shedAt = -Infinity;

  /** @param neededLevel The feature level below which `request` sends no write. Renewals follow a write, and need none. */
  constructor(config: TransportConfig, warn?: (message: string) => void, outages = new OutageClock(), neededLevel = 1) {
    this.#neededLevel = neededLevel;
    this.#warn = warn;
    this.#outages = outages;
    this.#config = config;
    const proxies = { ...config.proxies };
    const discover = (url: string): boolean => {
      try {
        Object.assign(proxies, chooseProxies(config.discovery?.proxy, [url]));
        return true;
      } catch (error) {
        debug('ignoring the member at %s: %s', url, error);
        return false;
      }
    };
    this.#endpoints = new Endpoints(config.endpoints, config.discovery && discover);
    this.#http = new HttpClient(config.ca, proxies, config.retries === 0);
    this.#coalescer = new Coalescer(this.#http);
  }

  /**
   * Sends a request. Rejects with `UnavailableError`, the error of the response, or the signal's reason. A write rejects
   * with `ConfigError` if the cluster's feature level is too low.
   *
   * A write that starts new work first waits for the `WriteLimit`. While the cluster serves earlier writes, that wait
   * counts against neither `withinMs` nor `busyUntil`.
   */
  async request({ method, path, body }: Operation, options: SendOptions = {}): Promise<Reply> {
    this.#requireActive(options.signal);
    if (method === 'GET' || options.holdMs) requireIds(path);
    const data = body === undefined ? undefined : encodeBody(body); // before any wait, so the caller may change it
    const key = method === 'GET' ? undefined : (options.idempotencyKey ?? this.keys.next());
    const request = { method, path, data, key };
    if (key !== undefined && this.#featureLevel < this.#neededLevel) options = await this.#checkLevel(options);
    // A key that is in doubt is resent to learn its outcome, usually to release what it acquired.
    const kind = key === undefined || options.holdMs || this.keys.attempt(key) > 1 ? undefined : newWorkKind(path);
    return kind === undefined ? this.#send(request, options) : this.#sendLimited(kind, request, options);
  }

  #requireActive(signal: AbortSignal | undefined): void {
    signal?.throwIfAborted();
    if (this.#http.closed)
      throw new UnavailableError('failed to send the request: the client is closed; create another');
  }

  /**
   * Reads the cluster's feature level before a write, and returns the write's options with the time that is left.
   *
   * Concurrent writes wait for one read. If that does not confirm the level, each reads it, and so gets its own error.
   */
  async #checkLevel(options: SendOptions): Promise<SendOptions> {
    const { signal, withinMs = this.#config.timeoutMs, attemptMs, busyUntil, isAbandoned } = options;
    const deadline = now() + withinMs;
    if (this.#levelRead !== undefined) await waitAtMost(abortable(this.#levelRead, signal), withinMs);
    signal?.throwIfAborted();
    if (this.#featureLevel < this.#neededLevel) {
      this.#levelRead = this.request(WHOAMI, { signal, withinMs: deadline - now(), attemptMs, busyUntil, isAbandoned });
      await this.#levelRead.finally(() => (this.#levelRead = undefined));
    }
    if (this.#featureLevel < this.#neededLevel) {
      throw new ConfigError(
        `this SDK needs feature level ${this.#neededLevel}, but the cluster is at level ${this.#featureLevel} ` +
          '(nothing was changed). Upgrade every node and remove the node option `max_feature_level`. ' +
          'The cluster then raises its level by itself.',
      );
    }
    return { ...options, withinMs: deadline - now() };
  }

  async #sendLimited(kind: string, request: Encoded, options: SendOptions): Promise<Reply> {
    const { signal, withinMs = this.#config.timeoutMs, busyUntil = Infinity } = options;
    const busyMs = busyUntil - now();
    const stalledMs = this.#writes.tryAcquire() ? 0 : await this.#writes.wait(kind, signal);
    try {
      this.#requireActive(signal);
      const left = { withinMs: withinMs - stalledMs, busyUntil: now() + busyMs - stalledMs };
      // A hurried attempt would leave its outcome unknown.
      if (left.withinMs < Math.min(timings.firstAttemptMs, withinMs / 2)) throw notSent(stalledMs);
      try {
        const served = await this.#send({ ...request, isNewWork: true }, { ...options, ...left });
        this.#writes.record(true);
        return served;
      } catch (error) {
        if (!signal?.aborted) this.#writes.record(!isOutage(error) && !hasCode(error, 'SERVICE_RATE_LIMITED'));
        throw error;
      }
    } finally {
      this.#writes.release();
    }
  }

  // ----------------------------------------------------------------- the attempts of a request

  /** Sends the attempts of one request, as its `RetryPlan` decides. */
  async #send(request: Encoded, options: SendOptions, route: Route = {}): Promise<Reply> {
    const plan = this.#plan(request, options);
    const attempts = new Attempts(request, options);
    let endpoint = route.endpoint ?? this.#pick(attempts);
    for (;;) {
      attempts.tried.add(endpoint);
      const began = now();
      const limits = plan.beginAttempt(began);
      route.endpoint = endpoint;
      const outcome = await this.#attempt(attempts, endpoint, limits);
      route.endpoint = undefined;
      if (this.#endpoints.seemsStopped(isRefusal(outcome))) {
        this.#warn?.(`no cluster is running at ${endpoint.url}. Start it with \`runstate up\`. Retrying...`);
      }
      if (!(outcome instanceof Error || isShed(outcome))) return reply(outcome, attempts);

      plan.excuse(now() - began - limits.timeoutMs);
      const failure = this.#noteFailure(attempts, endpoint, outcome);
      const { action, pauseMs } = plan.decide(now(), failure, Math.random());
      if (action === 'reply') return reply(attempts.timeoutResponse!, attempts);
      if (pauseMs > 0) {
        const pause = this.#pause(plan, alignedPauseMs(pauseMs), options.signal);
        await (failure.isShed ? pause : this.#waitForCluster(pause));
      }
      if (action === 'fail' || this.#http.closed) throw this.#finalError(attempts, endpoint, outcome);
      endpoint = await this.#prepareRetry(attempts, plan);
    }
  }

  #plan({ isRenewal }: Encoded, options: SendOptions): RetryPlan {
    const { withinMs = this.#config.timeoutMs, holdMs = 0, busyUntil = Infinity } = options;
    const { retries } = this.#config;
    const longestAttemptMs = isRenewal ? withinMs : this.#config.attemptMs;
    // A short first attempt leaves time for another node. Without retries, it would only fail a slow request.
    const firstAttemptMs =
      options.attemptMs ?? (isRenewal || retries === 0 ? longestAttemptMs : timings.firstAttemptMs);
    return new RetryPlan(now(), { withinMs, firstAttemptMs, longestAttemptMs, longPollMs: holdMs, busyUntil, retries });
  }

  #pick({ tried }: Attempts): Endpoint {
    return this.#endpoints.pick(tried) ?? this.#endpoints.soonest();
  }

  /** Returns the node's response, or the error that makes a retry at another node necessary. */
  async #attempt(attempts: Attempts, endpoint: Endpoint, limits: Limits): Promise<Response | Error> {
    const { key } = attempts.request;
    const began = now();
    let response: Response;
    try {
      const sending = this.#dispatch(attempts, this.#httpRequest(attempts, endpoint, limits));
      response = await (limits.pollMs > 0 ? sending : this.#waitForCluster(sending));
    } catch (error) {
      if (key !== undefined && !(error instanceof NotSent)) this.keys.noteUnanswered(key); // also after an abort
      if (!(error instanceof AttemptError)) throw error;
      endpoint.unreachable = true;
      if (now() - began >= SLOW_FAILURE_MS) this.#endpoints.recordTimeout(endpoint);
      else this.#endpoints.recordFailure(endpoint);
      return error;
    }
    if (!TRANSIENT_STATUSES.has(response.status)) this.#outages.recordServed();
    endpoint.unreachable = false;
    this.#endpoints.recordMembers(endpoint, header(response, 'x-raft-members'), response.status < 300);
    const number = key === undefined ? 1 : this.keys.attempt(key);
    if (TRANSIENT_STATUSES.has(response.status) || isInconclusive(response, attempts.inDoubt, number)) {
      if (key !== undefined) this.keys.noteUnanswered(key);
      const error = responseError(response);
      if (error.message.includes(REMOVED)) endpoint.removed ??= 'reported';
      this.#endpoints.recordFailure(endpoint, error.retryAfterMs);
      return error;
    }
    if (isFull(response)) this.#endpoints.recordFailure(endpoint);
    else this.#endpoints.recordSuccess(endpoint, header(response, 'x-raft-leader'));
    if (response.status < 300) {
      this.#clusterClock.record(header(response, 'x-cluster-date'), now() - began); // a proxy replaces `Date`
      this.#featureLevel = Math.max(this.#featureLevel, Number(header(response, 'x-feature-level') ?? 1));
    }
    return response;
  }

  #httpRequest({ request, options, failures }: Attempts, { url }: Endpoint, limits: Limits): HttpRequest {
    const { method, path, data, key, isOptional } = request;
    const { signal, holdMs = 0 } = options;
    const headers: Record<string, string> = {
      authorization: `Bearer ${this.#config.apiKey}`,
      'user-agent': `runstate-cluster-sdk/${VERSION} node/${process.versions.node}`,
      'x-max-queue-ms': `${limits.queueMs}`,
      ...(data !== undefined && { 'content-type': 'application/json' }),
      ...(key !== undefined && { 'idempotency-key': key, 'idempotency-attempt': `${this.keys.attempt(key)}` }),
      // Limited retries could run out in an election.
      ...(holdMs > 0 && (isOptional || this.#config.retries === Infinity) && { 'x-require-leader': 'true' }),
      // A retry must have the same body, so a header shortens it.
      ...(holdMs > 0 && failures > 0 && { 'x-max-wait-ms': `${limits.pollMs}` }),
    };
    // Optional polls have pauses between them, so a check for silence would cost each a connection.
    const isLongPoll = holdMs > 0 && !isOptional;
    return { url, method, path, headers, data, timeoutMs: limits.timeoutMs, isLongPoll, isOptional, signal };
  }

  /** Sends an attempt, by itself or in a batch. */
  #dispatch({ request, options, lastFailure }: Attempts, attempt: HttpRequest): Promise<Response> {
    if (attempt.isOptional) return this.#http.send(attempt).then(throwIfRefused);
    if (attempt.method === 'GET' || request.isRead || options.holdMs) return this.#http.send(attempt);
    if (lastFailure === undefined) return this.#coalescer.send(attempt);
    // Individual retries of shed requests would add to the overload.
    return lastFailure.isShed ? this.#coalescer.resendTogether(attempt) : this.#coalescer.resend(attempt);
  }

  /** Records an attempt that failed or was shed, and describes it for the plan. */
  #noteFailure(attempts: Attempts, endpoint: Endpoint, outcome: Response | Error): Failure {
    const { method, path, isNewWork = false } = attempts.request;
    attempts.failures++;
    attempts.permanent.delete(endpoint);
    let shedding: Failure = {};
    if (outcome instanceof Error) {
      debug('%s %s failed at %s: %s', method, path, endpoint.url, outcome.message);
      this.#noteError(attempts, endpoint, outcome);
    } else {
      const { message, retryAfterMs } = responseError(outcome);
      debug('%s %s was shed at %s: %s', method, path, endpoint.url, message);
      this.#shedAt = now();
      attempts.inDoubt ||= this.#isUnanswered(attempts.request);
      const hasOtherNode = isFull(outcome) && this.#endpoints.pick(attempts.tried) !== undefined;
      shedding = { isShed: true, retryAfterMs, hasOtherNode };
    }
    const isMisconfigured = this.#endpoints.all.every((each) => attempts.permanent.has(each));
    attempts.lastFailure = {
      ...shedding,
      hasTimeoutResponse: attempts.timeoutResponse !== undefined,
      isHopeless: this.#http.closed || isMisconfigured || attempts.options.isAbandoned?.(),
      addsToOverload: isNewWork && now() - this.#shedAt < OVERLOAD_MS,
    };
    return attempts.lastFailure;
  }

  #noteError(attempts: Attempts, endpoint: Endpoint, error: Error): void {
    const { onDoubt, onRemoval } = attempts.options;
    attempts.inDoubt ||= !(error instanceof NotSent); // even after a 503, the write may still commit
    if (attempts.inDoubt) onDoubt?.();
    if (error instanceof AttemptError && error.permanent) attempts.permanent.set(endpoint, error);
    if (error instanceof RunstateError) attempts.timeoutResponse ??= statedTimeoutResponse(error);
    const removal = onRemoval && this.#endpoints.explainRemoval();
    if (removal) onRemoval(removal);
  }

  /** Whether an attempt with this request's key got no response, also in an earlier request. */
  #isUnanswered({ key }: Encoded): boolean {
    return key !== undefined && this.keys.attempt(key) > 1;
  }

  /** Like `sleep`, but resolves early when the transport is closed. */
  async #pause(plan: RetryPlan, ms: number, signal: AbortSignal | undefined): Promise<void> {
    const until = now() + ms;
    await withController([signal, this.#closing.signal], (both) => sleep(ms, both.signal)).catch(() => {});
    signal?.throwIfAborted();
    plan.excuse(now() - until);
  }

  /** Awaits something whose time counts towards an outage. */
  async #waitForCluster<T>(wait: Promise<T>): Promise<T> {
    this.#outages.beginWait();
    try {
      return await wait;
    } finally {
      this.#outages.endWait();
    }
  }

  /** Returns the node of the next attempt. If all have failed, this waits until the first leaves its backoff. */
  async #prepareRetry(attempts: Attempts, plan: RetryPlan): Promise<Endpoint> {
    const { tried, lastFailure, options } = attempts;
    if (lastFailure?.isShed) {
      if (!lastFailure.hasOtherNode) tried.clear();
      if (!attempts.inDoubt) attempts.sentAt = instant(); // nothing was applied, so a lease cannot have begun
    } else if (this.#endpoints.pick(tried) === undefined) {
      const backoffMs = this.#endpoints.soonest().backoffUntil - now() + 10;
      await this.#waitForCluster(this.#pause(plan, clamp(backoffMs, 10, plan.deadline - now()), options.signal));
      tried.clear();
    }
    return this.#pick(attempts);
  }

  /** Returns the error with which a request ends. `last` is an error, or the response that shed it. */
  #finalError({ request, permanent, inDoubt }: Attempts, endpoint: Endpoint, last: Response | Error): Error {
    if (last instanceof Error) {
      // A wrong setting is more useful to report than a node that happens to be down.
      const [failed, cause] = [...permanent].pop() ?? [endpoint, last];
      return this.#unavailable(failed, cause, inDoubt && request.method !== 'GET' && !request.isRead);
    }
    const error = responseError(last);
    const outcomeUnknown = this.#isUnanswered(request);
    return outcomeUnknown || this.#http.closed ? this.#unavailable(endpoint, error, outcomeUnknown) : error;
  }

  #unavailable(endpoint: Endpoint, cause: Error, outcomeUnknown: boolean): UnavailableError {
    const outcome = outcomeUnknown ? 'the request may have been applied' : 'nothing was changed';
    if (this.#http.closed) {
      return new UnavailableError(`the client was closed during the request (${outcome})`, { outcomeUnknown });
    }
    const check =
      (cause instanceof AttemptError && cause.remedy) ||
      'Check that the cluster is running and reachable at that URL (`runstate up` starts a local one).';
    const remedy = [check, this.#endpoints.explainRemoval()].filter(Boolean).join(' ');
    const { status = 503, requestId } = cause instanceof RunstateError ? cause : {};
    return new UnavailableError(
      `no node served the request (${outcome}); the last attempt went to ${endpoint.url}: ${cause.message}. ${remedy}`,
      { status, requestId, outcomeUnknown, cause },
    );
  }

  // ----------------------------------------------------------------- special requests

  /** Like `request`, for a POST that only reads. Like a GET, it has no key and joins no batch. */
  async read({ method, path, body }: Operation, options: ReadOptions): Promise<Reply> {
    this.#requireActive(options.signal);
    const request = { method, path, data: encodeBody(body), key: undefined, isRead: true };
    return this.#send(request, options, {
      endpoint: options.throughFollower ? this.#endpoints.pickFollower() : undefined,
    });
  }

  /**
   * Sends a renewal that no caller waits for. It goes to a follower, which spares the leader the HTTP request.
   *
   * It stays open for all of its time, because a retry would start again at the end of a slow node's queue. When half of
   * the time has passed, a second copy goes to another node, and at three quarters a third. The first outcome counts.
   * Earlier copies would multiply the load of nodes that are merely slow.
   */
  async renew(
    { method, path, body }: Operation,
    options: Pick<SendOptions, 'onRemoval'> & { withinMs: number },
  ): Promise<Reply> {
    const data = encodeBody(body);
    const deadline = now() + options.withinMs;
    const routes: Route[] = [];
    const ended = new AbortController();
    let cancelNext = (): void => {};
    try {
      const first = await new Promise<Reply>((resolve, reject) => {
        const start = (endpoint: Endpoint | undefined): void => {
          const leftMs = deadline - now();
          const route = { endpoint };
          routes.push(route);
          const copy = { method, path, data, key: this.keys.next(), isRenewal: true };
          this.#send(copy, { ...options, withinMs: leftMs, signal: ended.signal }, route).then(resolve, reject);
          if (routes.length < RENEWAL_COPIES_MAX && leftMs >= 2 * LAST_ATTEMPT_MS) {
            cancelNext = startIoTimer(leftMs / 2, () => start(this.#pickOther(routes)));
          }
        };
        start(this.#endpoints.pickFollower());
      });
      return { ...first, inDoubt: first.inDoubt || routes.length > 1 };
    } finally {
      cancelNext();
      ended.abort();
    }
  }

  /** Records that these nodes keep a renewal waiting, and returns another one if there is any. */
  #pickOther(routes: Route[]): Endpoint | undefined {
    const slow = new Set(routes.flatMap(({ endpoint }) => endpoint ?? []));
    slow.forEach((endpoint) => this.#endpoints.recordTimeout(endpoint));
    const other = this.#endpoints.pick(slow);
    if (other === undefined) slow.forEach(({ url }) => this.#http.retire(url)); // a load balancer has other nodes
    return other;
  }

  /**
   * Sends a read-only long poll that the client can do without. It is not retried if a node has no room for it.
   *
   * It goes to a follower, which spares the leader the request and keeps the poll open through an election.
   */
  async watch({ method, path, body }: Operation, options: SendOptions): Promise<Reply> {
    this.#requireActive(options.signal);
    const request = { method, path, data: encodeBody(body), key: undefined, isOptional: true };
    return this.#send(request, options, { endpoint: this.#endpoints.pickFollower() });
  }

  // ----------------------------------------------------------------- the client's state

  /** Returns the cluster's time in epoch milliseconds, as `ClusterClock` estimates it. */
  async clusterTime(signal?: AbortSignal): Promise<number> {
    if (this.#clusterClock.read() === undefined) await this.request(WHOAMI, { signal });
    return this.#clusterClock.read()!;
  }

  /** Shares the cluster's members with the other users of `exchange` from now on. */
  shareMembers(exchange: MemberExchange): void {
    this.#endpoints.share(exchange);
  }

  close(): void {
    this.#http.close();
    this.#closing.abort();
  }
}

/** Serializes a request body. Throws `ValidationError` if part of it has no JSON form. */
export function encodeBody(body: unknown): string {
  try {
    return stringify(body, 'request');
  } catch (error) {
    if (!(error instanceof NotJson)) throw error;
    throw new ValidationError(`failed to encode the request as JSON: ${error.message}; pass only JSON values`);
  }
}

/** Whether a node has rejected the connection, as it does at its connection limit. Another node may have room. */
function isFull(response: Response): boolean {
  return isShed(response) && header(response, 'connection')?.toLowerCase() === 'close';
}

/** A refusal of an optional request is no failure of the node, which may still have room for other requests. */
function throwIfRefused(response: Response): Response {
  if (response.status === 429) throw responseError(response);
  return response;
}

/** Extends a pause to the next point of the grid. */
function alignedPauseMs(ms: number): number {
  const time = now();
  return Math.ceil((time + ms) / RETRY_GRID_MS) * RETRY_GRID_MS - time;
}

function notSent(stalledMs: number): UnavailableError {
  return new UnavailableError(
    "the request was not sent (nothing was changed): it waited behind this client's earlier writes, " +
      `and no node served any of them for ${(stalledMs / 1000).toFixed(1)} s. ` +
      'Check that the cluster is running, reachable and not overloaded.',
    { status: 503 },
  );
}

function isRefusal(outcome: Response | Error): boolean {
  return outcome instanceof NotSent && (outcome.cause as NodeJS.ErrnoException | undefined)?.code === 'ECONNREFUSED';
}

function reply(response: Response, { sentAt, inDoubt }: Attempts): Reply {
  const { status, body } = response;
  if (status >= 300) throw responseError(response);
  if (status !== 204 && !isPlainObject(body)) {
    throw new UnsupportedError('the response is not a JSON object; check that the endpoint is a runstate node', {
      status,
    });
  }
  return { status, body: body ?? {}, sentAt, inDoubt };
}

/**
 * Measures for how long the cluster has been unreachable, so that timers can leave that time out.
 *
 * A stopwatch runs while any request waits for the cluster, and is reset whenever one is served. Its reading counts as an
 * outage once it exceeds `OUTAGE_MS_MIN`.
 */
export class OutageClock {
  #waiting = 0;
  #pastMs = 0;
  /** The stopwatch's reading at `#readAt`. */
  #unservedMs = 0;
  #readAt = 0;

  /** Notes that a request starts to wait for a response, or for a node's backoff to end. */
  beginWait(): void {
    this.#advance();
    this.#waiting++;
  }

  /** Notes that such a wait has ended, in whatever way. */
  endWait(): void {
    this.#advance();
    this.#waiting--;
  }

  /** Notes that the cluster has served a request, if only with a refusal. */
  recordServed(): void {
    this.#pastMs = this.ms();
    this.#unservedMs = 0;
  }

  /** Returns the length of all outages so far, including one in progress. It never decreases. */
  ms(): number {
    this.#advance();
    return this.#pastMs + (this.#unservedMs > OUTAGE_MS_MIN ? this.#unservedMs : 0);
  }

  #advance(): void {
    const time = now();
    if (this.#waiting > 0) this.#unservedMs += time - this.#readAt;
    this.#readAt = time;
  }
}
