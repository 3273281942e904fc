/** A local HTTP server that passes an agent's requests to a metered `fetch`, for the duration of one function. */

import { AsyncResource } from 'node:async_hooks';
import { randomBytes } from 'node:crypto';
import { once } from 'node:events';
import http, { createServer, type IncomingMessage, type ServerResponse } from 'node:http';
import https from 'node:https';
import type { AddressInfo, Socket } from 'node:net';
import { unescape } from 'node:querystring';
import { pipeline, Readable, type Transform } from 'node:stream';
import zlib from 'node:zlib';
import { isTransient, refusalOf } from '../codes.js';
import { chooseProxies, type Proxy } from '../config/forward-proxy.js';
import { startIoTimer } from '../core/runtime/clock.js';
import { proxyCredentials, requestTunnel, TunnelAgent, type TunnelOptions } from '../core/transport/http.js';
import { untilInterrupted } from '../core/work/regions.js';
import { outsideHistory } from '../durable/state/routines.js';
import {
  BudgetExceededError,
  ConfigError,
  LeaseLostError,
  type RunstateError,
  StoppedError,
  TimeoutError,
} from '../errors.js';
import type { Accountant } from './accounts/accounting.js';
import { unpatchedFetch } from './adapters/patches.js';
import { at } from './formats/fields.js';
import { NotConnected } from './refusals.js';
import { apiOf, isPaidPost, isSigned } from './requests.js';
import { checkUrl, endpoints } from './servers.js';

const HOST = '127.0.0.1';
const BODY_MIB = 64;
const HOP_BY_HOP = ['connection', 'keep-alive', 'proxy-authorization', 'proxy-connection', 'te', 'trailer', 'upgrade'];
const FRAMING = ['content-length', 'transfer-encoding'];
const NOT_IN_REQUESTS = new Set([...HOP_BY_HOP, ...FRAMING, 'host', 'expect', 'accept-encoding']);
const NOT_IN_RESPONSES = new Set([...HOP_BY_HOP, ...FRAMING, 'content-encoding']);
const UNTRUSTED = /CERT|^UNABLE_TO_VERIFY/;
const VERSIONED = /\/v\d|\/deployments\/|\/model\//; // clients differ in whether they add the version

const CONNECT_MS = 10_000; // the agent's own timeout covers the rest of a call
const KEEP_ALIVE_MS = 60_000; // probes stop a NAT gateway from dropping the connection of a long, silent call
const WITHOUT_BODY = [204, 205, 304];
const DECODERS = new Map<string, () => Transform>([
  ['gzip', zlib.createGunzip],
  ['x-gzip', zlib.createGunzip],
  ['deflate', zlib.createInflate],
  ['br', zlib.createBrotliDecompress],
]);
const originalFetch = globalThis.fetch;

/** The base URL of one provider, or of several by any names. */
export type ProviderUrls = string | Readonly<Record<string, string>>;

/** Calls `fn` with the local URLs, in the shape of `providers`. */
export async function withEndpoint<T>(
  accountant: Accountant,
  send: typeof fetch,
  providers: ProviderUrls,
  fn: (local: ProviderUrls) => T,
): Promise<Awaited<T>> {
  const checked = mapUrls(providers, checkUrl);
  accountant.requireStep('meter.endpoint', 'call meter.instrument() for an agent in this process');
  const forwarder = outsideHistory(() => new Forwarder(accountant, send));
  const origin = await forwarder.listen();
  endpoints.add(origin);
  const local = mapUrls(checked, (url) => `${origin}/${forwarder.secretFor(url)}`);
  const [outcome] = await Promise.allSettled([Promise.resolve(local).then((urls) => untilInterrupted(fn(urls)))]);
  endpoints.delete(origin);
  await forwarder.close();
  if (forwarder.refusal !== undefined) throw forwarder.refusal; // in place of whatever the agent made of it
  if (outcome.status === 'rejected') throw outcome.reason;
  if (forwarder.calls === 0) {
    accountant.warnOnce(
      'no LLM call came through the endpoint. If the agent made any, it bypassed the meter, and was neither limited ' +
        "nor charged. Check that it uses the endpoint's URL.",
    );
  }
  return outcome.value;
}

function mapUrls(urls: ProviderUrls, convert: (url: string, what: string) => string): ProviderUrls {
  const named = typeof urls === 'object' ? Object.entries(urls ?? {}) : [];
  if (named.length === 0) return convert(urls as string, 'endpoint');
  return Object.fromEntries(named.map(([name, url]) => [name, convert(url, `endpoint: ${name}`)]));
}

/** Serves one secret path for each provider. */
class Forwarder {
  /** The number of requests to an API that the meter understands. */
  calls = 0;
  /** The error of a cap or of an ended run or attempt, or else that of the latest call if it was refused. */
  refusal: RunstateError | undefined;
  readonly #providers = new Map<string, string>();
  readonly #handling = new Set<Promise<void>>();
  // Every request runs with the current run and job of the code that opened the endpoint.
  readonly #server = createServer(AsyncResource.bind(this.#accept.bind(this)));

