/**
 * Turns the pages of a stream into server-sent events. `sdk/fixtures/streams.json` specifies both formats.
 *
 * This module does no I/O. Its caller supplies the time, in milliseconds since the response began.
 */

import type { Page } from '../../operations/streams/subscriptions.js';
import type { Wire } from '../../transport/routes.js';

export type Reason = keyof typeof MESSAGES;
type Ending = { state: string; reason?: Reason; message?: string };

export const COMMENT = ': keep-alive\n\n';
export const COMMENT_MS = 15_000;
// EventSource reconnects whenever a response ends. This delay of 23 days stops a page that does not close it.
const NEVER_MS = 2_000_000_000;
// Each update of a data part repeats its text. Waiting until it has grown by an eighth keeps the total linear.
const GROWTH = 1.125;
const QUIET_MS = 1000; // after which a data part is updated, however little it has grown

// A browser gets these instead of an error's own text, which is written for the application's developer.
const MESSAGES = {
  not_found: 'The text of this job is not available.',
  bad_cursor: 'The text cannot be resumed. Reload the page.',
  error: 'The text of this job could not be read.',
};

/** Encodes one response, after its first comment. */
export abstract class Encoder {
  #writtenAt = 0;

  /** When to call `encode`, even without a page. */
  get dueAt(): number {
    return this.#writtenAt + COMMENT_MS;
  }

  /** Returns what to write now, which may be nothing. */
  encode(page: Page | undefined, now: number): string {
    const text = [...this.events(page, now)].join('');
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
class PiecesEncoder extends Encoder {
  protected *events(page: Page | undefined): Iterable<string> {
    if (page === undefined) return;
    for (const piece of page.pieces) yield `id: ${piece.cursor}\n${event(piece)}`;
    if (page.state !== undefined) yield* this.end({ state: page.state.toLowerCase() });
  }

  protected *end(ending: Ending): Iterable<string> {
    yield `retry: ${NEVER_MS}\nevent: end\n${event(ending)}`;
  }
}

/** A part of the stream, and what the browser has of it. */
interface Part {
  first: Wire<'PieceView'>;
  /** Whether it is a model call of the job itself. Any other part becomes a data part. */
  isText: boolean;
  text: string;
  changedAt: number;
  /** The length of the text that was sent last, or `undefined` if the message lacks the part. */
  sent?: number | undefined;
  /** Whether a reset has discarded text that was sent. */
  isWithdrawn: boolean;
}

/**
 * The AI SDK's UI message stream: one message with one step, from the start of the job's stream.
 *
 * Only `reset-step` takes text back. It empties the step, so the remaining parts follow it again. Version 6 rejects
 * that chunk with an error, and the page then asks for a new response. Nothing is sent until the stored pieces have
 * been read, so that the new response omits the withdrawn text and needs no `reset-step`.
 */
class AiSdkEncoder extends Encoder {
  readonly #parts = new Map<string, Part>();
  #unsent = new Set<Part>();
  #hasStarted = false;
  #isBehind = false;

  override get dueAt(): number {
    if (this.#isBehind) return super.dueAt;
    return [...this.#unsent].reduce((due, { changedAt }) => Math.min(due, changedAt + QUIET_MS), super.dueAt);
  }

  protected *events(page: Page | undefined, now: number): Iterable<string> {
    if (page !== undefined) this.#apply(page, now);
    if (this.#isBehind) return;
    if (page !== undefined && !this.#hasStarted) {
      this.#hasStarted = true;
      // With the same ID in each response, a resumed message replaces the one that the page has.
      yield event({ type: 'start', messageId: page.jobId });
      yield event({ type: 'start-step' });
    }
    if (page?.state === undefined) {
      yield* this.#updates(now);
    } else {
      yield* this.#updates(Infinity);
      yield* this.end({ state: page.state.toLowerCase() });
    }
  }

  #apply(page: Page, now: number): void {
    this.#isBehind = page.more === true;
    for (const piece of page.pieces) {
      const isText = piece.kind === 'model' && piece.jobId === page.jobId;
      const part = this.#parts.get(piece.part) ?? { first: piece, isText, text: '', changedAt: 0, isWithdrawn: false };
      if (piece.reset) {
        part.text = '';
        part.isWithdrawn = Boolean(part.sent);
      }
      part.text += piece.text;
      part.changedAt = now;
      this.#parts.set(piece.part, part);
      this.#unsent.add(part);
    }
  }

  *#updates(now: number): Iterable<string> {
    if ([...this.#unsent].some(({ isText, isWithdrawn }) => isText && isWithdrawn)) {
      yield event({ type: 'reset-step' });
      for (const part of this.#parts.values()) {
        part.sent = undefined;
        part.isWithdrawn = false;
      }
      this.#unsent = new Set(this.#parts.values());
    }
    for (const part of this.#unsent) {
      const hasGrown = part.text.length >= GROWTH * (part.sent ?? 0);
      if (part.isText || part.isWithdrawn || hasGrown || now >= part.changedAt + QUIET_MS) {
        this.#unsent.delete(part);
        yield* update(part);
      }
    }
  }

  protected *end(ending: Ending): Iterable<string> {
    for (const [id, { isText, sent }] of this.#parts) {
      if (isText && sent !== undefined) yield event({ type: 'text-end', id });
    }
    // `useChat` shows no difference between `finish`, `abort` and a response that a proxy has cut short.
    yield event({ type: 'data-end', id: 'end', data: ending });
    if (this.#hasStarted) yield event({ type: 'finish-step' });
    if (ending.state === 'succeeded') {
      yield event({ type: 'finish', finishReason: 'stop' });
    } else if (ending.state === 'cancelled') {
      yield event({ type: 'abort' });
    } else {
      yield event({ type: 'error', errorText: ending.message ?? `The job has ${ending.state}.` });
      yield event({ type: 'finish', finishReason: 'error' });
    }
    yield 'data: [DONE]\n\n';
  }
}

/** Yields the events that bring the browser's copy of a part up to date. */
function* update(part: Part): Iterable<string> {
  const { part: id, kind, jobId, queue, name } = part.first;
  if (part.text.length === (part.sent ?? 0) && !part.isWithdrawn) return;
  if (part.isText) {
    if (part.sent === undefined) yield event({ type: 'text-start', id });
    yield event({ type: 'text-delta', id, delta: part.text.slice(part.sent) });
  } else {
    yield event({ type: `data-${kind}`, id, data: { jobId, queue, name, text: part.text } });
  }
  part.sent = part.text.length;
  part.isWithdrawn = false;
}

/** JSON allows these in a string, but some readers end a line at them, such as `iter_lines` of Python's httpx. */
const LINE_SEPARATORS = /[\x85\u2028\u2029]/g;

/** JSON escapes line breaks, so an agent's text cannot forge an event. */
function event(data: object): string {
  const escape = (found: string): string => `\\u${found.charCodeAt(0).toString(16).padStart(4, '0')}`;
  return `data: ${JSON.stringify(data).replace(LINE_SEPARATORS, escape)}\n\n`;
}

export const ENCODERS = { pieces: PiecesEncoder, 'ai-sdk': AiSdkEncoder };
