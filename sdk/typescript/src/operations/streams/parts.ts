/**
 * Keeps the parts of a job's stream in step with its history, through replays, failures and retries.
 *
 * The record of a model call names its part, and any other model part is reset. A part of the program's own belongs to a
 * routine, and is compared with what is stored whenever that routine runs again.
 */

import { randomBytes } from 'node:crypto';
import { wellFormed } from '../../json.js';
import type { Wire } from '../../transport/routes.js';
import { endsInsidePair, type Outbox, type PartId, STREAM_CHARACTERS_MAX } from './outbox.js';

/** Passes on the text that differs from what its part already has. */
export class Part {
  readonly #outbox: Outbox;
  #text: string;
  /** The end of what this pass has written. */
  #position = 0;
  #highSurrogate = '';

  constructor(
    outbox: Outbox,
    readonly id: PartId,
    stored = '',
  ) {
    this.#outbox = outbox;
    this.#text = stored;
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
      this.#outbox.add(this.id, added);
    }
  }

  /** Begins a new pass, which sends nothing for as long as it repeats the text. */
  rewind(): void {
    this.#position = 0;
    this.#highSurrogate = '';
  }

  /** Discards the text that this pass has not repeated. Returns whether any is left. */
  end(): boolean {
    if (this.#position < this.#text.length) this.#replace(this.#text.slice(0, this.#position));
    return this.#position > 0;
  }

  clear(): void {
    this.rewind();
    this.end();
  }

  #replace(text: string): void {
    this.#text = text;
    this.#outbox.add(this.id, text, { reset: true });
  }

  /** A provider can split a surrogate pair between two events, and the cluster accepts only whole characters. */
  #wellFormed(text: string): string {
    this.#highSurrogate = endsInsidePair(text) ? text.slice(-1) : '';
    return wellFormed(text.slice(0, text.length - this.#highSurrogate.length));
  }
}

/**
 * The parts of one delivery.
 *
 * A call that the program has cut off keeps its text only while it is the job's latest. That serves a Stop button, but
 * does not leave the call of a timeout beside its repetition.
 */
export class JobStream {
  /** By their routines and keys. */
  readonly #named = new Map<number, Map<string, Part>>();
  /** The part of the model call that began last. */
  #latest: Part | undefined;
  readonly #cutOff: Part[] = [];

  constructor(readonly outbox: Outbox) {}

  /**
   * Takes over the job's stored pieces. Resets the parts that belong to no record or routine.
   *
   * `recorded` has the keys that records name, and for each whether the program has cut its call off.
   */
  resume(
    pieces: readonly Wire<'PieceView'>[],
    recorded: ReadonlyMap<unknown, boolean | undefined>,
    routines: ReadonlySet<number>,
  ): void {
    const stored = new Map<string, { name: string | undefined; text: string }>();
    for (const { part, jobId, kind, name, reset, text } of pieces) {
      if (kind !== 'model' && kind !== 'text') continue;
      const key = part.slice(`${jobId}.`.length);
      const before = reset ? '' : (stored.get(key)?.text ?? '');
      stored.set(key, { name, text: before + text });
    }
    for (const [key, { name, text }] of stored) {
      const id = { key, name };
      const isKept = name === undefined ? recorded.has(key) : routines.has(placeOf(id).routine);
      if (isKept && name !== undefined) this.#namedIn(placeOf(id).routine).set(key, new Part(this.outbox, id, text));
      if (recorded.get(key)) this.#cutOff.push(new Part(this.outbox, id, text));
      if (text && !isKept) this.outbox.add(id, '', { reset: true });
    }
  }

  /** Returns the part of a live model call. Its key is random, so that no earlier record can name it. */
  modelPart(): Part {
    return new Part(this.outbox, { key: randomBytes(6).toString('hex') });
  }

  /** Notes that a model call is being sent. */
  beginCall(part: Part): void {
    this.#latest = part;
    for (const earlier of this.#cutOff.splice(0)) earlier.clear();
  }

  /** Returns whether a call that the program has cut off keeps its text for now. */
  keepCutOff(part: Part): boolean {
    if (part === this.#latest) this.#cutOff.push(part);
    return part === this.#latest;
  }

  resetModelPart(key: string): void {
    this.outbox.add({ key }, '', { reset: true });
  }

  /** Returns the part of the `count`th block with this name in a routine. */
  namedPart(routine: number, name: string, count: number): Part {
    const key = `${routine}.${count}.${name}`;
    const parts = this.#namedIn(routine);
    const part = parts.get(key) ?? new Part(this.outbox, { key, name });
    parts.set(key, part);
    part.rewind();
    return part;
  }

  /** Resets the text that only an earlier pass through a routine has written. `counts` are those of this pass. */
  endRoutine(routine: number, counts: ReadonlyMap<string, number>): void {
    for (const part of this.#named.get(routine)?.values() ?? []) {
      if (placeOf(part.id).count > (counts.get(part.id.name!) ?? 0)) part.rewind();
      part.end();
    }
  }

  #namedIn(routine: number): Map<string, Part> {
    const parts = this.#named.get(routine) ?? new Map<string, Part>();
    this.#named.set(routine, parts);
    return parts;
  }
}

/** Reads the key of a named part. */
function placeOf({ key }: PartId): { routine: number; count: number } {
  const [routine, count] = key.split('.', 2);
  return { routine: Number(routine), count: Number(count) };
}
