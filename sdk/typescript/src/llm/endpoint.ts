/** A local HTTP server that passes an agent's requests to a metered `fetch`, for the duration of one function. */

import { AsyncResource } from 'node:async_hooks';
import { randomBytes } from 'node:crypto';
import { once } from 'node:events';
import { createServer, type IncomingMessage, type ServerResponse } from 'node:http';
import type { AddressInfo } from 'node:net';
import { unescape } from 'node:querystring';
import { isTransient, refusalOf } from '../codes.js';
import { untilInterrupted } from '../core/work/regions.js';
import { outsideHistory } from '../durable/state/routines.js';
import { BudgetExceededError, LeaseLostError, type RunstateError, StoppedError, TimeoutError } from '../errors.js';
import type { Accountant } from './accounts/accounting.js';
import { at } from './formats/fields.js';
import { isPaidPost } from './paid.js';
import { apiOf, isSigned } from './requests.js';
import { checkUrl, endpoints } from './servers.js';

const HOST = '127.0.0.1';
const BODY_MIB = 64;
const HOP_BY_HOP = ['connection', 'keep-alive', 'proxy-authorization', 'proxy-connection', 'te', 'trailer', 'upgrade'];
const FRAMING = ['content-length', 'transfer-encoding'];
const NOT_IN_REQUESTS = new Set([...HOP_BY_HOP, ...FRAMING, 'host', 'expect', 'accept-encoding']);
const NOT_IN_RESPONSES = new Set([...HOP_BY_HOP, ...FRAMING, 'content-encoding']);
const UNTRUSTED = /CERT|^UNABLE_TO_VERIFY/;
const VERSIONED = /\/v\d|\/deployments\/|\/model\//; // clients differ in whether they add the version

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
