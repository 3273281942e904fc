/**
 * Sends one attempt of a request over keep-alive connections.
 *
 * After a failure, what matters is whether the request may have been sent, so there are two errors: `NotSent` and
 * `NoResponse`. Aborting an attempt closes its connection, which tells the server that the client is gone.
 *
 * Through a forward proxy, an `https` URL is reached by a CONNECT tunnel, and any failure to open it is `NotSent`. For an
 * `http` URL the proxy relays the request, so an error page of its own says nothing about the outcome and is
 * `NoResponse`. The exception is a demand for credentials, which comes before the relay.
 */

import http from 'node:http';
import https from 'node:https';
import type { Socket } from 'node:net';
import tls from 'node:tls';
import { isDeepStrictEqual } from 'node:util';
import type { Proxy } from '../../config/forward-proxy.js';
import { outsideCalls } from '../runtime/call-state.js';
import { startIoTimer } from '../runtime/clock.js';
import { isDetached } from '../runtime/detached.js';
import { parse } from '../runtime/json.js';
import { onAbort } from '../runtime/signals.js';
import { timings } from '../runtime/timings.js';
import { enableKeepalive, SilenceCheck } from './silence.js';
import { proxyCredentials, requestTunnel, TunnelAgent, type TunnelOptions } from './tunnel.js';

// A node closes idle connections after 75 s. Closing them first avoids sending a request on one that is about to close.
// A connection must outlast the 40 s between two renewals of a stretched lease.
const IDLE_MS = 45_000;

const TRUST_REMEDY =
  "Set caFile or RUNSTATE_CA_FILE to the cluster's CA certificate, and use a host name that the node's certificate lists.";
const PROXY_REMEDY = 'Check proxy or RUNSTATE_PROXY, and that the proxy is running and allows and can reach that URL.';
const CREDENTIALS_REMEDY =
  "Put a valid user name and password in the proxy's URL, as in http://USER:PASSWORD@HOST:PORT.";
const CREDENTIALS_STATUSES = [401, 407]; // tinyproxy answers a wrong password with 401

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
