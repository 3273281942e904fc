/**
 * Sends one attempt of a request over keep-alive connections, and interprets its response.
 *
 * After a failure, what matters is whether the request may have been sent, so there are two errors: `NotSent` and
 * `NoResponse`. Aborting an attempt closes its connection, which tells the server that the client is gone.
 *
 * Through a forward proxy, an `https` URL is reached by a CONNECT tunnel, and any failure to open it is `NotSent`. For an
 * `http` URL the proxy relays the request, so an error page of its own says nothing about the outcome and is
 * `NoResponse`. The exception is a demand for credentials, which comes before the relay.
 *
 * This uses `node:http`, because `fetch` cannot trust a private CA without a dependency, or unreference a socket.
 */

import http from 'node:http';
import https from 'node:https';
import net, { type Socket } from 'node:net';
import type { Duplex } from 'node:stream';
import tls from 'node:tls';
import { isDeepStrictEqual } from 'node:util';
import { mapError } from '../../codes.js';
import type { Proxy } from '../../config/forward-proxy.js';
import type { RunstateError } from '../../errors.js';
import { detach, isDetached, outsideCalls } from '../runtime/call-state.js';
import { elapsedSince, type Instant, instant, now, startIoTimer, timings } from '../runtime/clock.js';
import { isPlainObject, parse } from '../runtime/json.js';
import { onAbort } from '../runtime/signals.js';
import type { Wire } from './routes.js';

// A node closes idle connections after 75 s. Closing them first avoids sending a request on one that is about to close.
// A connection must outlast the 40 s between two renewals of a stretched lease.
const IDLE_MS = 45_000;

const TRUST_REMEDY =
  "Set caFile or RUNSTATE_CA_FILE to the cluster's CA certificate, and use a host name that the node's certificate lists.";
const PROXY_REMEDY = 'Check proxy or RUNSTATE_PROXY, and that the proxy is running and allows and can reach that URL.';
const CREDENTIALS_REMEDY =
  "Put a valid user name and password in the proxy's URL, as in http://USER:PASSWORD@HOST:PORT.";
const CREDENTIALS_STATUSES = [401, 407]; // tinyproxy answers a wrong password with 401

const KEEPALIVE_MS = 1000; // before the first probe and between probes, which is the least that Node allows
const PROBES = 5;
const PATIENT_PROBES = 19;
const RECENT_MS = 100; // an idle worker polls again at once, and must not cost the node a connection each time

// For responses from a proxy or load balancer, which have no error code.
const CODE_OF_STATUS: Readonly<Record<number, string>> = {
  400: 'VALIDATION_FAILED',
  401: 'UNAUTHENTICATED',
  403: 'FORBIDDEN',
  404: 'NOT_FOUND',
  405: 'METHOD_NOT_ALLOWED',
  409: 'CONFLICT',
  413: 'VALIDATION_FAILED',
  414: 'VALIDATION_FAILED',
  429: 'RATE_LIMITED',
  431: 'VALIDATION_FAILED',
  500: 'INTERNAL',
};

// A node can send these without consulting the log, so they say nothing about an earlier attempt.
const LOCAL_CODES = new Set<unknown>(['RATE_LIMITED', 'RESOURCE_EXHAUSTED']);

const DATE_PRECISION_MS = 1000;
const DATE_LAG_MS = 500; // a node caches its date, and the nodes' clocks differ slightly

/** An attempt got no response from a node. */
export class AttemptError extends Error {
  /** What the user should do, if the cause suggests more than a check of the cluster. */
  readonly remedy: string | undefined;
  /** Whether retries at this URL will fail in the same way until a setting changes. */
  readonly permanent: boolean;

  constructor(message?: string, options: ErrorOptions & { remedy?: string; permanent?: boolean } = {}) {
    super(message, options);
    this.remedy = options.remedy;
    this.permanent = options.permanent ?? false;
  }
}

/** The connection could not be established, so nothing was sent. */
export class NotSent extends AttemptError {}

/** The request may have been sent, but no complete response arrived. */
export class NoResponse extends AttemptError {}

export interface HttpRequest {
  /** The node's URL. */
  url: string;
  method: string;
  path: string;
  headers: Readonly<Record<string, string>>;
  data: string | undefined;
  timeoutMs: number;
  /** Whether the node may hold the request, so that its timeout is too long to notice a silent host. */
  isLongPoll?: boolean;
  /** An optional request shares no connection with other requests, because a full node closes its connection. */
  isOptional?: boolean | undefined;
  signal: AbortSignal | undefined;
}

