/**
 * Keeps the parts of a job's stream in step with its history, through replays, failures and retries.
 *
 * The record of a model call names its parts, and those of any other call are reset. A part of the program's own belongs to
 * a routine, and is compared with what is stored whenever that routine runs again.
 */

import { randomBytes } from 'node:crypto';
import { hashArguments } from '../core/identity/keys.js';
import type { Wire } from '../core/transport/routes.js';
import type { Choice } from './choices.js';
import type { Outbox, PartId } from './outbox.js';
import { CallParts, Part, shortName, type ShownTool } from './parts.js';

/**
 * The parts of one delivery.
 *
 * A call that the program has cut off keeps its text only while it is the job's latest. That serves a Stop button, but
 * does not leave the call of a timeout beside its repetition.
 */
export class JobStream {
  /** Whether it has even the calls that ask for no stream, because the job has begun that way. */
  showsEveryCall = false;
  /** By their routines and keys. */
  readonly #named = new Map<number, Map<string, Part>>();
  /** Those that records name, by their keys. */
  readonly #calls = new Map<string, CallParts>();
  /** The parts of the model call that began last. */
  #latest: CallParts | undefined;
  #cutOff: CallParts[] = [];

  constructor(
    readonly outbox: Outbox,
    readonly choice: Choice,
  ) {}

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
    const unowned: Part[] = [];
    for (const { id, text, hasEnded } of storedParts(pieces)) {
      const part = new Part(this.outbox, id, text, hasEnded);
      const owner = id.key.split('.', 1)[0]!;
      if (id.kind === 'text' && routines.has(Number(owner))) {
        this.#namedIn(Number(owner)).set(id.key, part);
      } else if (id.kind !== 'text' && recorded.has(owner)) {
        const call = this.#calls.getOrInsertComputed(
          owner,
          (key) => new CallParts(this.outbox, { key, kind: 'model' }),
        );
        call.restore(part, text);
      } else {
        unowned.push(part);
      }
    }
    for (const part of unowned.reverse()) part.set(''); // as in `CallParts.clear`
    this.#cutOff = [...this.#calls.values()].filter(({ id }) => recorded.get(id.key));
  }

  /** Returns the parts of a live model call. Their key is random, so that no earlier record can name it. */
  newCall(step: string, stepNumber: number): CallParts {
    const place = step !== '' && { step: shortName(step), stepNumber };
    return new CallParts(this.outbox, { key: randomBytes(6).toString('hex'), kind: 'model', ...place });
  }

  /** Notes that a model call is being sent. */
  beginCall(call: CallParts): void {
    this.#latest = call;
    for (const earlier of this.#cutOff.splice(0)) earlier.clear();
  }

  /** Returns whether a call that the program has cut off keeps its text for now. */
  keepCutOff(call: CallParts): boolean {
    if (call === this.#latest) this.#cutOff.push(call);
    return call === this.#latest;
  }

  /** Returns whether a call has any text, so that its record must name it. */
  endCall(call: CallParts): boolean {
    const hasText = call.end();
    if (hasText) this.#calls.set(call.id.key, call);
    return hasText;
  }

  /** Resets the parts of a call whose record was discarded. */
  resetCall(key: string): void {
    this.#calls.get(key)?.clear();
    this.#calls.delete(key);
  }

  /** Returns the tool calls that the stream shows, oldest first. */
  tools(): ShownTool[] {
    return [...this.#calls.values()].flatMap(({ tools }) => [...tools.values()]);
  }

  /** Returns the part of the `count`th block with this name in a routine. */
  namedPart(routine: number, name: string, count: number): Part {
    const key = `${routine}.${count}.${name}`;
    const parts = this.#namedIn(routine);
    const part = parts.getOrInsertComputed(key, () => new Part(this.outbox, { key, kind: 'text', name }));
    part.rewind();
    return part;
  }

  /** Resets the text that only an earlier pass through a routine has written. `counts` are those of this pass. */
  endRoutine(routine: number, counts: ReadonlyMap<string, number>): void {
    for (const part of this.#named.get(routine)?.values() ?? []) {
      const [, count] = part.id.key.split('.', 2);
      if (Number(count) > (counts.get(part.id.name!) ?? 0)) part.rewind();
      part.end();
    }
  }

  #namedIn(routine: number): Map<string, Part> {
    return this.#named.getOrInsertComputed(routine, () => new Map());
  }
}

/** Whitespace does not count, because frameworks strip a response, and join its blocks in their own ways. */
export function hashText(text: string): string {
  return hashArguments([text.replace(/\s+/g, '')]);
}

/** Returns each part of the worker's that has text. */
function storedParts(pieces: readonly Wire<'PieceView'>[]): { id: PartId; text: string; hasEnded: boolean }[] {
  const stored = new Map<string, { id: PartId; text: string; hasEnded: boolean }>();
  for (const { part, jobId, kind, name, step, stepId, reset, end, text } of pieces) {
    if (kind === 'question' || kind === 'incomplete') continue;
    const prefix = `${jobId}.`.length;
    const stepNumber = stepId === undefined ? undefined : Number(stepId.slice(prefix));
    const before = reset ? '' : (stored.get(part)?.text ?? '');
    stored.set(part, {
      id: { key: part.slice(prefix), kind, name, step, stepNumber },
      text: before + text,
      hasEnded: end === true,
    });
  }
  return [...stored.values()].filter(({ text }) => text !== '');
}