  constructor(
    private readonly accountant: Accountant,
    private readonly send: typeof fetch,
  ) {}

  async listen(): Promise<string> {
    await once(this.#server.listen(0, HOST), 'listening');
    return `http://${HOST}:${(this.#server.address() as AddressInfo).port}`;
  }

  secretFor(provider: string): string {
    const secret = randomBytes(16).toString('hex');
    this.#providers.set(secret, provider);
    return secret;
  }

  /** Stops listening, and cancels and settles the calls in progress. */
  async close(): Promise<void> {
    this.#server.close().closeAllConnections();
    await Promise.all(this.#handling);
  }

  #accept(request: IncomingMessage, response: ServerResponse): void {
    const left = new AbortController();
    response.once('close', () => left.abort());
    const handling = this.#handle(request, response, left.signal)
      .catch(() => void response.socket?.destroySoon()) // ending the body would make it look complete
      .finally(() => this.#handling.delete(handling));
    this.#handling.add(handling);
  }

  async #handle(request: IncomingMessage, response: ServerResponse, signal: AbortSignal): Promise<void> {
    const [, secret = '', path = '', query = ''] = /^\/([^/?]*)([^?]*)(.*)$/.exec(request.url ?? '') ?? [];
    const provider = this.#providers.get(secret);
    if (provider === undefined || unescape(path).split(/[/\\]/).includes('..')) {
      return fail(response, 404, 'no such path; use the whole URL of the endpoint as the base URL');
    }
    if (isFinal(this.refusal)) return refuse(response, this.refusal!); // some agents would try another model
    if (request.headers.upgrade?.toLowerCase() === 'websocket') {
      return fail(response, 426, 'WebSocket connections are not metered; use HTTP'); // agents fall back after this status
    }
    const url = new URL(provider + path + query);
    const fields = Object.entries(request.headers).filter(([name]) => !NOT_IN_REQUESTS.has(name));
    const headers = new Headers(fields.map(([name, value]): [string, string] => [name, String(value)]));
    if (isSigned(headers, url)) {
      return fail(response, 400, 'an AWS signature does not survive forwarding; use a Bedrock API key');
    }
    const body = await readBody(request);
    if (body === undefined)
      return fail(response, 413, `the request is larger than ${BODY_MIB} MiB; send a smaller one`);
    const init = { method: request.method!, headers, body: body.length > 0 ? body : null, signal };
    return this.#forward(url, { ...init, redirect: 'manual' }, response);
  }

  async #forward(url: URL, init: RequestInit, response: ServerResponse): Promise<void> {
    const calledPath = unescape(url.pathname);
    const isCall = init.method === 'POST' && (apiOf(calledPath) !== undefined || isPaidPost(url.hostname, calledPath));
    this.calls += Number(isCall);
    let reply: Response;
    try {
      reply = await this.send(url, init);
    } catch (error) {
      const code = at(error, 'cause', 'code'); // its message may quote a header
      const cause = `failed to get a response from ${url.hostname}: ${typeof code === 'string' ? code : 'fetch failed'}`;
      if (!UNTRUSTED.test(String(code))) return fail(response, 502, cause);
      const message = `${cause}. To trust a private CA, set NODE_EXTRA_CA_CERTS to its certificate before Node starts`;
      this.accountant.warnOnce(message);
      return fail(response, 502, message);
    }
    const refusal = refusalOf(reply);
    if (!isFinal(this.refusal) && (isCall || isFinal(refusal))) this.refusal = refusal;
    if (refusal !== undefined) {
      if (!isFinal(refusal))
        this.accountant.warnOnce(`the endpoint refused a request: ${refusal.message}`, refusal.name);
      return refuse(response, refusal);
    }
    if (reply.status >= 300 && reply.status < 400 && reply.headers.has('location')) {
      await reply.body?.cancel(); // following it would bypass the meter
      return fail(response, 502, `${url.hostname} redirected the request; give the endpoint the final URL`);
    }
    if (isCall && reply.status === 404 && !VERSIONED.test(url.pathname)) {
      await reply.body?.cancel();
      return fail(response, 404, `${url.hostname} did not find ${url.pathname}; the provider's URL may need /v1`);
    }
    response.writeHead(reply.status, [...reply.headers].filter(([name]) => !NOT_IN_RESPONSES.has(name)).flat());
    response.flushHeaders();
    for await (const chunk of reply.body ?? []) {
      if (!response.write(chunk)) await once(response, 'drain', { signal: init.signal! });
    }
    response.end();
  }
}

