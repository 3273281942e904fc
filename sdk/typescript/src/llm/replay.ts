/**
 * Records the responses to the model calls of a durable job, and replays them.
 *
 * Requests are stored only as hashes. A response is recorded before its caller sees its end. A stream is therefore read
 * to its end, unless its request is aborted.
 */

import { refusalOf } from '../codes.js';
import { LeaseLostError, type RunstateError, StoppedError } from '../errors.js';
import { parse } from '../json.js';
import { hashArguments } from '../keys.js';
import { endsAttempt } from '../operations/durable/flows.js';
import { regions } from '../operations/durable/regions.js';
import type { Body, RequestMatch } from '../operations/durable/rules.js';
import { outsideHistory, type Scope } from '../operations/durable/scopes.js';
import { describe, type Description, rebuild } from '../operations/durable/thrown.js';
import { RetryLater } from '../operations/queues/retry-later.js';
import { now } from '../runtime/clock.js';
import { LinkedController, onAbort } from '../runtime/signals.js';
import { withBody } from './bodies.js';
import { type Json, textAt } from './formats/fields.js';
import { FORMATS } from './formats/index.js';
import { type Reader, readerFor } from './readers.js';
import { refuse } from './refusals.js';
import type { Ticket } from './ticket.js';
import type { Api } from './usage.js';

const KEPT_HEADERS = ['content-type', 'location', 'x-should-retry']; // those that decide what a client does next

export interface ModelRequest {
  api: Api;
  path: string;
  /** A JSON object. */
  content: string;
  signal: AbortSignal | undefined;
  /** Sends the request through the meter, and passes its ticket to `admitted`. */
  send(signal: AbortSignal, admitted: (ticket: Ticket) => void): Promise<Response>;
}

/** Returns the hashes of a request and of its conversation, and its tools. Histories store them. */
export function identify(api: Api, path: string, body: Json): [string, string, string[]] {
  const { said, tools, structured } = FORMATS[api].converse(body);
  const form = [Boolean(body.stream), tools.length > 0, structured];
  return [hashArguments([path, body]), hashArguments([path, said, ...form]), tools];
}

/** One model call of a durable job. */
export class RecordedCall {
  readonly #scope: Scope;
  readonly #request: ModelRequest;
  readonly #match: RequestMatch;
  readonly #model: string;
  readonly #streams: boolean;
  readonly #chunks: Uint8Array[] = [];
  #ticket: Ticket | undefined;
  #beganAt = 0;

  constructor(scope: Scope, request: ModelRequest) {
    const body = parse(request.content) as Json;
    this.#scope = scope;
    this.#request = request;
    this.#match = scope.replay.matchRequest(...identify(request.api, request.path, body));
    this.#model = textAt(body, 'model');
    this.#streams = Boolean(body.stream) || request.path.includes(':stream');
  }

