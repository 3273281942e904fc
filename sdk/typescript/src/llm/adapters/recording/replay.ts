/**
 * Records the responses to the model calls of a durable job, and replays them.
 *
 * Requests are stored only as hashes. A response is recorded before its caller sees its end. A stream is therefore read
 * to its end, unless its request is aborted or its caller closes it.
 *
 * A caller may pass the first pieces of a stream to another model, whose reply is then recorded before the stream. So the
 * stream's record says how much of it could be `readEarly`, and a replay returns that part without waiting for its turn.
 */

import { refusalOf } from '../../../codes.js';
import { now } from '../../../core/runtime/clock.js';
import { parse, toJson } from '../../../core/runtime/json.js';
import { redact } from '../../../core/runtime/log.js';
import { LinkedController, onAbort } from '../../../core/runtime/signals.js';
import { regions } from '../../../core/work/regions.js';
import { traceModelCall } from '../../../core/work/tracing.js';
import { endsAttempt } from '../../../durable/engine/failures.js';
import { live } from '../../../durable/engine/gate.js';
import { play } from '../../../durable/engine/turns.js';
import type { StoredSummary } from '../../../durable/history/content.js';
import { describe, type Description, rebuild } from '../../../durable/history/exceptions.js';
import type { Body, HistoryRecord, RequestMatch } from '../../../durable/history/rules.js';
import { Phase } from '../../../durable/state/attempt-end.js';
import { Restart } from '../../../durable/state/restarts.js';
import { type NotedCall, type OpenStream, outsideHistory, type Routine } from '../../../durable/state/routines.js';
import { explainTools } from '../../../durable/warnings.js';
import { LeaseLostError, NonRetryableError, type RunstateError, StoppedError } from '../../../errors.js';
import { findMisspelling, unstreamed } from '../../../streams/choices.js';
import type { Ticket } from '../../accounts/settlements.js';
import { contextTokens, rememberContext } from '../../estimates.js';
import { countNumbers } from '../../formats/embeddings.js';
import { exactObject, type Json, objectAt, sum, textAt } from '../../formats/fields.js';
import { Summary } from '../../formats/summaries.js';
import { type Reader, readerFor } from '../../readers.js';
import { refuse } from '../../refusals.js';
import { isSigned } from '../../requests.js';
import { type Api, totalCounts } from '../../usage.js';
import { withBody } from '../bodies.js';
import { type Identity, recordedHeaders, replayedHeaders, withAge } from './recorded-form.js';
import { StreamedCall } from './streamed-call.js';

const RESPONSE_BYTES_MIN = 256 << 10; // about 100,000 tokens, or 10,000 streamed ones
const BYTES_PER_NUMBER = 14; // in a history, which compresses its 17 digits
const BYTES_PER_BASE64_NUMBER = 6;
const THINKING_BETA = 'thinking-binding-controls-2026-08-01';
const STALE_THINKING = 'bound to a different conversation';
const CLOSED =
  'the handler closed this stream before its end, so a replay cannot read any further. If it closes streams for a ' +
  'reason that can change, such as a Stop button, read them inside a step';

/** Gets what the meter has for a call, so that its response is parsed once. */
export interface Recorder {
  onAdmitted(ticket: Ticket): void;
  /** Called for a successful response, before any of its body is read. */
  onReader(reader: Reader): void;
}

export interface ModelRequest {
  api: Api;
  url: URL;
  path: string;
  headers: Headers;
  /** Its credentials, which no record may have. */
  secrets: readonly string[];
  /** A JSON object. */
  content: string;
  body: Json;
  identity: Identity;
  signal: AbortSignal | undefined;
  /** Sends the request through the meter. */
  send(signal: AbortSignal, recorder: Recorder, changes?: Changes): Promise<Response>;
}

export interface Changes {
  headers: Headers;
  body: string;
}

