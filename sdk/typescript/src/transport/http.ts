/**
 * Sends one attempt of a request over keep-alive connections.
 *
 * After a failure, what matters is whether the request may have been sent, so there are two errors: `NotSent` and
 * `NoResponse`. Aborting an attempt closes its connection, which tells the server that the client is gone.
 */

import { readFileSync } from 'node:fs';
import http from 'node:http';
import https from 'node:https';
import type { Socket } from 'node:net';
import tls from 'node:tls';
import { parse } from '../json.js';
import { startIoTimer } from '../runtime/clock.js';
import { isDetached } from '../runtime/detached.js';
import { onAbort } from '../runtime/signals.js';

const CONNECT_MS = 1500;
// A node closes idle connections after 75 s. Closing them first avoids sending a request on one that is about to close.
const IDLE_MS = 30_000;

/** The connection could not be established, so nothing was sent. */
export class NotSent extends Error {}

/** The TLS handshake failed because the node's certificate is not trusted. */
export class Untrusted extends NotSent {}

/** The request may have been sent, but no complete response arrived. */
export class NoResponse extends Error {}

export interface Attempt {
  /** The node's URL. */
  url: string;
  method: string;
  path: string;
  headers: Readonly<Record<string, string>>;
  data: string | undefined;
  timeoutMs: number;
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
}

export class HttpClient {
  readonly #ca: string | undefined;
  readonly #pools = new Map<string, Pool>();
  readonly #inFlight = new Set<(error: Error) => void>();
  #secureContext: tls.SecureContext | undefined;
  closed = false;

  /** `ca` is a PEM certificate to trust in addition to Node's. */
  constructor(ca: string | undefined) {
    this.#ca = ca;
  }

  /** Rejects with `NotSent`, `NoResponse` or the signal's reason. */
  async send(attempt: Attempt): Promise<Response> {
    attempt.signal?.throwIfAborted();
    if (this.closed) throw new NotSent('the client is closed');
    const pool = this.#pools.get(attempt.url) ?? this.#open(attempt.url);
    pool.requests++;
    try {
      return await this.#exchange(pool.agent, attempt);
    } catch (error) {
      // Behind a load balancer, any idle connection may lead to the node that has just failed.
      if (error instanceof NoResponse && this.#pools.get(attempt.url) === pool) this.#pools.delete(attempt.url);
      throw error;
    } finally {
      if (--pool.requests === 0 && this.#pools.get(attempt.url) !== pool) pool.agent.destroy();
    }
  }

  /** Closes all connections and rejects further requests. */
  close(): void {
    this.closed = true;
    this.#inFlight.forEach((fail) => fail(new Error('the client was closed')));
    this.#pools.forEach((pool) => pool.agent.destroy());
    this.#pools.clear();
  }

  #open(url: string): Pool {
    const options = { keepAlive: true, timeout: IDLE_MS };
    const secure = new URL(url).protocol === 'https:';
    if (secure && this.#ca !== undefined) {
      this.#secureContext ??= tls.createSecureContext({ ca: [...defaultCertificates(), this.#ca] });
    }
    const agent = secure
      ? new https.Agent({ ...options, secureContext: this.#secureContext })
      : new http.Agent(options);
    const pool = { agent, requests: 0 };
    this.#pools.set(url, pool);
    return pool;
  }

  #exchange(agent: http.Agent, { url, method, path, headers, data, timeoutMs, signal }: Attempt): Promise<Response> {
    const base = new URL(url);
    const secure = base.protocol === 'https:';
    const detached = isDetached();
    const cleanups: (() => void)[] = [];
    return new Promise<Response>((resolve, reject) => {
      let connected = false;
      const request = (secure ? https : http).request(base, {
        agent,
        method,
        path: base.pathname.replace(/\/$/, '') + path,
        headers: method === 'GET' ? headers : { ...headers, 'content-length': Buffer.byteLength(data ?? '') },
      });
      const end = (reason: unknown): void => {
        reject(reason);
        request.destroy();
      };
      const fail = (error: Error): void => {
        const untrusted = (request.socket as tls.TLSSocket | null)?.authorizationError;
        const message = error.message || (error as NodeJS.ErrnoException).code;
        end(new (connected ? NoResponse : untrusted ? Untrusted : NotSent)(message, { cause: error }));
      };
      request.on('socket', (socket: Socket) => {
        if (detached) socket.unref();
        connected = request.reusedSocket;
        if (connected) return;
        const cancel = startIoTimer(CONNECT_MS, () => fail(new Error(`no connection within ${CONNECT_MS} ms`)));
        cleanups.push(cancel);
        socket.once('connect', cancel).once(secure ? 'secureConnect' : 'connect', () => (connected = true));
      });
      request.on('error', fail).on('response', (response) => {
        const chunks: Buffer[] = [];
        response.on('data', (chunk: Buffer) => chunks.push(chunk)).on('error', fail);
        response.on('end', () => {
          resolve({ status: response.statusCode ?? 0, headers: response.headers, body: parseBody(chunks) });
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

function parseBody(chunks: Buffer[]): unknown {
  try {
    return parse(Buffer.concat(chunks).toString());
  } catch {
    return undefined;
  }
}

/** Returns the certificates that Node trusts by default, which the `ca` option would otherwise replace. */
function defaultCertificates(): readonly string[] {
  const { getCACertificates } = tls as { getCACertificates?: () => string[] }; // Node 22.15 and newer
  if (getCACertificates) return getCACertificates();
  try {
    return [...tls.rootCertificates, readFileSync(process.env.NODE_EXTRA_CA_CERTS ?? '', 'utf8')];
  } catch {
    return tls.rootCertificates;
  }
}
