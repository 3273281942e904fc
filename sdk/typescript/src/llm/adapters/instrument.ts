/**
 * Intercepts the global `fetch`, for `Meter.instrument` and for replay checks. A model call that gets no meter is reported.
 *
 * Many clients keep the `fetch` that they found when they were created. Node's diagnostics channel still shows their
 * requests, which is enough to warn of them, and to refuse them.
 */

import { AsyncResource } from 'node:async_hooks';
import { subscribe } from 'node:diagnostics_channel';
import { unescape } from 'node:querystring';
import { buffer } from 'node:stream/consumers';
import { callStorage, isChecking, refuseInCheck } from '../../core/runtime/call-state.js';
import { idleMeters } from '../../durable/attempt.js';
import { ConfigError } from '../../errors.js';
import { hasJobOrRun } from '../../runs/run.js';
import type { Accountant } from '../accounts/accounting.js';
import { currentSender } from '../nesting.js';
import { refuse } from '../refusals.js';
import {
  apiOf,
  howToCharge,
  isForeignCall,
  isModelCall,
  isModelPath,
  isModelSocket,
  isPaidHost,
  isPaidPost,
  mayCallModel,
} from '../requests.js';
import { checkUrl, Coverage, endpoints, furtherPathsOn } from '../servers.js';
import { type FetchSettings, meteredFetch, reportMissed, type Why } from './exchanges.js';
import { contentOf, copyOf, type FetchArguments } from './fetch-arguments.js';
import { patchFetch, patchHttpClients, restoreFetch } from './patches.js';

const CLUSTER_PATHS = '/v1/spaces/'; // the SDK's own requests use `node:http`, and some of them end in `/messages`

const UNKNOWN_SERVER: Why = {
  cause: 'instrument() does not know that server',
  remedy: 'Pass it the URLs of all the servers that it should meter',
};
const EARLIER_FETCH: Why = {
  cause: 'their client does not use the instrumented fetch',
  remedy: 'Call instrument() before the client is created, in a module that you import first, or pass it meter.fetch',
};
const WEBSOCKETS: Why = {
  cause: 'the meter cannot read a WebSocket',
  remedy: "Use the provider's HTTP API, or open the socket in meter.call",
};

/** One call of `instrument`. */
interface Entry {
  accountant: Accountant;
  coverage: Coverage;
  settings: Omit<FetchSettings, 'send'>;
}

/** A request of Node's HTTP client undici, before it is sent. */
interface Outgoing {
  origin: string;
  path: string;
  method: string;
  upgrade: string | null;
  body: Partial<AsyncIterable<Uint8Array>> | null;
}

/**
 * One copy of the SDK in this process. Several can instrument with one meter's name, and still charge each call once.
 *
 * Next.js evaluates the SDK and the program's modules once for `instrumentation.ts`, and again for the routes. Each copy
 * then hooks `fetch`, but only the one that runs a job can see that job. Other releases use this too, so keep its form.
 */
interface Copy {
  /** Returns whether it instruments with a meter of this label, and has the caller's job or run. */
  ownsCall(label: string): boolean;
  route(inner: typeof fetch, ...args: FetchArguments): Promise<Response>;
}

const copies = ((globalThis as Record<symbol, unknown>)[Symbol.for('runstate.hooks')] ??= new Set()) as Set<Copy>;

/** The URL that the hook has inspected, and that the diagnostics channel is about to show. */
const inspected = callStorage<string>();
let entries: Entry[] = [];
let isWatching = false;

const THIS_COPY: Copy = {
  ownsCall: (label) => hasJobOrRun() && entries.some(({ accountant }) => accountant.label === label),
  route,
};

export function instrument(accountant: Accountant, settings: Entry['settings'], urls: readonly unknown[]): void {
  const coverage = new Coverage(urls.map((url) => checkUrl(url, 'instrument')));
  const accountants = [accountant]; // with those that it replaces, as when a module is evaluated again
  for (const other of entries.filter((each) => each.accountant !== accountant)) {
    const shared = coverage.sharedWith(other.coverage);
    if (shared === undefined) continue;
    if (other.accountant.label !== accountant.label) throw conflict(other, shared);
    accountants.push(other.accountant);
  }
  if (typeof globalThis.fetch !== 'function') {
    throw new ConfigError('instrument: there is no global fetch; restore globalThis.fetch before this call');
  }
  patchFetch(route);
  entries.push({ accountant, coverage, settings });
  const own = entries.filter((each) => accountants.includes(each.accountant));
  const strict = own.some((each) => each.settings.strict) || settings.strict;
  own.forEach((each) => Object.assign(each, { accountant, settings: { ...settings, strict } }));
  copies.add(THIS_COPY);
  idleMeters.add(accountant.label);
  watchRequests();
}

