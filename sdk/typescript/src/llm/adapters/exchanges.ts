/**
 * The life of one HTTP call through a meter.
 *
 * `meteredFetch` gives each POST an `Exchange`. In a durable job, that first looks for the response in the history.
 * Otherwise it waits for a ticket or is refused, sends the request, and leaves the settlement to the response's body.
 */

import { unescape } from 'node:querystring';
import { checkCount } from '../../config/arguments.js';
import { describeError } from '../../core/runtime/log.js';
import { currentJob } from '../../core/work/job-context.js';
import { interruptible } from '../../core/work/regions.js';
import { idleMeters, noteUnsettledCall } from '../../durable/attempt.js';
import { type Routine, routines } from '../../durable/state/routines.js';
import { ConfigError, RunstateError } from '../../errors.js';
import { checkRequest, warnIfLate, warnIfUnrecorded } from '../../runs/owners.js';
import type { Accountant } from '../accounts/accounting.js';
import { credentialOf } from '../accounts/pauses.js';
import type { Ticket } from '../accounts/settlements.js';
import type { TokenEstimate } from '../estimates.js';
import { at, isSet, type Json, objectAt, parse } from '../formats/fields.js';
import { isMediaPath, type MediaRequest, readRequest } from '../formats/media.js';
import { exhaustedSeconds, rateLimited } from '../formats/rate-limits.js';
import { currentSender, sendingFor } from '../nesting.js';
import { remedyFor } from '../prices.js';
import { readerFor } from '../readers.js';
import { finalRefusal, NotConnected, refuse, unsent, wasNotSent } from '../refusals.js';
import {
  apiOf,
  deploymentOf,
  effectOf,
  howToCharge,
  isPaidPost,
  isSigned,
  lacksStreamUsage,
  measure,
  paidEndpoint,
  rejectsStreamUsage,
  withStreamUsage,
} from '../requests.js';
import { type Api, type Demand, NOT_SENT, type Outcome, REJECTED, UNKNOWN } from '../usage.js';
import { correct, label, retrievalOf } from './background.js';
import { observeBody, withBody } from './bodies.js';
import { copyOf } from './fetch-arguments.js';
import { mayHaveWrongOwner, UNBOUND } from './langchain.js';
import { embedInStep, isStepEmbedding } from './recording/embeddings.js';
import { EarlierRequests, identify, secretsOf } from './recording/recorded-form.js';
import { type ModelRequest, RecordedCall, type Recorder } from './recording/replay.js';

// The `timeout` of a provider's client includes the wait, so the wait takes at most half of it by default.
const CLIENT_TIMEOUT_SECONDS = 600;
const CLIENT_TIMEOUT_HEADER = 'x-stainless-timeout';
const GENERATED_CLIENT_HEADER = 'x-stainless-retry-count'; // sent by OpenAI's client and those of the same generator
const SIGNED_TIMEOUT_MS = 240_000; // AWS rejects a signature after five minutes
const NOT_CONNECTED =
  /^(UND_ERR_CONNECT_TIMEOUT|UND_ERR_INVALID_ARG|ERR_SSL_WRONG_VERSION_NUMBER)$|CERT|^UNABLE_TO_VERIFY/;

const earlierRequests = new WeakMap<Routine['execution'], EarlierRequests>();

export interface FetchSettings {
  send: typeof fetch | undefined;
  /** The option of `Meter`. */
  unmetered: 'warn' | 'error' | undefined;
  /** The option of `instrument`. */
  strict?: boolean | undefined;
  /** Whether the requests come from the hook of `instrument`. */
  isInstrumented?: boolean;
  /** Whether the requests go to one of the further servers, whose calls some histories lack. */
  isFurther?: boolean;
  estimate: ((body: Json) => TokenEstimate) | undefined;
  streamUsage: boolean;
  timeoutMs: number | undefined;
}

type Input = Parameters<typeof fetch>[0];

