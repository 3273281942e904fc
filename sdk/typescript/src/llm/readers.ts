/** Splits a response's body into events for its format, while the body passes through. This module does no I/O. */

import type { Stream } from './formats/base.js';
import { isObject, isSet, type Json, objectAt, objectsAt, parse, textAt } from './formats/fields.js';
import { FORMATS } from './formats/index.js';
import { failure } from './formats/rate-limits.js';
import type { Api, Outcome, PartialUsage } from './usage.js';

const EVENT_END = /(?:\r\n|\n|\r(?!\n)){2}/;
const BYTE_ORDER_MARK = /^\xef\xbb\xbf/;
const JSON_MARK = /\\.?|["{}]/gs;
const PRELUDE_BYTES = 12;
const CHECKSUM_BYTES = 4;
const LARGEST_FRAME_BYTES = 2 ** 25;
/** By type. The others start with their length. */
const HEADER_VALUE_BYTES: Record<number, number> = { 0: 0, 1: 0, 2: 1, 3: 2, 4: 4, 5: 8, 8: 8, 9: 16 };

/** Returns the reader for a response. `streams` is whether the request asked for a stream. */
export function readerFor(api: Api, contentType: string, streams: boolean, hideUsage: boolean): Reader {
  const type = contentType.toLowerCase();
  if (type.includes('amazon.eventstream')) return new FrameReader(api);
  const hasEvents = type.includes('event-stream') || (streams && !type.includes('json'));
  return hasEvents ? new EventReader(api, hideUsage) : new JsonReader(api);
}

export abstract class Reader {
  /** Whether the body consists of server-sent events or frames. */
  abstract readonly streams: boolean;
  protected readonly stream: Stream;
  /** The stream that says where the reply ends. */
  protected abstract readonly ending: Stream;
  protected id = '';
  /** Gets each event, or the whole response if that is one JSON object. */
  onEvent: ((event: Json) => void) | undefined;

  constructor(protected readonly api: Api) {
    this.stream = new FORMATS[api].Stream(FORMATS[api].read);
  }

  /** What the call is charged if the response ends here. */
  get outcome(): Outcome {
    return this.stream.outcome;
  }

  /** Whether nothing that follows can change `outcome`. */
  get done(): boolean {
    return this.stream.done;
  }

  /** Whether a caller may take the reply as whole and stop reading. One JSON object is whole after `finish`. */
  get finished(): boolean {
    return this.ending.finished;
  }

  /** Whether an event or the body has reported an error. */
  get failed(): boolean {
    return this.ending.failed;
  }

  /** The ID by which a later request can retrieve the response, or `''` if none is known. */
  get responseId(): string {
    return FORMATS[this.api].retrieval ? this.id || this.stream.responseId : '';
  }

  /** Returns what a stream has shown if it ends early here. Without that, a call without usage is charged its reservation. */
  partial(): PartialUsage | undefined {
    return undefined;
  }

  /** Reads a part of the body, and returns the bytes to pass on. */
  abstract feed(chunk: Uint8Array): Uint8Array;

  /** Reads the end of the body, and returns the remaining bytes to pass on. */
  abstract finish(): Uint8Array;

  protected observed(event: Json): Json {
    this.onEvent?.(event);
    return event;
  }
}

/** Reads a JSON response, or a JSON array of events, as Gemini streams them. */
export class JsonReader extends Reader {
  readonly streams = false;
  // An array is charged only when it is whole, so its end is found with a stream of its own.
  protected readonly ending = new FORMATS[this.api].Stream(FORMATS[this.api].read);
  readonly #decoder = new TextDecoder();
  readonly #elements = new ArraySplitter();
  #text = '';

  feed(chunk: Uint8Array): Uint8Array {
    const text = this.#decoder.decode(chunk, { stream: true });
    this.#text += text;
    for (const element of this.#elements.split(text)) this.ending.add(this.observed(objectAt(parse(element))));
    return chunk;
  }

  finish(): Uint8Array {
    const body = parse(this.#text);
    for (const event of objectsAt(body)) this.stream.add(event);
    const response = this.observed(objectAt(body));
    this.id = textAt(response, 'id');
    if (isObject(body)) {
      this.ending.failed = reportsError(body);
      this.ending.finished = !this.failed;
    }
    const failed = isSet(response.error) && ![response.choices, response.output, response.candidates].some(isSet);
    this.stream.outcome = FORMATS[this.api].read(response) ?? (failed ? failure(response.error) : this.outcome);
    return new Uint8Array();
  }
}

function reportsError(response: Json): boolean {
  const reasons = objectsAt(response, 'choices').map((choice) => choice.finish_reason);
  return isSet(response.error) || response.status === 'failed' || reasons.includes('error');
}

/** Finds the objects of a JSON array while it arrives, and reads each character once. */
class ArraySplitter {
  #first: string | undefined;
  #element = '';
  #depth = 0;
  #inString = false;
  #escaped = false;

  /** Returns the objects that end in this part of the body, or none if the body is not an array. */
  split(text: string): string[] {
    this.#first ??= text.trimStart()[0];
    if (this.#first !== '[' || text === '') return [];
    const elements: string[] = [];
    const skipped = Number(this.#escaped);
    let start = 0;
    this.#escaped = false;
    for (const { 0: mark, index } of text.slice(skipped).matchAll(JSON_MARK)) {
      const at = skipped + index;
      this.#escaped = mark === '\\'; // the escaped character has not arrived
      if (mark === '"') this.#inString = !this.#inString;
      if (this.#inString) continue;
      if (mark === '{' && this.#depth++ === 0) [this.#element, start] = ['', at];
      if (mark === '}' && --this.#depth === 0) elements.push(this.#element + text.slice(start, at + 1));
    }
    this.#element += text.slice(start);
    return elements;
  }
}

/** Passes on whole events, unchanged. Its strings hold one byte per character. */
abstract class StreamReader extends Reader {
  readonly streams = true;
  protected readonly ending = this.stream;
  readonly #hideUsage: boolean;
  #waiting = '';
  #hasEvents = false;
  protected buffer = '';
  protected ended = false;

  /** `hideUsage` drops the usage chunk of a chat stream, for a caller that did not ask for it. */
  constructor(api: Api, hideUsage = false) {
    super(api);
    this.#hideUsage = hideUsage;
  }

  override partial(): PartialUsage | undefined {
    // A whole body without events may be an answer in another form.
    return this.ended && !this.#hasEvents ? undefined : this.stream.partial();
  }

  protected take(size = Infinity): string {
    const taken = this.buffer.slice(0, size);
    this.buffer = this.buffer.slice(size);
    return taken;
  }

  protected pass(raw: string, event: Json = {}): string {
    this.#hasEvents ||= isSet(event);
    const earlier = this.#waiting;
    const role = isSet(event) ? this.stream.add(this.observed(event)) : 'pass';
    this.#waiting = role === 'wait' ? raw : '';
    return role === 'wait' || (role === 'usage' && this.#hideUsage) ? earlier : earlier + raw;
  }
}

/** Reads server-sent events. */
export class EventReader extends StreamReader {
  feed(chunk: Uint8Array): Uint8Array {
    let passed = '';
    let searched = Math.max(0, this.buffer.length - 3);
    this.buffer += Buffer.from(chunk).toString('latin1');
    for (let end; (end = EVENT_END.exec(this.buffer.slice(searched))); searched = 0) {
      passed += this.#readEvent(this.take(searched + end.index + end[0].length));
    }
    return bytesOf(passed);
  }

  finish(): Uint8Array {
    this.ended = true;
    return bytesOf(this.#readEvent(this.take()) + this.pass(''));
  }

  #readEvent(raw: string): string {
    const lines = raw
      .replace(BYTE_ORDER_MARK, '')
      .split(/[\r\n]/)
      .filter((line) => line.startsWith('data:'));
    const text = bytesOf(lines.map((line) => line.slice('data:'.length)).join('\n'))
      .toString()
      .trim();
    if (text === '[DONE]') this.stream.end();
    return this.pass(raw, objectAt(parse(text)));
  }
}

/** Reads the binary event stream of AWS. The caller's client checks its checksums. */
export class FrameReader extends StreamReader {
  #malformed = false;

  feed(chunk: Uint8Array): Uint8Array {
    let passed = '';
    this.buffer += Buffer.from(chunk).toString('latin1');
    while (!this.#malformed && this.buffer.length >= PRELUDE_BYTES) {
      const size = bytesOf(this.buffer.slice(0, 4)).readUInt32BE();
      this.#malformed = size < PRELUDE_BYTES + CHECKSUM_BYTES || size > LARGEST_FRAME_BYTES;
      this.ended = this.#malformed;
      if (this.#malformed || this.buffer.length < size) break;
      const frame = this.take(size);
      passed += this.pass(frame, eventOf(bytesOf(frame)));
    }
    return bytesOf(this.#malformed ? passed + this.pass(this.take()) : passed);
  }

  finish(): Uint8Array {
    this.ended = true;
    return bytesOf(this.pass(this.take()));
  }
}

function bytesOf(raw: string): Buffer {
  return Buffer.from(raw, 'latin1');
}

/** Returns a frame as an event with a `type`. A frame of InvokeModel wraps an event of the model's own format. */
function eventOf(frame: Buffer): Json {
  const end = PRELUDE_BYTES + frame.readUInt32BE(4);
  const headers = frameHeaders(frame.subarray(PRELUDE_BYTES, end));
  const payload = objectAt(parse(frame.subarray(end, -CHECKSUM_BYTES).toString()));
  if (['exception', 'error'].includes(headers.get(':message-type') ?? '')) {
    return { type: 'error', error: { type: headers.get(':exception-type') || headers.get(':error-code') } };
  }
  if (headers.get(':event-type') !== 'chunk') return { ...payload, type: headers.get(':event-type') };
  return objectAt(parse(Buffer.from(textAt(payload, 'bytes'), 'base64').toString()));
}

function frameHeaders(block: Buffer): Map<string, string> {
  const headers = new Map<string, string>();
  for (let at = 0, typeAt; at < block.length && (typeAt = at + 1 + block[at]!) < block.length;) {
    const name = block.toString('latin1', at + 1, typeAt);
    const fixed = HEADER_VALUE_BYTES[block[typeAt]!];
    const start = typeAt + (fixed === undefined ? 3 : 1);
    at = start + (fixed ?? 256 * (block[typeAt + 1] ?? 0) + (block[typeAt + 2] ?? 0));
    headers.set(name, block.toString('latin1', start, at));
  }
  return headers;
}