/** Undoes `instrument` for all meters of one name. A hook that a tracer has wrapped stays, and passes everything on. */
export function uninstrument({ label }: Accountant): void {
  entries = entries.filter(({ accountant }) => accountant.label !== label);
  idleMeters.delete(label);
  if (entries.length === 0) restoreFetch();
}

function conflict({ accountant }: Entry, server: string): ConfigError {
  return new ConfigError(
    `instrument: ${accountant.label} already instruments ${server}, and a server can have only one meter. Pass each ` +
      'meter its own URLs, or call uninstrument() on a meter of that name first.',
  );
}

/** Sends a request, through its meter if it has one. */
function route(inner: typeof fetch, ...args: FetchArguments): Promise<Response> {
  const [input, init] = args;
  const request = input as Partial<Request> | undefined;
  const href = request?.url ?? (input as string);
  if (entries.length === 0 || currentSender() || !URL.canParse(href)) return inner(...args);
  const owner = [THIS_COPY, ...copies].find((copy) =>
    entries.some(({ accountant }) => copy.ownsCall(accountant.label)),
  );
  if (owner !== undefined && owner !== THIS_COPY) return owner.route(inner, ...args);
  const url = new URL(href);
  if (endpoints.has(url.origin)) return inner(...args);
  const path = unescape(url.pathname);
  const found = covering(url, () => typeof init?.body === 'string' && isModelCall(path, init.body));
  if (found.some(({ accountant }) => accountant !== found[0]!.accountant)) {
    return Promise.resolve(refuse(conflict(found[0]!, url.hostname), undefined)); // a variable has changed
  }
  if (found.length > 0) return meter(found[0]!, inner)(...args);
  const isPost = (init?.method ?? request?.method)?.toUpperCase() === 'POST';
  return isPost && mayCallModel(path) ? sendUncovered(inner, url, args) : inner(...args);
}

function meter({ accountant, settings }: Entry, send: typeof fetch): typeof fetch {
  return meteredFetch(accountant, { ...settings, send, isInstrumented: true });
}

/** Returns the meters of a request. A further server has the meter that names no server, unless another one names it. */
function covering(url: URL, callsModel: () => boolean): Entry[] {
  // Outside its base URL, a gateway may have other services, but also the APIs of further providers.
  const covers = (path: string): boolean => url.pathname.startsWith(path) || callsModel();
  const found = entries.filter(({ coverage }) => coverage.pathsOn(url).some(covers));
  if (found.length > 0 || !furtherPathsOn(url).some(covers)) return found;
  return entries
    .filter(({ coverage }) => coverage.isDefault)
    .map((entry) => ({ ...entry, settings: { ...entry.settings, isFurther: true } }));
}

/** Sends a POST that no meter covers, and that may call a model. */
async function sendUncovered(inner: typeof fetch, url: URL, args: FetchArguments): Promise<Response> {
  let content = contentOf(args);
  if (content instanceof Promise) {
    args = copyOf(...args);
    content = await content;
  }
  try {
    reportIfModelCall(expecting(url), url, content, UNKNOWN_SERVER);
  } catch (error) {
    if (error instanceof ConfigError) return refuse(error, apiOf(unescape(url.pathname)));
    throw error;
  }
  return inspected.run(url.href, () => inner(...args));
}

/** Returns the meter that expects every model call to be metered, because it is strict or names no server. */
function expecting({ origin }: URL): Entry | undefined {
  if (endpoints.has(origin)) return undefined;
  return entries.find(({ settings }) => settings.strict) ?? entries.find(({ coverage }) => coverage.isDefault);
}

/** Reports a POST that has no meter, if it calls a model. `why` applies to a supported API. */
function reportIfModelCall(entry: Entry | undefined, url: URL, content: string | undefined, why: Why): void {
  const path = unescape(url.pathname);
  if (isForeignCall(path, content)) {
    const remedy = `${howToCharge(path)}, or use an API that the meter supports`;
    report(entry, url, { cause: `the meter does not understand POST ${path}`, remedy });
  } else if (isModelCall(path, undefined) || isModelCall(path, content)) report(entry, url, why);
}

