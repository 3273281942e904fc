/**
 * What the formats for chat libraries share: the whole text of each part, and how much of it the page has.
 *
 * The job's own model calls become the library's *native* content. Any other part becomes *data*, of which each update
 * repeats the whole text.
 */

import { Encoder, endingOf } from './sse-formats.js';
import type { Page, Row } from './subscriptions.js';

/** The data of one event. */
export type Chunk = Record<string, unknown>;

const NATIVE_KINDS = ['model', 'reasoning', 'tool', 'tool-result'];
// A data part is updated once it has grown by an eighth, or else after a delay that limits its characters per second.
const GROWTH = 1.125;
const DELAY_MS = 500;
const CHARACTERS_PER_MS = 50;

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

/** Sends nothing until the stored pieces have been read, so that a new response omits all withdrawn text. */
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
