/**
 * Turns the pages of a stream into server-sent events. `sdk/fixtures/streams.json` specifies all formats.
 *
 * Encoders do no I/O. Their caller supplies the time, in milliseconds since the response began.
 */

import { toJson } from '../core/runtime/json.js';
import type { Extra, Page } from './subscriptions.js';

export type Reason = keyof typeof MESSAGES;
export type Ending = { state: string; reason?: Reason; message?: string; cause?: string };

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
export function endingOf({ state, status, pieces }: Page): Ending {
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