  /** Returns the recorded response, or else sends the request. An abort is recorded, so a replay ignores the signal. */
  async run(): Promise<Response> {
    const [scope, { record, guessed, note, restart }] = [this.#scope, this.#match];
    const { execution } = scope;
    if (guessed && !execution.hasGuessed) {
      const what = `${execution.job.delivery.description} replays a response although its request has changed`;
      execution.job.space.session.info(`${what}, because the conversation is the same`, true);
    }
    execution.hasGuessed ||= guessed;
    if (note) await scope.append({ kind: 'note' }, note);
    if (restart) throw scope.interrupt(new RetryLater(0));
    if (record === undefined) return scope.live(() => this.#send());
    await scope.play(record);
    const { body } = record;
    if (body.status === undefined) return this.#withoutResponse(body);
    const headers = { ...(body.headers as object), 'retry-after-ms': '1' }; // a client need not wait to replay its retry
    const content = Buffer.from(body.content as string, 'latin1');
    const stream = body.error === undefined ? content : this.#stream(new Response(content).body!, () => body);
    return new Response(content.length > 0 || body.error ? stream : null, { status: body.status, headers });
  }

  #withoutResponse(body: Body): Response {
    if (body.refused) return refuse(rebuild(body.error as Description) as RunstateError, this.#request.api);
    throw this.#errorOf(body);
  }

  #errorOf({ error, aborted }: Body): unknown {
    const { signal } = this.#request;
    return aborted && signal?.aborted ? signal.reason : rebuild(error as Description);
  }

  /** Returns a body that ends with the recorded error, if there is one, after its caller has read all of `source`. */
  #stream(source: ReadableStream<Uint8Array>, recorded: () => Body): ReadableStream<Uint8Array> {
    const reader = source.getReader();
    const pull = async (controller: ReadableStreamDefaultController<Uint8Array>): Promise<void> => {
      const { done, value } = await reader.read();
      if (!done) controller.enqueue(value);
      else if (recorded().error === undefined) controller.close();
      else controller.error(this.#errorOf(recorded()));
    };
    return new ReadableStream({ pull }, { highWaterMark: 0 });
  }

  async #send(): Promise<Response> {
    const [{ execution }, request] = [this.#scope, this.#request];
    const controller = new LinkedController([execution.job.signal]);
    // After an interrupt the call finishes, because the next attempt would pay for it again.
    const remove = onAbort(request.signal, (reason) => execution.interrupt ?? controller.abort(reason));
    const release = (): void => (remove(), controller.unlink());
    this.#beganAt = now();
    let response: Response, refusal: RunstateError | undefined;
    try {
      response = await outsideHistory(() => request.send(controller.signal, (ticket) => (this.#ticket = ticket)));
      refusal = refusalOf(response);
      const reader = readerFor(request.api, response.headers.get('content-type') ?? '', this.#streams, false);
      if (response.ok && response.body && (reader.streams || this.#streams))
        return this.#readAhead(response, reader, release);
      this.#chunks.push(new Uint8Array(await response.arrayBuffer()));
    } catch (error) {
      release();
      return this.#withoutResponse(await this.#record({}, { error }));
    }
    release();
    if (refusal) return this.#withoutResponse(await this.#record({ refused: true }, { error: refusal }));
    await this.#record(this.#bodyOf(response), undefined, !response.ok);
    return withBody(response, response.body && Buffer.concat(this.#chunks));
  }

  /** Passes a stream on up to the event that finishes the reply, and the rest once it is recorded. */
  #readAhead(response: Response, reader: Reader, release: () => void): Response {
    let [passed, recorded] = [0, {} as Body];
    const read = async (ahead: ReadableStreamDefaultController<Uint8Array>): Promise<void> => {
      let thrown: { error: unknown } | undefined;
      try {
        for await (const chunk of response.body as AsyncIterable<Uint8Array>) {
          this.#chunks.push(chunk);
          reader.feed(chunk);
          if (!(reader.finished || reader.failed)) ahead.enqueue(this.#chunks[passed++]!);
        }
        reader.finish();
      } catch (error) {
        thrown = { error };
      }
      release();
      recorded = await this.#record(this.#bodyOf(response), thrown, reader.failed || !reader.finished);
      this.#chunks.slice(passed).forEach((chunk) => ahead.enqueue(chunk));
      ahead.close();
    };
    const start = (ahead: ReadableStreamDefaultController<Uint8Array>): void => {
      const [{ responses }, reading] = [this.#scope, regions.getStore()!.track(read(ahead))];
      responses.add(reading);
      const forget = (): unknown => responses.delete(reading);
      reading.then(forget, forget); // after an interrupt, the stream never ends
    };
    return withBody(
      response,
      this.#stream(new ReadableStream({ start }), () => recorded),
    );
  }

  #bodyOf({ status, headers }: Response): Body {
    const kept = [...headers].filter(([name]) => KEPT_HEADERS.includes(name));
    return { status, headers: Object.fromEntries(kept), content: Buffer.concat(this.#chunks).toString('latin1') };
  }

  async #record(known: Body, thrown?: { error: unknown }, failed = false): Promise<Body> {
    const [scope, body] = [this.#scope, { ...this.#match.body, ...known }];
    if (thrown !== undefined) {
      const [{ error }, { signal }, { interrupt, job }] = [thrown, this.#request, scope.execution];
      if (job.signal.aborted) throw scope.interrupt();
      if (endsAttempt(error) || error instanceof StoppedError || error instanceof LeaseLostError)
        throw scope.interrupt(error);
      if (interrupt !== undefined) throw scope.interrupt(); // which may have caused the error
      Object.assign(body, { error: describe(error), aborted: signal?.aborted || undefined });
    }
    const fields = { name: this.#model, durationMs: Math.round(now() - this.#beganAt), ...this.#ticket?.summary };
    await scope.append({ kind: 'model', ...fields, failed: failed || thrown !== undefined || undefined }, body);
    return body;
  }
}
