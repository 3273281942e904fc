/**
 * Turns the pages of a stream into server-sent events. `sdk/fixtures/streams.json` specifies all formats.
 *
 * Encoders do no I/O. Their caller supplies the time, in milliseconds since the response began.
 */

import { toJson } from '../core/runtime/json.js';
import type { Extra, Page, Row } from './subscriptions.js';

export type Reason = keyof typeof MESSAGES;
export type Ending = { state: string; reason?: Reason; message?: string; cause?: string };
/** The data of one event. */
export type Chunk = Record<string, unknown>;

export const COMMENT = ': keep-alive\n\n';
export const COMMENT_MS = 15_000;
// EventSource reconnects whenever a response ends. This delay of 23 days stops a page that does not close it.
const NEVER_MS = 2_000_000_000;

// A browser gets these instead of an error's own text, which is written for the application's developer.
const MESSAGES = {
  not_found: 'The text of this job is not available.',
  bad_cursor: 'The text cannot be resumed. Reload the page.',
  error: 'The text of this job could not be read.',
};

const NATIVE_KINDS = ['model', 'reasoning', 'tool', 'tool-result'];
// A data part is updated once it has grown by an eighth, or else after a delay that limits its characters per second.
const GROWTH = 1.125;
const DELAY_MS = 500;
const CHARACTERS_PER_MS = 50;

/** Encodes one response, after its first comment. */
export abstract class Encoder {
  /** The extras of a stream that it reads by default. */
  readonly wants: readonly Extra[] = [];
  hasEnded = false;
  #writtenAt = 0;

  /** When to call `encode`, even without a page. */
  get dueAt(): number {
    return this.#writtenAt + COMMENT_MS;
  }

  /** Returns what to write now, which may be nothing. */
  encode(page: Page | undefined, now: number): string {
    const text = [...this.events(page, now)].join('');
    this.hasEnded ||= page?.state !== undefined;
    if (text === '' && now < this.#writtenAt + COMMENT_MS) return '';
    this.#writtenAt = now;
    return text || COMMENT;
  }

  /** Returns the end of a response whose stream cannot be read. */
  fail(reason: Reason): string {
    return [...this.end({ state: 'unavailable', reason, message: MESSAGES[reason] })].join('');
  }

  protected abstract events(page: Page | undefined, now: number): Iterable<string>;
  protected abstract end(ending: Ending): Iterable<string>;
}

/** One event for each piece, for `EventSource`. */
export class PiecesEncoder extends Encoder {
  protected *events(page: Page | undefined): Iterable<string> {
    if (page === undefined) return;
    for (const piece of page.pieces) yield `id: ${piece.cursor}\n${event(piece)}`;
    if (page.state !== undefined) yield* this.end(endingOf(page));
  }

  protected *end(ending: Ending): Iterable<string> {
    yield `retry: ${NEVER_MS}\nevent: end\n${event(ending)}`;
  }
}

/** Returns the data of the last event. Only a reader of the status learns the cause of a failure. */
function endingOf({ state, status, pieces }: Page): Ending {
  const cause = pieces.some(({ kind }) => kind === 'status') ? status?.cause : undefined;
  return { state: state!.toLowerCase(), ...(cause !== undefined && { cause }) };
}

export function errorText({ state, message }: Ending): string {
  return message ?? `The job has ${state}.`;
}

/** JSON allows these in a string, but some readers end a line at them, such as `iter_lines` of Python's httpx. */
const LINE_SEPARATORS = /[\x85\u2028\u2029]/g;

/** JSON escapes line breaks, so an agent's text cannot forge an event. */
export function event(data: object): string {
  const escape = (found: string): string => `\\u${found.charCodeAt(0).toString(16).padStart(4, '0')}`;
  return `data: ${toJson(data).replace(LINE_SEPARATORS, escape)}\n\n`;
}

/**
 * What the formats for chat libraries share: the whole text of each part, and how much of it the page has.
 *
 * The job's own model calls become the library's *native* content. Any other part becomes *data*, of which each update
 * repeats the whole text.
 *
 * It sends nothing until the stored pieces have been read, so that a new response omits all withdrawn text.
 */
export abstract class ChatEncoder extends Encoder {
  protected readonly parts = new Map<string, ChatPart>();
  protected unsent = new Set<ChatPart>();
  protected hasStarted = false;
  #isBehind = false;

  override get dueAt(): number {
    if (this.#isBehind) return super.dueAt;
    return [...this.unsent].reduce((due, part) => Math.min(due, this.dueAtOf(part)), super.dueAt);
  }

  protected dueAtOf(part: ChatPart): number {
    return part.dueAt;
  }

  protected *events(page: Page | undefined, now: number): Iterable<string> {
    if (page !== undefined) {
      this.#isBehind = page.more === true;
      for (const piece of page.pieces) this.apply(piece, page.jobId, now);
    }
    if (this.#isBehind) return;
    if (page !== undefined && !this.hasStarted) {
      this.hasStarted = true;
      yield* this.start(page.jobId);
    }
    if (page?.state === undefined) {
      yield* this.update(now);
    } else {
      yield* this.update(Infinity);
      yield* this.end(endingOf(page));
    }
  }

  protected apply(piece: Row, jobId: string, now: number): void {
    const isNative = NATIVE_KINDS.includes(piece.kind) && piece.jobId === jobId;
    const part = this.parts.getOrInsertComputed(piece.part, () => new ChatPart(piece, isNative));
    if (piece.reset) {
      part.text = '';
      part.isWithdrawn = part.sent > 0;
    }
    part.text += piece.text;
    part.hasEnded = piece.end === true;
    part.changedAt = now;
    if (!this.unsent.has(part)) part.unsentAt = now;
    this.unsent.add(part);
  }

  protected abstract start(jobId: string): Iterable<string>;
  /** Yields the events for the parts that are due. */
  protected abstract update(now: number): Iterable<string>;
}

/** A part of the stream, and what the page has of it. */
export class ChatPart {
  readonly id: string;
  readonly kind: Row['kind'];
  text = '';
  hasEnded = false;
  /** When it got the first text that the page lacks. */
  unsentAt = 0;
  /** When it got the last. */
  changedAt = 0;
  /** The length of the text that the page has. */
  sent = 0;
  /** Whether a reset has discarded that text. */
  isWithdrawn = false;

  constructor(
    readonly first: Row,
    readonly isNative: boolean,
  ) {
    this.id = first.part;
    this.kind = first.kind;
  }

  /** When the page must get the new text of a data part. */
  get dueAt(): number {
    if (this.isWithdrawn || this.hasEnded || this.text.length >= GROWTH * this.sent) return this.unsentAt;
    return this.unsentAt + Math.max(DELAY_MS, this.text.length / CHARACTERS_PER_MS);
  }

  /** Notes that the page gets its text. Returns what is new, or `undefined` if the page is up to date. */
  take(): string | undefined {
    const added = this.isWithdrawn ? this.text : this.text.slice(this.sent) || undefined;
    this.sent = this.text.length;
    this.isWithdrawn = false;
    return added;
  }

  asData(): Chunk {
    if (this.kind === 'status') return JSON.parse(this.text) as Chunk;
    const { jobId, queue, name, step, stepId } = this.first;
    return { jobId, queue, name, step, stepId, text: this.text };
  }
}