export function meteredFetch(accountant: Accountant, settings: FetchSettings): typeof fetch {
  return async (input, init) => {
    const outer = currentSender();
    if (outer?.isInstrumented) {
      if (outer.accountant === accountant) return (settings.send ?? fetch)(input, init);
      const cause = `${outer.accountant.label} instruments its server and would charge it too`;
      const message = `${accountant.label}: the call was not sent, because ${cause}. Use one Meter object.`;
      return refuse(new ConfigError(message), undefined);
    }
    const request = typeof input === 'object' && 'url' in input ? input : undefined;
    const method = (init?.method ?? request?.method ?? 'GET').toUpperCase();
    const url = request?.url ?? (input as string | URL).toString();
    const routine = routines.getStore();
    const secrets = routine ? secretsOf(url, init?.headers ?? request?.headers) : [];
    secrets.forEach((secret) => routine!.execution.secrets.add(secret));
    const watch = (response: Response): Response =>
      watchRetrieval(accountant, method, url, response, signalOf(init, request));
    if (method !== 'POST') {
      if (routine && URL.canParse(url)) noteUnrecorded(accountant, method, unescape(new URL(url).pathname));
      return watch(await forward(accountant, settings, input, init));
    }
    const exchange = new Exchange(accountant, settings, input, init, request);
    const refusal = exchange.refuseIfMixedUp();
    if (refusal !== undefined) return refusal;
    try {
      return watch(
        await (routine === undefined
          ? exchange.run()
          : interruptible(
              () => exchange.runRecorded(routine, secrets),
              () => exchange.stall(),
            )),
      );
    } catch (error) {
      if (!exchange.sent && init?.headers) unsent.add(init.headers);
      throw error;
    }
  };
}

/** A call that may start. */
interface Admitted {
  api: Api;
  ticket: Ticket;
  streams: boolean;
  /** The body, if the meter changed it to ask for the usage. */
  changed?: string | undefined;
  /** The outcome of a success, if the request alone shows it. */
  known?: Outcome | undefined;
}

/** One POST request. */
class Exchange {
  /** Whether the request may have reached the provider. */
  sent = false;
  readonly #url: URL;
  readonly #path: string;
  /** Whether its path is that of an API that a durable job records. */
  readonly #mayBeMetered: boolean;
  /** Whether `meter.call` charges it, unless it is such a call. */
  readonly #isInBlock = currentSender()?.isBlock === true;
  /** Decided at the start, because a recorded call is sent outside its job's history. */
  readonly #mayBypassLimits: boolean;
  #headers: Headers;
  #signal: AbortSignal | undefined;
  #api: Api | undefined;
  /** The body, if it was read. */
  #content: string | Buffer<ArrayBuffer> | undefined;
  #body: Json | undefined;
  #recorder: Recorder | undefined;

  constructor(
    private readonly accountant: Accountant,
    private readonly settings: FetchSettings,
    private input: Input,
    private init: RequestInit | undefined,
    private readonly request: Request | undefined,
  ) {
    this.#url = new URL(request?.url ?? (input as string | URL));
    this.#path = unescape(this.#url.pathname);
    this.#mayBeMetered = apiOf(this.#path) !== undefined;
    this.#mayBypassLimits = !refuses(settings, true);
    if (this.#mayBeMetered || this.#isPaid) [this.input, this.init] = copyOf(input, init);
    this.#headers = new Headers(this.init?.headers ?? request?.headers);
    this.#signal = signalOf(init, request);
  }

  /** Whether it is known to cost money. A request that is not is sent at once, with the caller's arguments. */
  get #isPaid(): boolean {
    return !this.#isInBlock && isPaidPost(this.#url.hostname, this.#path);
  }