/** Returns `undefined` if the body is too large. It is still read to its end, so that the agent gets the response. */
async function readBody(request: AsyncIterable<Buffer>): Promise<Buffer<ArrayBuffer> | undefined> {
  const chunks: Buffer[] = [];
  let room = BODY_MIB * 2 ** 20;
  for await (const chunk of request) if ((room -= chunk.length) >= 0) chunks.push(chunk);
  return room < 0 ? undefined : Buffer.concat(chunks);
}

function isFinal(error: RunstateError | undefined): boolean {
  return [BudgetExceededError, StoppedError, LeaseLostError].some((kind) => error instanceof kind);
}

function refuse(response: ServerResponse, error: RunstateError): void {
  const passes = error instanceof TimeoutError || isTransient(error);
  fail(response, error instanceof BudgetExceededError ? 402 : passes ? 503 : 400, error.message);
}

/** Sends a response whose message the providers' clients can read, and which they retry only from status 500. */
function fail(response: ServerResponse, status: number, cause: string): void {
  const message = `runstate: ${cause}`;
  response.writeHead(status, {
    'content-type': 'application/json',
    ...(status < 500 && { 'x-should-retry': 'false' }),
  });
  response.end(JSON.stringify({ type: 'error', message, error: { type: 'runstate_error', message } }));
}

// ------------------------------------------------------------------ the request to the provider

/**
 * Returns a `fetch` for a URL, headers and a complete body. Node's own ignores proxies, and gives up after five silent
 * minutes, so this uses the global one only if the program has replaced that.
 */
export function forwardingFetch(warn: (message: string) => void): typeof fetch {
  return (input, init) => {
    if (unpatchedFetch() !== originalFetch) return fetch(input, init);
    const url = input as URL;
    let proxy: Proxy | undefined;
    try {
      proxy = chooseProxies('env', [url.origin])[url.origin];
    } catch (error) {
      if (!(error instanceof ConfigError)) throw error;
      warn(`the endpoint connects to ${url.hostname} without a proxy, because of ${error.message}`);
    }
    return sendRequest(url, init!, proxy);
  };
}

/** Each request has its own connection. One that the provider has just closed would make a call's outcome unknown. */
function sendRequest(
  url: URL,
  { method, headers, body, signal }: RequestInit,
  proxy: Proxy | undefined,
): Promise<Response> {
  const secure = url.protocol === 'https:';
  const relay = secure ? undefined : proxy;
  const options: TunnelOptions = {
    method,
    path: (relay ? url.origin : '') + url.pathname + url.search,
    headers: { ...Object.fromEntries(new Headers(headers)), host: url.host, ...(relay && proxyCredentials(relay)) },
    agent: proxy && secure ? new TunnelAgent() : false,
    signal: signal ?? undefined,
  };
  return new Promise((resolve, reject) => {
    let isConnected = false;
    let tunnel: http.ClientRequest | undefined;
    const giveUp = (error: NodeJS.ErrnoException): void => {
      const code = `${error.code ?? error.name}${proxy ? ` through the proxy ${proxy.url}` : ''}`;
      reject(new TypeError('fetch failed', { cause: isConnected ? error : new NotConnected(code) }));
      cancelTimer();
      tunnel?.destroy();
      request.destroy();
    };
    const cancelTimer = startIoTimer(CONNECT_MS, () => giveUp(new NotConnected('ETIMEDOUT')));
    options.openTunnel = (done) => {
      tunnel = requestTunnel(proxy!, url).on('error', done);
      tunnel.on('connect', ({ statusCode = 0 }, socket) => {
        if (statusCode >= 200 && statusCode < 300) return done(null, socket);
        socket.destroy();
        done(new NotConnected(`HTTP ${statusCode}`));
      });
    };
    const request = (secure ? https : http).request(relay?.url ?? url, options);
    request.on('socket', (socket: Socket) =>
      socket.once(secure ? 'secureConnect' : 'connect', () => {
        isConnected = true;
        cancelTimer();
        socket.setKeepAlive(true, KEEP_ALIVE_MS);
      }),
    );
    request.on('error', giveUp).on('response', (reply) => {
      try {
        resolve(toResponse(reply, method));
      } catch (error) {
        giveUp(error as Error); // a status or a header that `Response` rejects
      }
    });
    request.end(body ?? undefined);
  });
}

function toResponse(reply: http.IncomingMessage, method: string | undefined): Response {
  const fields = Object.entries(reply.headersDistinct).flatMap(([name, values]) =>
    values!.map((value): [string, string] => [name, value]),
  );
  const init = { status: reply.statusCode!, headers: fields };
  if (method === 'HEAD' || WITHOUT_BODY.includes(init.status)) return (reply.resume(), new Response(null, init));
  const decoder = DECODERS.get(reply.headers['content-encoding']?.toLowerCase() ?? '');
  const body = decoder ? pipeline(reply, decoder(), () => {}) : reply;
  return new Response(Readable.toWeb(body) as ReadableStream<Uint8Array>, init);
}