/** Reports a POST that has not passed the hook, if it calls a model. */
function reportBypass(url: URL, content: string | undefined, why: Why): void {
  const path = unescape(url.pathname);
  const covered = covering(url, () => isModelCall(path, content))[0];
  const found = endpoints.has(url.origin) ? undefined : covered;
  const isProvider = found !== undefined || isCheckedProvider(url);
  if (isProvider && isModelPath(path)) report(found, url, why, true);
  else if (isProvider && isPaidPost(url.hostname, path)) {
    report(found, url, { ...why, remedy: why === EARLIER_FETCH ? why.remedy : howToCharge(path) }, true);
  } else reportIfModelCall(found ?? expecting(url), url, content, why);
}

/** Reports a WebSocket to a provider, or to a model on another server. An endpoint answers it with a refusal. */
function reportSocket(url: URL): void {
  if ((entries.length === 0 && !isChecking()) || currentSender() || endpoints.has(url.origin)) return;
  const path = unescape(url.pathname);
  const [found] = covering(url, () => isModelSocket(path));
  if (found !== undefined || isCheckedProvider(url)) report(found, url, WEBSOCKETS, true);
  else if (isModelSocket(path)) report(expecting(url), url, WEBSOCKETS);
}

function isCheckedProvider(url: URL): boolean {
  return isChecking() && new Coverage([]).pathsOn(url).length > 0;
}

/** A server that no meter covers may be free, such as a local one. */
function report(entry: Entry | undefined, url: URL, why: Why, isCovered = false): void {
  refuseInCheck(`makes a model call to ${url.hostname} that no meter records`);
  if (entry === undefined) return;
  const { accountant, settings } = entry;
  const isPaid = isCovered || isPaidHost(url.hostname);
  // These hooks cannot wait for the cluster, so a budget that only the cluster has applies from a later call on.
  if (isPaid && !accountant.hadBudget) accountant.hasBudget().catch(() => {});
  reportMissed(accountant, settings, url.host, why, isPaid && accountant.hadBudget);
}

/** Starts to look for the model calls that have passed no meter. */
export function watchRequests(): void {
  if (isWatching) return;
  isWatching = true;
  subscribe('undici:request:create', (message) => inspect((message as { request: Outgoing }).request));
  patchHttpClients((url, library) => {
    if (library === 'websocket') return reportSocket(url);
    if (!isUnmetered(url)) return;
    const remedy = 'Pass their client meter.fetch, or send them to meter.endpoint';
    reportBypass(url, undefined, { cause: `instrument() cannot meter ${library}`, remedy });
  });
}

/** Returns whether a POST may be a model call that is neither metered nor reported, although someone expects that. */
function isUnmetered(url: URL): boolean {
  if ((entries.length === 0 && !isChecking()) || url.pathname.includes(CLUSTER_PATHS)) return false;
  if (currentSender() || inspected.getStore() === url.href) return false;
  const path = unescape(url.pathname);
  return mayCallModel(path) || isPaidPost(url.hostname, path);
}

function inspect(request: Outgoing): void {
  const isHandshake = request.upgrade === 'websocket';
  if ((request.method !== 'POST' && !isHandshake) || !URL.canParse(request.path, request.origin)) return;
  const url = new URL(request.path, request.origin);
  if (!isHandshake && !isUnmetered(url)) return;
  const check = AsyncResource.bind((content?: string) =>
    isHandshake ? reportSocket(url) : reportBypass(url, content, EARLIER_FETCH),
  );
  if (isChecking() && request.body?.[Symbol.asyncIterator]) {
    request.body = checked(request.body as AsyncIterable<Uint8Array>, check);
    return;
  }
  try {
    check();
  } catch (error) {
    request.body = failing(error); // a subscriber cannot throw
  }
}

/** Passes a body on. A request is sent with its first chunk, so the server sees nothing of one that `check` refuses. */
async function* checked(body: AsyncIterable<Uint8Array>, check: (content: string) => void): AsyncGenerator<Uint8Array> {
  const content = await buffer(body);
  check(content.toString());
  yield content;
}

function failing(error: unknown): AsyncIterable<Uint8Array> {
  return { [Symbol.asyncIterator]: () => ({ next: () => Promise.reject(error as Error) }) };
}