  /** Refuses a call that may have another owner's context. It must not reach that owner's history either. */
  refuseIfMixedUp(): Response | undefined {
    if (!(this.#mayBeMetered && mayHaveWrongOwner(this.#headers))) return undefined;
    return refuse(finalRefusal(`${this.accountant.label}: ${UNBOUND}`), undefined);
  }

  /** Like `run`, unless the history of a durable job has the response. */
  async runRecorded(routine: Routine, secrets: string[]): Promise<Response> {
    if (this.settings.isFurther && routine.execution.store.origin.lacksFurtherServers) {
      noteUnrecorded(this.accountant, 'POST', this.#path, "pass its server's URL to instrument()");
      return this.run();
    }
    const content = this.#mayBeMetered ? await this.#readContent() : '';
    const api = apiOf(this.#path, content);
    const body = (this.#body = objectAt(parse(content)));
    if (api === undefined || !isSet(body)) {
      if (!this.#isPaid) noteUnrecorded(this.accountant, 'POST', this.#path);
      return this.run();
    }
    warnIfLate(routine.execution);
    const earlier = earlierRequests.getOrInsertComputed(routine.execution, () => new EarlierRequests());
    const identity = identify(api, this.#path, earlier.items.share(body, content.length), earlier);
    if (isStepEmbedding(routine, api, identity)) {
      return embedInStep(routine, identity, secrets, isSigned(this.#headers, this.#url), () => this.run());
    }
    const send: ModelRequest['send'] = (signal, recorder, changes) => {
      this.#signal = signal;
      this.#recorder = recorder;
      this.init = { ...this.init, ...changes, signal };
      if (changes) {
        this.#headers = changes.headers;
        this.#content = changes.body;
        this.#body = undefined;
      }
      return this.run();
    };
    const url = this.#url;
    const path = this.#path;
    const headers = this.#headers;
    const signal = this.#signal;
    return new RecordedCall(routine, { api, url, path, headers, secrets, content, body, identity, signal, send }).run();
  }

  /**
   * Returns the response to an interrupted call, whose body never arrives.
   *
   * Without a response, the client's timer would keep a stopped worker alive, and then throw into the abandoned handler.
   * From version 7, the OpenAI client also times the body, unless its length is 0. It still reads such a body if that is
   * not JSON. Other clients could take it for an empty reply, so they get no length.
   */
  stall(): Response {
    noteUnsettledCall();
    const headers = this.#headers.has(GENERATED_CLIENT_HEADER) ? { 'content-length': '0' } : undefined;
    return new Response(new ReadableStream(), { headers });
  }

  async run(): Promise<Response> {
    let admitted: Admitted | undefined;
    try {
      if (this.#mayBeMetered) admitted = await this.#admit();
      else if (this.#isPaid) admitted = await this.#admitPaid();
      else this.#checkUnmetered(false);
    } catch (error) {
      this.#signal?.throwIfAborted();
      if (error instanceof RunstateError) return refuse(error, this.#api);
      throw error;
    }
    if (admitted === undefined) return this.#send(this.#content);
    const { ticket, changed } = admitted;
    this.#recorder?.onAdmitted(ticket);
    try {
      this.#signal?.throwIfAborted();
      let response = await this.#send(changed ?? this.#content);
      if (changed !== undefined && (await this.#mustUndoChange(response))) {
        admitted.changed = undefined;
        response = await this.#send(this.#content);
      }
      if (response.ok) return await this.#observe(response, admitted);
      await ticket.settle(await rejection(response)); // before the client gets it, so that its retry waits for a cooldown
      return response;
    } catch (error) {
      await ticket.settle(this.sent ? UNKNOWN : NOT_SENT);
      throw error;
    }
  }

  /** Waits until the call may start. Returns `undefined` for a request that is not metered. */
  async #admit(): Promise<Admitted | undefined> {
    const { accountant, settings } = this;
    const url = this.#url;
    const path = this.#path;
    const headers = this.#headers;
    const content = await this.#readContent();
    const api = (this.#api = apiOf(path, content));
    if (api === undefined) return this.#admitPaid();
    const body = this.#body ?? objectAt(parse(content));
    if (!isSet(body)) {
      const failure = `failed to read the body of POST ${path}, so it was not sent`;
      throw new ConfigError(`${accountant.label}: ${failure}; send an uncompressed JSON object`);
    }
    checkRequest(`a call of ${accountant.label}`, content);
    warnIfUnrecorded(`a call of ${accountant.label}`);
    const demand = demandOf(api, url, body, content, headers);
    const signed = isSigned(headers, url);
    const changed = settings.streamUsage && !signed ? withStreamUsage(api, body, content) : undefined;
    if (settings.unmetered === 'error')
      await this.#checkAccountable(demand, body, !changed && lacksStreamUsage(api, body));
    const ticket = await accountant.admit(demand, {
      tokens: settings.estimate && checkEstimate(settings.estimate, body),
      mayBypassLimits: this.#mayBypassLimits,
      timeoutMs: Math.min(settings.timeoutMs ?? defaultTimeoutMs(headers), signed ? SIGNED_TIMEOUT_MS : Infinity),
      signal: this.#signal,
    });
    ticket.background = Boolean(body.background);
    const streams = Boolean(body.stream) || url.searchParams.get('alt') === 'sse';
    return { api, ticket, streams, changed };
  }

  /** Like `#admit`, for a paid request to another API. Only some for images and audio can be charged. */
  async #admitPaid(): Promise<Admitted | undefined> {
    const { accountant, settings } = this;
    if (this.#isPaid) accountant.requireStep(effectOf('POST', this.#path)!);
    const media = isMediaPath(this.#path) ? await this.#readMedia() : undefined;
    if (media === undefined) return void this.#checkUnmetered(await accountant.hasBudget());
    const { api, fields, ceiling } = media;
    const demand = { ...demandOf(api, this.#url, fields, '', this.#headers), ceiling };
    if (settings.unmetered === 'error') await this.#checkAccountable(demand, {}, false);
    const timeoutMs = settings.timeoutMs ?? defaultTimeoutMs(this.#headers);
    const ticket = await accountant.admit(demand, { timeoutMs, signal: this.#signal });
    const known = media.isExact ? ({ kind: 'billed', usage: { counts: ceiling } } as const) : undefined;
    return { api, ticket, streams: String(fields.stream) === 'true', known };
  }

  async #readContent(): Promise<string> {
    this.#content ??= await readBody(this.init?.body ?? this.request?.body);
    return this.#content.toString();
  }

  async #readMedia(): Promise<MediaRequest | undefined> {
    const given = this.init?.body ?? this.request?.body;
    const deployment = deploymentOf(this.#path);
    if (given instanceof FormData) return readRequest(this.#path, given, deployment);
    this.#content ??= await readBody(given);
    const content = new Response(this.#content, { headers: this.#headers });
    const isForm = this.#headers.get('content-type')?.startsWith('multipart/');
    const body: unknown = await (isForm ? content.formData() : content.json()).catch(() => undefined);
    return readRequest(this.#path, body instanceof FormData ? body : objectAt(body), deployment);
  }

  #checkUnmetered(evadesBudget: boolean): void {
    const { accountant, settings } = this;
    const path = paidEndpoint(this.#url.hostname, this.#path);
    if (path === undefined || this.#isInBlock) return;
    idleMeters.clear();
    currentJob()?.throwIfEnded();
    const cause = `POST ${path} is not metered`;
    const remedy = howToCharge(this.#path);
    if (settings.unmetered === 'error' && !settings.strict) throw this.#refusal(cause, remedy);
    if (refuses(settings, evadesBudget)) {
      const why = { cause: `the meter cannot tell the cost of POST ${path}`, remedy };
      reportMissed(accountant, settings, this.#url.hostname, why, evadesBudget);
    }
    accountant.warnOnce(`${cause}, so its usage is not limited or charged. ${remedy}.`);
  }

  async #checkAccountable(demand: Demand, body: Json, lacksUsage: boolean): Promise<void> {
    if (body.background && !body.stream) {
      throw this.#refusal('a background response reports its usage only if retrieved', 'Remove `background`');
    }
    if (lacksUsage) throw this.#refusal('the stream would not report its usage', 'Set `stream_options.include_usage`');
    const [unpriced] = await this.accountant.unpriced(demand);
    if (unpriced !== undefined) {
      if (!demand.model)
        throw this.#refusal('the request names no model, so its price is unknown', 'Add `model` to it');
      const remedy = remedyFor(unpriced, demand.model) ?? 'Remove it from the request';
      throw this.#refusal(`'${unpriced}' has no known price for model '${demand.model}'`, remedy);
    }
  }

  #refusal(cause: string, remedy: string): ConfigError {
    return new ConfigError(
      `${this.accountant.label}: ${cause}, so the call was not sent. ${remedy}, or pass unmetered: 'warn'.`,
    );
  }

  /** Calls the wrapped `fetch`, which may be another meter's. Without `body`, it gets the caller's arguments. */
  async #send(body: string | Buffer<ArrayBuffer> | undefined): Promise<Response> {
    const headers = this.#headers;
    headers.delete('content-length');
    try {
      const init = body === undefined ? this.init : { ...this.init, headers, body };
      const response = await forward(this.accountant, this.settings, this.input, init);
      this.sent = true;
      return response;
    } catch (error) {
      this.sent = !unsent.has(headers) && !wasNotSent(error) && !neverConnected(at(error, 'cause'));
      throw error;
    }
  }

  /** If the meter's change has caused this response, reports that, and returns whether to send the original request. */
  async #mustUndoChange(response: Response): Promise<boolean> {
    if (![400, 422].includes(response.status) || wasNotSent(response)) return false;
    if (!rejectsStreamUsage(await textOf(response))) return false;
    const isRefused = this.settings.unmetered === 'error';
    const outcome = isRefused ? "fails under unmetered: 'error'" : 'is sent again without it';
    this.accountant.warnOnce(
      `${this.#url.host} rejects \`stream_options\`, which the meter adds to learn a stream's usage, so each such ` +
        `stream ${outcome}. To send only the original request, pass streamUsage: false.`,
    );
    return !isRefused;
  }

  /** Returns the response with a body that settles the call when it ends. */
  async #observe(response: Response, { api, ticket, streams, changed, known }: Admitted): Promise<Response> {
    ticket.pauseFor(exhaustedSeconds(response.headers) ?? 0);
    if (known || response.body === null) return ticket.settle(known ?? UNKNOWN).then(() => response);
    const reader = readerFor(api, response.headers.get('content-type') ?? '', streams, changed !== undefined);
    this.#recorder?.onReader(reader);
    const settle = (complete: boolean): Promise<void> => {
      ticket.awaitsRecord = complete && this.#recorder !== undefined;
      if (reader.outcome !== UNKNOWN) return ticket.settle(reader.outcome);
      const partial = reader.partial();
      if (complete) ticket.warnOfMissingUsage(partial);
      return ticket.settle(UNKNOWN, partial);
    };
    let awaitsId = ticket.background;
    // This does not wait for the end of a stream, which a retrieval can overtake.
    const labelHold = (): Promise<void> | undefined => {
      if (!awaitsId || reader.responseId === '' || reader.outcome !== UNKNOWN) return undefined;
      awaitsId = false;
      return label(this.accountant, ticket, reader.responseId);
    };
    return withBody(response, observeBody(response.body, reader, settle, this.#signal, labelHold));
  }
}

function forward(accountant: Accountant, settings: FetchSettings, input: Input, init?: RequestInit): Promise<Response> {
  const send = settings.send ?? fetch;
  return sendingFor({ accountant, isInstrumented: settings.isInstrumented ?? false }, () => send(input, init));
}

function signalOf(init: RequestInit | undefined, request: Request | undefined): AbortSignal | undefined {
  return (init?.signal === undefined ? request?.signal : init.signal) ?? undefined;
}

function noteUnrecorded(accountant: Accountant, method: string, path: string, alternative?: string): void {
  const effect = effectOf(method, path);
  if (effect !== undefined) accountant.warnIfUnrecorded(effect, alternative);
}

/** Returns the response. If it is a background response, the usage in its body corrects the charge. */
function watchRetrieval(
  accountant: Accountant,
  method: string,
  url: string,
  response: Response,
  signal: AbortSignal | undefined,
): Response {
  const retrieval = retrievalOf(method, url);
  if (retrieval === undefined || !response.ok || response.body === null) return response;
  const streams = /[?&]stream=true\b/.test(url);
  const reader = readerFor(retrieval.api, response.headers.get('content-type') ?? '', streams, false);
  let charging: Promise<void> | undefined;
  const settle = async (): Promise<void> => {
    const { outcome } = reader;
    // An error without usage does not show that the call was free: the provider may have worked for a long time.
    if (outcome.kind === 'billed' && outcome !== REJECTED) await (charging ??= correct(accountant, retrieval, outcome));
  };
  return withBody(response, observeBody(response.body, reader, settle, signal));
}

/** Returns the demand of a request to a whole URL. */
export function demandOf(api: Api, url: URL, body: Json, content: string, headers: Headers): Demand {
  const demand = measure(api, `${url.protocol}//${url.hostname}${unescape(url.pathname)}`, body, content, headers);
  return { ...demand, server: url.host, credential: credentialOf(headers, url) };
}

export function defaultTimeoutMs(headers?: Headers): number {
  const announced = Number(headers?.get(CLIENT_TIMEOUT_HEADER));
  return ((announced > 0 ? announced : CLIENT_TIMEOUT_SECONDS) * 1000) / 2;
}

async function readBody(body: RequestInit['body']): Promise<string | Buffer<ArrayBuffer>> {
  return typeof body === 'string' ? body : Buffer.from(await new Response(body).arrayBuffer());
}

function checkEstimate(estimate: (body: Json) => TokenEstimate, body: Json): TokenEstimate {
  let tokens: Json;
  try {
    tokens = objectAt(estimate(structuredClone(body)));
  } catch (cause) {
    throw new ConfigError(`estimate: the function threw ${describeError(cause)}`, { cause });
  }
  return {
    inputTokens: checkCount(tokens.inputTokens, 'estimate: inputTokens', 0),
    outputTokens: checkCount(tokens.outputTokens, 'estimate: outputTokens', 0),
  };
}

/** Returns the outcome of a response with an error status. */
async function rejection(response: Response): Promise<Outcome> {
  if (wasNotSent(response)) return NOT_SENT;
  if (response.status === 303) return UNKNOWN; // the work was done, and its result is elsewhere
  return response.status === 429 ? rateLimited(response.headers, await textOf(response)) : REJECTED;
}

/** Reads the body of an error, and leaves it for the caller too. */
function textOf(response: Response): Promise<string> {
  const copy = response.clone();
  return copy.text().catch(() => '');
}

/** Returns whether the cause of a failed `fetch` shows that the provider got no request. */
function neverConnected(cause: unknown): boolean {
  if (cause instanceof NotConnected) return true;
  const { errors, syscall, code } = objectAt(cause);
  if (Array.isArray(errors)) return errors.every(neverConnected); // one for each address
  return syscall === 'connect' || syscall === 'getaddrinfo' || (typeof code === 'string' && NOT_CONNECTED.test(code));
}

// ------------------------------------------------------------------ requests that cannot be charged

type MissedSettings = Pick<FetchSettings, 'unmetered' | 'strict'>;

/** Why a model call is not charged, and what to do about it. */
export interface Why {
  cause: string;
  remedy: string;
}

/** Returns whether to refuse one. `evadesLimit` is whether it is known to need a limit that the meter has. */
function refuses({ unmetered, strict }: MissedSettings, evadesLimit: boolean): boolean {
  // A job finishes by the rules under which it began.
  const isExempt = routines.getStore()?.execution.store.origin.hasUnchargedCalls;
  return strict ?? (evadesLimit && unmetered !== 'warn' && !isExempt);
}

/** Warns of a model call that the meter cannot charge. If it refuses the call, also throws and fails the job. */
export function reportMissed(
  accountant: Accountant,
  settings: MissedSettings,
  server: string,
  { cause, remedy }: Why,
  evadesBudget: boolean,
): void {
  idleMeters.clear();
  const isRefused = refuses(settings, evadesBudget);
  const refused = settings.strict ? 'are refused under strict: true' : 'would bypass its limits and are refused';
  const outcome = isRefused ? refused : 'are neither limited nor charged';
  const message = `the model calls to ${server} ${outcome}, because ${cause}. ${remedy}.`;
  accountant.warnOnce(message); // a client may hide the error
  if (isRefused) throw finalRefusal(`${accountant.label}: ${message}`);
}
