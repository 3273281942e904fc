/** One part of a job's stream, which sends only the text that differs from what the stream already has. */

import { endsInsidePair, type Outbox, type PartId, STREAM_CHARACTERS_MAX } from './outbox.js';

export class Part {
  readonly #outbox: Outbox;
  #text: string;
  /** The end of what this pass has written. */
  #position = 0;
  #highSurrogate = '';
  #hasEnded: boolean;

  /** `stored` is the text that it already has, and `hasEnded` whether that is complete. */
  constructor(
    outbox: Outbox,
    readonly id: PartId,
    stored = '',
    hasEnded = false,
  ) {
    this.#outbox = outbox;
    this.#text = stored;
    this.#hasEnded = hasEnded;
  }

  write(given: string): void {
    const text = this.#wellFormed(this.#highSurrogate + given);
    const at = this.#position;
    if (at > STREAM_CHARACTERS_MAX) return;
    // Reading a concatenated string copies it, so a part that only grows must not read its text.
    const stored = at < this.#text.length ? this.#text.slice(at, at + text.length) : '';
    this.#position += text.length;
    if (!text.startsWith(stored)) {
      this.#replace(this.#text.slice(0, at) + text);
    } else if (text.length > stored.length) {
      const added = text.slice(stored.length);
      this.#text += added;
      this.#hasEnded = false;
      this.#outbox.add(this.id, added);
    }
  }

  /** Begins a new pass, which sends nothing for as long as it repeats the text. */
  rewind(): void {
    this.#position = 0;
    this.#highSurrogate = '';
  }

  /** Discards the text that this pass has not repeated, and marks the end. Returns whether any text is left. */
  end(): boolean {
    if (this.#position < this.#text.length) this.#replace(this.#text.slice(0, this.#position));
    if (this.#position > 0 && !this.#hasEnded) {
      this.#hasEnded = true;
      this.#outbox.add(this.id, '', { end: true });
    }
    return this.#position > 0;
  }

  /** Makes this its whole text. */
  set(text: string): void {
    this.rewind();
    this.write(text);
    this.end();
  }

  #replace(text: string): void {
    this.#text = text;
    this.#hasEnded = false;
    this.#outbox.add(this.id, text, { reset: true });
  }

  /** A provider can split a surrogate pair between two events, and the cluster accepts only whole characters. */
  #wellFormed(text: string): string {
    this.#highSurrogate = endsInsidePair(text) ? text.slice(-1) : '';
    return text.slice(0, text.length - this.#highSurrogate.length).toWellFormed();
  }
}