export interface Response {
  status: number;
  headers: http.IncomingHttpHeaders;
  /** The parsed body, or `undefined` if it is not JSON. */
  body: unknown;
}

/** The connections to one URL, and the number of requests in flight on them. */
interface Pool {
  agent: http.Agent;
  requests: number;
  silence: SilenceCheck;
}

export class HttpClient {
  readonly #ca: string | undefined;
  readonly #proxies: Readonly<Record<string, Proxy>>;
  readonly #isPatient: boolean;
  readonly #pools = new Map<string, Pool>();
  readonly #inFlight = new Set<(error: Error) => void>();
  #secureContext: tls.SecureContext | undefined;
  closed = false;

  /**
   * @param ca A PEM certificate to trust in addition to Node's.
   * @param proxies The forward proxies, by node URL.
   * @param isPatient Whether to wait longer for a silent host, because the request would fail instead of moving.
   */
  constructor(ca: string | undefined, proxies: Readonly<Record<string, Proxy>> = {}, isPatient = false) {
    this.#isPatient = isPatient;
    this.#proxies = proxies;
    this.#ca = ca;
  }

  /** Rejects with `NotSent`, `NoResponse` or the signal's reason. */
  async send(attempt: HttpRequest): Promise<Response> {
    attempt.signal?.throwIfAborted();
    if (this.closed) throw new NotSent('the client is closed');
    const key = attempt.isOptional ? `optional ${attempt.url}` : attempt.url;
    const pool = this.#pools.get(key) ?? this.#open(key, attempt.url);
    pool.requests++;
    try {
      const response = await outsideCalls(() => this.#exchange(pool, attempt)); // later calls reuse the socket
      pool.silence.recordResponse();
      return response;
    } catch (error) {
      if (error instanceof AttemptError) pool.silence.recordNoResponse();
      // Behind a load balancer, any idle connection may lead to the node that has just failed.
      if (error instanceof NoResponse && this.#pools.get(key) === pool) this.#pools.delete(key);
      throw error;
    } finally {
      if (--pool.requests === 0 && this.#pools.get(key) !== pool) pool.agent.destroy();
    }
  }

  /** Uses new connections for later requests to `url`. Requests in flight continue. */
  retire(url: string): void {
    const pool = this.#pools.get(url);
    this.#pools.delete(url);
    if (pool?.requests === 0) pool.agent.destroy();
  }

  /** Closes all connections and rejects further requests. */
  close(): void {
    this.closed = true;
    this.#inFlight.forEach((fail) => fail(new Error('the client was closed')));
    this.#pools.forEach((pool) => pool.agent.destroy());
    this.#pools.clear();
  }

  #open(key: string, url: string): Pool {
    const secure = new URL(url).protocol === 'https:';
    // Some proxies, such as tinyproxy, close the connection after each relayed response without announcing it.
    const options = { keepAlive: secure || !(url in this.#proxies), timeout: IDLE_MS };
    if (secure && this.#ca !== undefined) this.#secureContext ??= trustStore(this.#ca);
    const agent = secure
      ? new (url in this.#proxies ? TunnelAgent : https.Agent)({ ...options, secureContext: this.#secureContext })
      : new http.Agent(options);
    const pool = { agent, requests: 0, silence: new SilenceCheck() };
    this.#pools.set(key, pool);
    return pool;
  }

  #exchange(
    { agent, silence }: Pool,
    { url, method, path, headers, data, timeoutMs, isLongPoll, signal }: HttpRequest,
  ): Promise<Response> {
    const base = new URL(url);
    const secure = base.protocol === 'https:';
    const proxy = this.#proxies[url];
    const relay = secure ? undefined : proxy;
    const detached = isDetached();
    const cleanups: (() => void)[] = [];
    return new Promise<Response>((resolve, reject) => {
      let connected = false;
      const watchConnect = (socket: Socket): void => {
        const { connectMs } = timings;
        const cancel = startIoTimer(connectMs, () => fail(new Error(`no connection within ${connectMs} ms`)));
        cleanups.push(cancel);
        socket.once('connect', cancel);
      };
      const options: TunnelOptions = {
        agent,
        method,
        path: (relay ? base.origin : '') + base.pathname.replace(/\/$/, '') + path,
        headers: {
          ...headers,
          ...(method !== 'GET' && { 'content-length': Buffer.byteLength(data ?? '') }),
          ...(relay && { host: base.host, ...proxyCredentials(relay) }),
        },
      };
      if (proxy && secure) {
        options.openTunnel = (done) => {
          const tunnel = requestTunnel(proxy, base).on('error', done);
          cleanups.push(() => tunnel.destroy()); // no effect once the proxy has responded
          tunnel.on('socket', (socket) => watchConnect(detached ? socket.unref() : socket));
          tunnel.on('connect', ({ statusCode = 0 }, socket) => {
            if (statusCode >= 200 && statusCode < 300) return done(null, socket);
            socket.destroy();
            done(proxyRefusal(proxy, statusCode, NotSent));
          });
        };
      }
      const request = (secure ? https : http).request(relay?.url ?? base, options);
      const end = (reason: unknown): void => {
        reject(reason);
        request.destroy();
      };
      const fail = (error: Error): void => {
        const untrusted = Boolean((request.socket as tls.TLSSocket | null)?.authorizationError);
        end(error instanceof AttemptError ? error : classify(error, { connected, untrusted, proxy }));
      };
      request.on('socket', (socket: Socket) => {
        if (detached) socket.unref();
        connected = request.reusedSocket;
        if (connected) enableKeepalive(socket, this.#isPatient); // the agent resets the probes of an idle socket
        if (connected && isLongPoll) {
          cleanups.push(silence.watch(socket, () => fail(new Error('the host has stopped responding'))));
        }
        if (connected) return;
        if (!options.openTunnel) watchConnect(socket);
        socket.once(secure ? 'secureConnect' : 'connect', () => {
          connected = true;
          enableKeepalive(socket, this.#isPatient);
        });
      });
      request.on('error', fail).on('response', (response) => {
        const chunks: Buffer[] = [];
        response.on('data', (chunk: Buffer) => chunks.push(chunk)).on('error', fail);
        response.on('end', () => {
          const status = response.statusCode ?? 0;
          const body = parseBody(chunks);
          if (relay && status >= 300 && !isApiError(body)) reject(proxyRefusal(relay, status, NoResponse));
          else resolve({ status, headers: response.headers, body });
        });
      });
      this.#inFlight.add(fail);
      cleanups.push(
        () => this.#inFlight.delete(fail),
        onAbort(signal, end),
        startIoTimer(timeoutMs, () => fail(new Error(`no response within ${Math.round(timeoutMs)} ms`))),
      );
      request.end(data);
    }).finally(() => cleanups.forEach((cleanup) => cleanup()));
  }
}

function classify(
  cause: Error,
  state: { connected: boolean; untrusted: boolean; proxy: Proxy | undefined },
): AttemptError {
  const { connected, untrusted, proxy } = state;
  const message = cause.message || (cause as NodeJS.ErrnoException).code;
  if (untrusted && !connected) return new NotSent(message, { cause, remedy: TRUST_REMEDY, permanent: true });
  if (proxy === undefined) return new (connected ? NoResponse : NotSent)(message, { cause });
  // No cause is attached, so that a proxy that refuses connections is not mistaken for a stopped cluster.
  return connected
    ? new NoResponse(`${message} (through the proxy ${proxy.url})`, { remedy: PROXY_REMEDY })
    : new NotSent(`failed to connect through the proxy ${proxy.url}: ${message}`, { remedy: PROXY_REMEDY });
}

/** Describes a proxy's own response. `Kind` is `NoResponse` if the proxy had the request and may have passed it on. */
function proxyRefusal(proxy: Proxy, status: number, Kind: typeof AttemptError): AttemptError {
  if (CREDENTIALS_STATUSES.includes(status)) {
    const problem = proxy.authorization ? 'rejected the credentials' : 'requires credentials';
    return new NotSent(`the proxy ${proxy.url} ${problem} (HTTP ${status})`, {
      remedy: CREDENTIALS_REMEDY,
      permanent: true,
    });
  }
  return new Kind(`the proxy ${proxy.url} responded with HTTP ${status}`, {
    remedy: PROXY_REMEDY,
    permanent: status === 403,
  });
}

function isApiError(body: unknown): boolean {
  return typeof (body as { error?: { code?: unknown } } | null | undefined)?.error?.code === 'string';
}

function parseBody(chunks: Buffer[]): unknown {
  try {
    return parse(Buffer.concat(chunks).toString());
  } catch {
    return undefined;
  }
}

let lastTrusted: { certificates: string[]; context: tls.SecureContext } | undefined;

/** Returns a context that also trusts `ca`. Clients share it, because parsing Node's roots blocks the event loop. */
function trustStore(ca: string): tls.SecureContext {
  const certificates = [...tls.getCACertificates(), ca]; // the `ca` option replaces the default ones
  if (lastTrusted === undefined || !isDeepStrictEqual(lastTrusted.certificates, certificates)) {
    lastTrusted = { certificates, context: tls.createSecureContext({ ca: certificates }) };
  }
  return lastTrusted.context;
}

// --------------------------------------------------------------------- tunnels through a forward proxy

export interface TunnelOptions extends https.RequestOptions {
  /** Called if the request needs a new connection. The request owns the attempt, so that it can abort it. */
  openTunnel?: (done: (error: Error | null, tunnel?: Duplex) => void) => void;
}

/** Keeps TLS connections alive like its base class, but starts each on the tunnel that a request opens. */
export class TunnelAgent extends https.Agent {
  override createConnection(options: TunnelOptions, done?: (error: Error | null, stream: Duplex) => void): undefined {
    options.openTunnel!((error, socket) => {
      // Node resets a request whose new socket has unread data at the next tick, which the answer to the handshake can be.
      // TLS waits for a socket that is still connecting, so the tunnel counts as such until that check is over.
      if (socket) Object.assign(socket, { connecting: true });
      done!(error, (socket && super.createConnection({ ...options, socket } as https.RequestOptions))!);
      if (socket) process.nextTick(() => Object.assign(socket, { connecting: false }).emit('connect'));
    });
  }
}

/**
 * Asks the proxy for a tunnel to `target`. The request emits `connect` with the proxy's response.
 *
 * With Node's `proxyEnv`, a request has no socket until the proxy has responded, so it could neither close nor
 * unreference a tunnel that hangs.
 */
export function requestTunnel(proxy: Proxy, target: URL): http.ClientRequest {
  const authority = `${target.hostname}:${target.port || 443}`;
  const headers = { host: authority, connection: 'keep-alive', ...proxyCredentials(proxy) };
  return http.request(proxy.url, { method: 'CONNECT', path: authority, headers, agent: false }).end();
}

export function proxyCredentials({ authorization }: Proxy): Record<string, string> {
  return authorization === undefined ? {} : { 'proxy-authorization': authorization };
}

// --------------------------------------------------------------------- silent hosts

/** Makes a socket fail after 6 s of silence, or 20 s if `isPatient`. Before 26.4, Node always takes 11 s. */
function enableKeepalive(socket: Socket, isPatient: boolean): void {
  socket.setKeepAlive(true, KEEPALIVE_MS, KEEPALIVE_MS, isPatient ? PATIENT_PROBES : PROBES);
}

/**
 * Notices that the host of a long poll has stopped responding. Its kernel answers, so a busy node is not silent.
 *
 * TCP keepalives cover a request that the host has acknowledged. They are not sent while data is unacknowledged, and Node
 * cannot limit that time. If a poll may have been written to a dead connection, a second connection checks the host.
 * A renewal has no such check, which would cost a slow node a connection for each, so it waits for its next copy.
 *
 * A poll that closely follows a response skips the check. If the host goes silent in that gap, it waits for its timeout.
 */
class SilenceCheck {
  #respondedAt = -Infinity;
  #failedAt = -Infinity;
  #probe: Promise<boolean> | undefined;

  recordResponse(): void {
    this.#respondedAt = now();
  }

  recordNoResponse(): void {
    this.#failedAt = now();
  }

  /** Watches a long poll that is sent now on a reused socket. Returns a function that stops watching. */
  watch({ remoteAddress, remotePort }: Socket, onSilent: () => void): () => void {
    const sentAt = now();
    let watching = true;
    const cancel = startIoTimer(timings.silenceCheckMs, () => {
      const seemsAlive = this.#respondedAt > sentAt - RECENT_MS && this.#failedAt < sentAt;
      if (seemsAlive || remoteAddress === undefined || remotePort === undefined) return;
      this.#probe ??= detach(() => isSilent(remoteAddress, remotePort)).finally(() => (this.#probe = undefined));
      void this.#probe.then((silent) => {
        if (silent && watching) onSilent();
      });
    });
    return () => {
      watching = false;
      cancel();
    };
  }
}

/** Returns whether a host neither accepts nor refuses a connection. */
function isSilent(host: string, port: number): Promise<boolean> {
  return new Promise((resolve) => {
    const socket = net.connect(port, host).unref();
    const cancel = startIoTimer(timings.silenceCheckMs, () => end(true));
    const end = (silent: boolean): void => {
      cancel();
      socket.destroy();
      resolve(silent);
    };
    socket.on('connect', () => end(false));
    socket.on('error', ({ code }: NodeJS.ErrnoException) => end(code === 'EHOSTUNREACH' || code === 'ENETUNREACH'));
  });
}

// --------------------------------------------------------------------- responses of nodes, and error pages of proxies

export function header(response: Response, name: string): string | undefined {
  return response.headers[name]?.toString();
}

export function responseError(response: Response): RunstateError {
  const { status, body } = response;
  const error = isPlainObject(body) && isPlainObject(body.error) ? body.error : {};
  const text = (value: unknown): string | undefined => (typeof value === 'string' && value ? value : undefined);
  return mapError(text(error.message) ?? describeStatus(response), {
    code: text(error.code) ?? CODE_OF_STATUS[status] ?? 'UNAVAILABLE',
    status,
    requestId: text(error.requestId) ?? header(response, 'x-request-id'),
    retryAfter: retryAfterSeconds(response),
    details: isPlainObject(error.details) ? error.details : undefined,
  });
}

/** Whether an overloaded node rejected this attempt without applying it. That says nothing about an earlier attempt. */
export function isShed({ status, body }: Response): boolean {
  return (
    status === 429 && isPlainObject(body) && isPlainObject(body.error) && body.error.code === 'SERVICE_RATE_LIMITED'
  );
}

/**
 * Whether an error response leaves the request's outcome open.
 *
 * Some proxies report a lost response with a status of their own, such as 524. After an attempt that may have been
 * applied, a page is conclusive only if it rejects the request as invalid, and thus would have rejected that one too.
 */
export function isInconclusive({ status, body }: Response, inDoubt: boolean, attempt: number): boolean {
  if (status < 300) return false;
  if (isPlainObject(body) && isPlainObject(body.error)) return attempt > 1 && LOCAL_CODES.has(body.error.code);
  return status > 504 || (inDoubt && CODE_OF_STATUS[status] !== 'VALIDATION_FAILED');
}

/** Returns the response that a long poll would have got at its timeout, if a node without a leader has stated it. */
export function statedTimeoutResponse(error: RunstateError): Response | undefined {
  const stated = error.details.timeoutResponse as { status: number; body: unknown } | undefined;
  return stated && { ...stated, headers: {} };
}

/** Returns the results in the body of a batch response, or `undefined` unless there is one for each operation. */
export function batchResults(body: unknown, count: number): Wire<'BatchResult'>[] | undefined {
  const results = isPlainObject(body) ? body.results : undefined;
  const complete = Array.isArray(results) && results.length === count && results.every(isPlainObject);
  return complete ? (results as Wire<'BatchResult'>[]) : undefined;
}

/** Converts one result of a batch to the response that its request would have got alone. */
export function memberResponse({ status, body, retryAfter }: Wire<'BatchResult'>, batch?: Response): Response {
  return { status, body, headers: { ...batch?.headers, 'retry-after': retryAfter?.toString() } };
}

/** Returns the most exact wait. A date is ignored, because the local clock may be wrong. */
function retryAfterSeconds(response: Response): number | undefined {
  const number = (name: string): number => Number(header(response, name) || NaN);
  return [number('retry-after-ms') / 1000, number('retry-after')].find((wait) => wait >= 0 && wait < Infinity);
}

/** Describes an error response that is not a node's. */
function describeStatus(response: Response): string {
  const text = `HTTP status ${response.status}`;
  if (response.status < 400) {
    return `${text}: redirected to ${header(response, 'location')}; set the endpoint to the final URL`;
  }
  if (response.status === 413) {
    return `${text}: a proxy rejected the body as too large; send less, or raise the proxy's limit to 1 MiB`;
  }
  return `${text} from a proxy or another server, not from a node`;
}

/**
 * Estimates the cluster's time from the dates of its responses, which have whole seconds.
 *
 * One second is added to a date, so that a deadline computed from the estimate is late rather than early. The estimate
 * then runs on with the local clock. If each response set it back to a whole second, a job whose deadline is just after
 * that second would pause again and again. It therefore goes back only if the cluster's clock must have done so.
 */
export class ClusterClock {
  #last: { time: number; heardAt: Instant } | undefined;

  /** Returns the estimate in epoch milliseconds, or `undefined` before the first date. */
  read(): number | undefined {
    return this.#last && this.#last.time + elapsedSince(this.#last.heardAt);
  }

  /** Records the date of a response that has just arrived, `tookMs` after its request was sent. */
  record(date: string | undefined, tookMs: number): void {
    // The node may have written the date at any time during the request, and at any point of that second.
    const lowest = (Date.parse(date ?? '') || Date.now()) + DATE_PRECISION_MS;
    const highest = lowest + tookMs + DATE_PRECISION_MS + DATE_LAG_MS;
    const time = this.read();
    if (time === undefined || time < lowest || time > highest) this.#last = { time: lowest, heardAt: instant() };
  }
}
