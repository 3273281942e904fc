/**
 * Intercepts the global `fetch`, for `Meter.instrument` and for replay checks. No other module patches anything.
 *
 * Many clients keep the `fetch` that they found when they were created. Node's diagnostics channel still shows their
 * requests, which is enough to warn of them, and to refuse them in a check.
 */

import { AsyncResource } from 'node:async_hooks';
import { subscribe } from 'node:diagnostics_channel';
import { unescape } from 'node:querystring';
import { buffer } from 'node:stream/consumers';
import { ConfigError } from '../errors.js';
import { refusals } from '../runtime/checking.js';
import type { Accountant } from './accounting.js';
import { currentSender } from './nesting.js';
import { refuse } from './refusals.js';
import { apiOf, isModelCall } from './requests.js';
import { checkUrl, Coverage, endpoints } from './servers.js';

/** One call of `instrument`. */
interface Entry {
  accountant: Accountant;
  coverage: Coverage;
  /** Returns a `fetch` that meters the requests to `send`. */
  meter(send: typeof fetch): typeof fetch;
}

/** A request of Node's HTTP client undici, before it is sent. */
interface Outgoing {
  origin: string;
  path: string;
  method: string;
  body: Partial<AsyncIterable<Uint8Array>> | null;
}

/** The function that each hook has replaced. */
const replaced = new WeakMap<typeof fetch, typeof fetch>();
let entries: Entry[] = [];
let isWatching = false;

export function instrument(accountant: Accountant, meter: Entry['meter'], urls: readonly string[]): void {
  const coverage = new Coverage(urls.map((url) => checkUrl(url, 'instrument')));
  for (const other of entries.filter((each) => each.accountant !== accountant)) {
    const shared = coverage.sharedWith(other.coverage);
    if (shared !== undefined) throw conflict(other, shared);
  }
  const inner = globalThis.fetch;
  if (typeof inner !== 'function') {
    throw new ConfigError('instrument: there is no global fetch; start Node without --no-experimental-fetch');
  }
  if (!replaced.has(inner)) {
    // A tracer may have marked its own wrapper, so that it is not installed twice.
    globalThis.fetch = Object.assign((...args: Parameters<typeof fetch>) => route(inner, ...args)(...args), inner);
    replaced.set(globalThis.fetch, inner);
  }
  entries.push({ accountant, coverage, meter });
  watchRequests();
}

/** Undoes `instrument` for all meters of one name. A hook that a tracer has wrapped stays, and passes everything on. */
export function uninstrument({ label }: Accountant): void {
  entries = entries.filter(({ accountant }) => accountant.label !== label);
  if (entries.length === 0) globalThis.fetch = unhookedFetch();
}

/** Returns the global `fetch`, or the function that the hook has replaced. */
export function unhookedFetch(): typeof fetch {
  return replaced.get(globalThis.fetch) ?? globalThis.fetch;
}

function conflict({ accountant }: Entry, server: string): ConfigError {
  return new ConfigError(
    `instrument: ${accountant.label} already instruments ${server}, and a server can have only one meter. Pass each ` +
      'meter its own URLs, or call uninstrument() on a meter of that name first.',
  );
}

/** Returns the function that sends a request. */
function route(inner: typeof fetch, ...[input, init]: Parameters<typeof fetch>): typeof fetch {
  const href = (input as Request | undefined)?.url ?? (input as string);
  if (entries.length === 0 || currentSender() || !URL.canParse(href)) return inner;
  const url = new URL(href);
  if (endpoints.has(url.origin)) return inner;
  const callsModel = (): boolean => typeof init?.body === 'string' && isModelCall(unescape(url.pathname), init.body);
  const [found, ...others] = covering(url, callsModel);
  if (found === undefined) {
    warnIfMissed(url, callsModel);
    return inner;
  }
  if (others.every(({ accountant }) => accountant === found.accountant)) return found.meter(inner);
  return () => Promise.resolve(refuse(conflict(found, url.hostname), undefined)); // a variable has changed
}

/** Outside its base URL, a gateway may have other services, but also the APIs of further providers. */
function covering(url: URL, callsModel: () => boolean): Entry[] {
  return entries.filter(({ coverage }) =>
    coverage.pathsOn(url).some((path) => url.pathname.startsWith(path) || callsModel()),
  );
}

/** A program that names no server expects all its model calls to be metered. */
function warnIfMissed({ host }: URL, callsModel: () => boolean): void {
  const entry = entries.find(({ coverage }) => coverage.isDefault);
  if (entry === undefined || !callsModel()) return;
  entry.accountant.warnOnce(
    `the model calls to ${host} are neither limited nor charged, because instrument() does not know that server. ` +
      'Pass it the URLs of all the servers that it should meter.',
  );
}

/** Starts to look for the model calls that have passed no meter. */
export function watchRequests(): void {
  if (!isWatching) subscribe('undici:request:create', (message) => inspect((message as { request: Outgoing }).request));
  isWatching = true;
}

function inspect(request: Outgoing): void {
  if (request.method !== 'POST' || currentSender() || !URL.canParse(request.path, request.origin)) return;
  const url = new URL(request.path, request.origin);
  if (apiOf(unescape(url.pathname)) === undefined) return;
  const endCheck = refusals.getStore();
  if (endCheck !== undefined && request.body?.[Symbol.asyncIterator]) {
    request.body = unlessModelCall(url, request.body as AsyncIterable<Uint8Array>, AsyncResource.bind(endCheck));
  } else if (!endpoints.has(url.origin)) {
    covering(url, () => false)[0]?.accountant.warnOnce(
      `a model call to ${url.host} was neither limited nor charged, because its client does not use the instrumented ` +
        'fetch. Call instrument() before the client is created, in a module that you import first, or pass it meter.fetch.',
    );
  }
}

/** Passes a body on. A request is sent with its first chunk, so the server sees nothing of one that this refuses. */
async function* unlessModelCall(
  url: URL,
  body: AsyncIterable<Uint8Array>,
  endCheck: (action: string) => Error,
): AsyncGenerator<Uint8Array> {
  const content = await buffer(body);
  if (isModelCall(unescape(url.pathname), content.toString())) {
    throw endCheck(`makes a model call to ${url.hostname} that no meter records`);
  }
  yield content;
}