/** One model call of a durable job. */
export class RecordedCall implements Recorder, OpenStream {
  readonly #routine: Routine;
  readonly #request: ModelRequest;
  readonly #match: RequestMatch;
  readonly #call: NotedCall;
  readonly #streams: boolean;
  readonly #mark: number;
  readonly #chunks: Uint8Array[] = [];
  readonly #shown: StreamedCall | undefined;
  readonly #summary: Summary;
  readonly #room: Room;
  #ticket: Ticket | undefined;
  /** The meter's reader, if the response is a stream. */
  #reader: Reader | undefined;
  #beganAt = 0;
  /** Since when it waits for the meter's limits, if it does. */
  #waitingSince: number | undefined;
  #waitedMs = 0;
  /** The number of chunks that have been passed on, and of those that the caller has taken. */
  #passed = 0;
  #taken = 0;
  #takenAt = 0;
  /** Whether the caller has closed the stream, and whether it has done so before the reply was finished. */
  #isClosed = false;
  #isClosedEarly = false;

  constructor(routine: Routine, request: ModelRequest) {
    const { body, identity } = request;
    this.#routine = routine;
    this.#request = request;
    this.#room = new Room(routine, request.api, request.path, body);
    const { stream } = routine.execution.store;
    this.#streams = Boolean(body.stream) || /:stream|-stream$/.test(request.path);
    if (stream && !unstreamed.getStore()) this.#shown = new StreamedCall(routine, stream, request.api, this.#streams);
    this.#summary = this.#shown?.summary ?? new Summary(request.api);
    const { request: hash, conversations, tools, parts } = identity;
    routine.tools.unrecorded(identity.returns).forEach((names) => warnOfTools(routine, names));
    routine.modelCalls++;
    this.#mark = routine.tools.noteRequest(tools);
    this.#match = routine.replay.matchRequest(hash, conversations, tools);
    const date = this.#match.record ? undefined : routine.execution.dates.findUnexplained(identity.userTexts());
    if (date) routine.warnIfReplayed('date', () => warnOfDate(routine, date));
    this.#call = routine.noteCall({ kind: 'model', name: textAt(body, 'model'), parts, tools }, this.#match.record);
    const { record, guessed } = this.#match;
    routine.execution.requests?.push({ call: this.#call, content: request.content, record, guessed });
  }

  /** Returns the recorded response, or else sends the request. An abort is recorded, so a replay ignores the signal. */
  async run(): Promise<Response> {
    const routine = this.#routine;
    const { record, guessed, note, restart } = this.#match;
    const { execution } = routine;
    routine.refuseChanges(routine.changes.checkTurn());
    traceModelCall({ isReplayed: record !== undefined });
    if (guessed && !execution.hasGuessed) {
      const what = `${execution.job.delivery.description} replays a response although its request has changed`;
      execution.job.space.session.info(`${what}, because the conversation is the same`, true);
    }
    execution.hasGuessed ||= guessed;
    if (note) await routine.append({ kind: 'note' }, note);
    if (restart) throw routine.interrupt(new Restart('a response may have gone to the wrong request'));
    if (record === undefined) return live(routine, this.#call, () => this.#sendIfRoom());
    this.#room.note(record);
    const isEarly = 'readEarly' in record.body && !routine.replay.isNext(record);
    const turn = play(routine, record, this.#call);
    if (!isEarly) await turn;
    this.#noteEnd(record.body, record.failed);
    const { body } = record;
    if (body.status === undefined) return this.#withoutResponse(body);
    const headers = replayedHeaders(
      body.status,
      withAge(body.headers as Record<string, string>, isSigned(this.#request.headers, this.#request.url)),
      routine.replay.isRepeated(record),
    );
    const content = Buffer.from(body.content as string, 'latin1');
    const source = isEarly ? inTwoParts(content, body.readEarly as number, turn) : content;
    const stream = body.error === undefined ? source : this.#stream(new Response(source).body!, () => body);
    const head = { status: body.status, statusText: body.statusText as string, headers };
    const response = new Response(content.length > 0 || body.error ? stream : null, head);
    return Object.defineProperty(response, 'url', { value: this.#request.url.href }); // not recorded: it may have a key
  }

  #sendIfRoom(): Promise<Response> {
    const { stream } = this.#routine.execution.store;
    const error = stream && findMisspelling(stream.choice, this.#request.identity.tools);
    return error ? Promise.reject(this.#routine.interrupt(error)) : this.#room.reserve(() => this.#send());
  }

  onAdmitted(ticket: Ticket): void {
    this.#ticket = ticket;
    this.#endWait();
  }

  #endWait(): void {
    if (this.#waitingSince !== undefined) this.#waitedMs += now() - this.#waitingSince;
    this.#waitingSince = undefined;
  }

  onReader(reader: Reader): void {
    if (!(reader.streams || this.#streams)) return;
    this.#reader = reader;
    reader.onEvent = (event) => this.#add(event);
  }

  isAborted(): boolean {
    return this.#request.signal?.aborted === true || this.#isClosedEarly;
  }

  isUnreadFor(ms: number): boolean {
    return !(this.#isClosed || this.isAborted()) && this.#taken < this.#passed && now() >= this.#takenAt + ms;
  }

  #add(event: Json): void {
    (this.#shown ?? this.#summary).add(event);
  }

  #noteEnd({ summary, aborted }: Body, failed: boolean | undefined): void {
    this.#routine.execution.hasModelFailed = failed === true && !aborted;
    if (failed) this.#routine.replay.noteFailed(this.#match);
    else this.#routine.tools.noteResponse(this.#mark, summary as StoredSummary | undefined);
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
  #stream(
    source: ReadableStream<Uint8Array>,
    recorded: () => Body,
    cancel = async (): Promise<void> => {},
  ): ReadableStream<Uint8Array> {
    const reader = source.getReader();
    const pull = async (controller: ReadableStreamDefaultController<Uint8Array>): Promise<void> => {
      const { done, value } = await reader.read();
      this.#taken++;
      this.#takenAt = now();
      if (!done) controller.enqueue(value);
      else if (recorded().error === undefined) controller.close();
      else controller.error(this.#errorOf(recorded()));
    };
    return new ReadableStream({ pull, cancel }, { highWaterMark: 0 });
  }

  async #send(): Promise<Response> {
    const { execution } = this.#routine;
    const request = this.#request;
    const controller = new LinkedController([execution.job.signal]);
    const region = regions.getStore()!;
    // If an interrupt may have caused the abort, the call finishes, because the next attempt would pay for it again.
    const abort = (reason: unknown): void => {
      if (this.#routine.phaseIn(region) < Phase.INTERRUPTED) controller.abort(reason);
    };
    const remove = onAbort(request.signal, abort);
    const release = (): void => (remove(), controller.unlink());
    this.#beganAt = now();
    this.#shown?.begin(() => exactObject(request.content));
    let response: Response, refusal: RunstateError | undefined;
    try {
      response = await this.#respond(controller.signal);
      refusal = refusalOf(response);
      if (this.#reader) return this.#readAhead(response, this.#reader, abort, release);
      this.#chunks.push(new Uint8Array(await response.arrayBuffer()));
      if (response.ok) this.#add(exactObject(new TextDecoder().decode(this.#chunks[0])));
    } catch (error) {
      release();
      return this.#withoutResponse(await this.#record({}, { error }));
    }
    release();
    if (refusal) return this.#withoutResponse(await this.#record({ refused: true }, { error: refusal }));
    const { content, headers } = await this.#record(this.#bodyOf(response), undefined, !response.ok);
    return withBody(
      response,
      response.body && Buffer.from(content as string, 'latin1'),
      headers as Record<string, string>,
    );
  }

  /** Sends the request. Sends it once more if Claude rejects the thinking that an earlier attempt received. */
  async #respond(signal: AbortSignal): Promise<Response> {
    const { execution } = this.#routine;
    const request = this.#request;
    const send = (changes?: Changes): Promise<Response> => {
      this.#waitingSince = now();
      return outsideHistory(() => request.send(signal, this, changes));
    };
    recallContext(this.#routine, request.api, request.body);
    const response = await send();
    if (request.api !== 'messages' || response.status !== 400 || !execution.store.isResumed) return response;
    const changes = withoutStaleThinking(request, await response.clone().text());
    if (changes === undefined) return response;
    if (!execution.hasDroppedThinking) {
      execution.job.space.session.warn(
        `job ${execution.job.taskId} sends its requests again with drop_block, because Claude rejects thinking from ` +
          'before its system prompt or its tools changed. To keep that thinking, read facts such as the date in a ' +
          'step, and put edits behind `jobVersion()`.',
      );
    }
    execution.hasDroppedThinking = true;
    this.#ticket = undefined;
    return send(changes);
  }

  /** Passes a stream on up to the event that finishes the reply, and the rest once it is recorded. */
  #readAhead(response: Response, reader: Reader, abort: (reason: unknown) => void, release: () => void): Response {
    const { responses } = this.#routine;
    const region = regions.getStore()!;
    let recorded: Body = {};
    let reading: Promise<void>;
    let callsSeen = this.#routine.modelCalls;
    let earlyChunks: number | undefined;
    // A model call that has begun since the last chunk was passed on may depend on those so far.
    const noteOtherCalls = (): void => {
      if (this.#routine.modelCalls > callsSeen) earlyChunks = this.#passed;
      callsSeen = this.#routine.modelCalls;
    };
    const read = async (ahead: ReadableStreamDefaultController<Uint8Array>): Promise<void> => {
      let thrown: { error: unknown } | undefined;
      try {
        for await (const chunk of response.body as AsyncIterable<Uint8Array>) {
          noteOtherCalls();
          this.#chunks.push(chunk);
          if (!(reader.finished || reader.failed)) ahead.enqueue(this.#chunks[this.#passed++]!);
        }
      } catch (error) {
        thrown = { error };
      }
      release();
      const body = this.#bodyOf(response);
      noteOtherCalls();
      if (earlyChunks !== undefined) body.readEarly = Buffer.concat(this.#chunks.slice(0, earlyChunks)).length;
      recorded = await this.#record(body, thrown, reader.failed || !reader.finished);
      responses.delete(reading); // before its caller can see the end
      this.#chunks.slice(this.#passed).forEach((chunk) => ahead.enqueue(chunk));
      ahead.close();
    };
    const start = (ahead: ReadableStreamDefaultController<Uint8Array>): void => {
      reading = region.track(read(ahead));
      responses.set(reading, this);
      const forget = (): unknown => responses.delete(reading);
      reading.then(forget, forget); // after an interrupt, the stream never ends
    };
    const cancel = async (): Promise<void> => {
      this.#isClosed = true;
      if (reader.finished || reader.failed || !responses.has(reading)) return;
      if (this.#routine.phaseIn(region) >= Phase.INTERRUPTED) return;
      this.#isClosedEarly = true;
      abort(new Error(CLOSED));
      // Otherwise the caller's next model call could be recorded first, and its failure would not be the last record.
      await reading.catch(() => {});
    };
    this.#takenAt = now();
    return withBody(
      response,
      this.#stream(new ReadableStream({ start }), () => recorded, cancel),
      recordedHeaders(response.headers, this.#request.secrets),
    );
  }

  #bodyOf({ ok, status, statusText, headers }: Response): Body {
    const { secrets } = this.#request;
    const content = Buffer.concat(this.#chunks).toString('latin1');
    return {
      status,
      statusText: redact(statusText, secrets) || undefined,
      headers: recordedHeaders(headers, secrets),
      content: ok ? content : redact(content, secrets), // a reply could contain a placeholder key as an ordinary word
      summary: this.#summary.stored(),
    };
  }

  /** Resets the parts of a call that has no answer in the history. Returns the fields that name any other parts. */
  #endPart(failed: boolean): Body {
    const streamPart = this.#shown?.end({ failed, isCutOff: this.isAborted() });
    const withheld = failed ? undefined : this.#shown?.withheldFields();
    if (streamPart !== undefined) return { streamPart, ...withheld };
    if (!this.#routine.execution.job.signal.aborted) this.#shown?.withdraw(); // a job that was stopped keeps its text
    return { ...withheld };
  }

  async #record(known: Body, thrown?: { error: unknown }, failed = false): Promise<Body> {
    failed ||= thrown !== undefined;
    const routine = this.#routine;
    const body = { ...this.#match.body, parts: this.#call.digests, ...known, ...this.#endPart(failed) };
    if (thrown !== undefined) {
      const { error } = thrown;
      const { job } = routine.execution;
      if (job.signal.aborted) throw routine.interrupt();
      if (endsAttempt(error) || error instanceof StoppedError || error instanceof LeaseLostError)
        throw routine.interrupt(error);
      if (routine.phase === Phase.UNWINDING) throw routine.interrupt();
      Object.assign(body, {
        error: describe(error, [], this.#request.secrets),
        aborted: this.isAborted() || undefined,
      });
    }
    this.#noteEnd(body, failed);
    this.#endWait(); // of a call that was never admitted
    const durationMs = Math.round(now() - this.#beganAt - this.#waitedMs);
    const fields = {
      name: this.#call.name,
      durationMs,
      waitedMs: Math.round(this.#waitedMs),
      ...this.#ticket?.summary,
    };
    const record = await routine.append({ kind: 'model', ...fields, failed: failed || undefined }, body, () =>
      this.#ticket?.sendPostponed(),
    );
    this.#room.note(record);
    return body;
  }
}

function warnOfDate({ execution: { job } }: Routine, date: string): void {
  job.space.session.warnOnce(
    `job ${job.taskId} has today's date, '${date}', in a user message. If that comes from the clock, the job cannot ` +
      'resume on another day. Take the date from `jobStartedAt()`. If a library writes that message, see ' +
      '"Whole applications" in the manual.',
    `date ${job.delivery.mailboxId}`,
  );
}

function warnOfTools({ execution: { job } }: Routine, names: readonly string[]): void {
  const topic = `tools ${job.delivery.mailboxId} ${names.join()}`;
  job.space.session.warnOnce(`job ${job.taskId}: ${explainTools(names)}`, topic);
}

/** Returns a body whose first `size` bytes come at once, and the rest after `turn`. After an interrupt, it never ends. */
function inTwoParts(content: Buffer, size: number, turn: Promise<void>): ReadableStream<Uint8Array> {
  return new ReadableStream({
    start(controller) {
      if (size > 0) controller.enqueue(content.subarray(0, size)); // a live response has no empty chunk
      const end = (): void => {
        if (size < content.length) controller.enqueue(content.subarray(size));
        controller.close();
      };
      turn.then(end).catch(() => {}); // `end` throws if the caller has closed the body
    },
  });
}

/**
 * Finds the size of the response that a request continues, if only the history has that response.
 *
 * A replay does not read the sizes, because a job continues few of its responses.
 */
function recallContext(routine: Routine, api: Api, body: Json): void {
  const reference =
    textAt(body, 'previous_response_id') ||
    textAt(body, 'previous_interaction_id') ||
    textAt(body, 'thread', 'previous_message_id');
  if (!reference || contextTokens(reference) !== undefined) return;
  for (const record of routine.execution.store.history.recordsIn(routine.number)) {
    const content = textAt(record.body, 'content');
    if (record.kind !== 'model' || !content.includes(reference)) continue;
    const reader = readerFor(api, '', !content.trimStart().startsWith('{'), false);
    reader.feed(Buffer.from(content, 'latin1'));
    reader.finish();
    const { outcome } = reader;
    if (outcome.kind === 'billed' && outcome.usage.reference === reference) {
      return rememberContext(reference, totalCounts(outcome.usage));
    }
  }
}

/**
 * Returns what to send after a 400 with this text, or `undefined` if `drop_block` is no remedy.
 *
 * Claude binds a thinking block to the instructions and tools that produced it, and rejects it once they have changed.
 * A replay returns such blocks to a handler whose prompt may have another date. Anthropic's remedy is to send the
 * request again with `drop_block`, which drops the blocks that no longer apply. Bedrock is left out, because a
 * signature covers its requests.
 */
export function withoutStaleThinking(
  request: { url: URL; headers: Headers; content: string },
  rejection: string,
): Changes | undefined {
  if (!rejection.includes(STALE_THINKING) || isSigned(request.headers, request.url)) return undefined;
  const body = parse(request.content) as Json;
  const headers = new Headers(request.headers);
  const thinking: Json = { type: 'adaptive', ...objectAt(body, 'thinking') };
  if ((thinking.type !== 'adaptive' && thinking.type !== 'enabled') || 'block_binding' in thinking) return undefined;
  thinking.block_binding = { prefix_mismatch_behavior: 'drop_block' };
  const betas = headers.get('anthropic-beta')?.match(/[^\s,]+/g) ?? [];
  headers.set('anthropic-beta', [...new Set([...betas, THINKING_BETA])].join(','));
  return { headers, body: toJson({ ...body, thinking }) };
}

// ------------------------------------------------------------------ room in the history

/** The sizes of one attempt's responses. */
class Sizes {
  /** By path and model. */
  readonly largest = new Map<string, number>();
  /** Of the embeddings in flight, by the promise of their end. */
  readonly expected = new Map<Promise<void>, number>();
}

const sizes = new WeakMap<Routine['execution'], Sizes>();

/**
 * Lets a call be sent only if the history has room for its response, which would otherwise be paid for and lost.
 *
 * A request for embeddings shows the size of its response. Any other call is taken to need as much as the largest
 * response of its model so far, which covers images and audio too.
 */
class Room {
  readonly #routine: Routine;
  readonly #sizes: Sizes;
  readonly #key: string;
  readonly #vectorBytes: number;

  constructor(routine: Routine, api: Api, path: string, body: Json) {
    this.#routine = routine;
    this.#sizes = sizes.getOrInsertComputed(routine.execution, () => new Sizes());
    this.#key = `${path} ${textAt(body, 'model')}`;
    const bytesPerNumber = body.encoding_format === 'base64' ? BYTES_PER_BASE64_NUMBER : BYTES_PER_NUMBER;
    this.#vectorBytes = api.endsWith('embeddings') ? countNumbers(body) * bytesPerNumber : 0;
  }

  /** Notes the size of the response, whether live or replayed. */
  note({ size }: HistoryRecord): void {
    this.#sizes.largest.set(this.#key, Math.max(this.#sizes.largest.get(this.#key) ?? 0, size));
  }

  /** Runs a live call. Interrupts the attempt, and fails the job, if its response may not fit. */
  async reserve(send: () => Promise<Response>): Promise<Response> {
    const { store } = this.#routine.execution;
    const { largest, expected } = this.#sizes;
    const size = this.#vectorBytes || Math.max(RESPONSE_BYTES_MIN, largest.get(this.#key) ?? 0);
    while (!store.hasRoom(size + sum([...expected.values()]))) {
      if (!store.hasRoom(size)) {
        const need = `the response to a model call can take ${size} more, so that call was not sent`;
        throw this.#routine.interrupt(this.#vectorBytes ? vectorsError(size) : store.fullError(need));
      }
      await [...expected.keys()].at(-1); // its response may be smaller than expected
    }
    if (!this.#vectorBytes) return send();
    const ended = Promise.withResolvers<void>();
    expected.set(ended.promise, size);
    try {
      return await send();
    } finally {
      expected.delete(ended.promise);
      ended.resolve();
    }
  }
}

function vectorsError(size: number): NonRetryableError {
  return new NonRetryableError(
    `a request for embeddings was not sent, because its response can take ${size} bytes, which do not fit into the ` +
      "rest of the job's history of 16 MiB. Move it into a step that stores the vectors and returns their IDs. A " +
      'history does not keep the embeddings of a step.',
  );
}
