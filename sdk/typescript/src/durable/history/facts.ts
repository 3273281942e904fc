/**
 * Keeps what the calls of `once`, `emit`, `sleep` and `child` have returned, so that a replay gets the same.
 *
 * These are notes, for which no replay waits. As steps, they would make a job diverge that reports its progress by the
 * clock, block in the loop over a model's stream, and make the responses before them final.
 */

import { hashArguments } from '../../core/identity/keys.js';
import { parse, toJson } from '../../core/runtime/json.js';
import { Homes } from './homes.js';
import { HANDLER } from './rules.js';
import type { Store } from './store.js';

/** The facts of one pass through a routine. Writes throw `NonRetryableError`. */
export class Facts {
  readonly #counts = new Map<string, number>();
  readonly #recorded: Map<string, string>;
  readonly #unwritten = new Map<string, string>();
  readonly #homes = new Map<string, Homes>();

  constructor(
    private readonly store: Store,
    private readonly routine: number,
  ) {
    const notes = store.history.notesIn(routine, 'facts');
    this.#recorded = new Map(notes.flatMap(({ body }) => Object.entries(body.facts as Record<string, string>)));
  }

  /** Counts a call. Returns its name, and the JSON of its result if the history has one. */
  match(...identity: unknown[]): { call: string; text: string | undefined } {
    const digest = hashArguments(identity);
    const count = (this.#counts.get(digest) ?? 0) + 1;
    this.#counts.set(digest, count);
    const call = `${digest}#${count}`;
    return { call, text: this.#recorded.get(call) };
  }

  /** Holds a result until the routine's next record. Before that, nothing that is recorded depends on it. */
  keep(call: string, result: unknown): void {
    this.#unwritten.set(call, toJson(result ?? null));
  }

  /** Records a result at once. A step without records only keeps it, because that step would run again in full. */
  record(call: string, result: unknown): void {
    if (this.routine !== HANDLER && !this.store.history.hasCalls(this.routine)) return this.keep(call, result);
    this.store.appendNote(this.routine, { facts: { [call]: toJson(result) } });
  }

  /** Returns a key that belongs to this call. Only a retry from an earlier step gives the call another. */
  key(...identity: unknown[]): string {
    const { call, text } = this.match('key', ...identity);
    if (text !== undefined) return parse(text) as string;
    // Such a retry gives a step a new number.
    if (this.routine !== HANDLER) return hashArguments([this.store.id, this.routine, call]);
    const key = hashArguments([this.store.id, HANDLER, call, this.store.lastLoaded]);
    this.record(call, key);
    return key;
  }

  /**
   * Returns the path of the child run in which a call belongs, given that of the caller's.
   *
   * A new home is recorded at once, because the call's effect outlasts an attempt that records nothing else.
   */
  home(path: readonly (string | null)[], ...identity: unknown[]): (string | null)[] {
    const digest = hashArguments(identity);
    const homes = this.#homes.getOrInsertComputed(digest, () => new Homes(this.#recordedHomes(digest)));
    const home = homes.assign(JSON.stringify(path));
    if (!homes.known.has(home)) {
      homes.known.add(home);
      const name = `${digest}@${homes.known.size}`;
      if (this.store.isHalfFull) this.#unwritten.set(name, home);
      else this.store.appendNote(this.routine, { facts: { [name]: home } });
    }
    return JSON.parse(home) as (string | null)[];
  }

  *#recordedHomes(digest: string): Iterable<string> {
    for (let number = 1; this.#recorded.has(`${digest}@${number}`); number++) {
      yield this.#recorded.get(`${digest}@${number}`)!;
    }
  }

  /** Call this before each record of the routine. */
  write(): void {
    if (this.#unwritten.size === 0) return;
    this.store.appendNote(this.routine, { facts: Object.fromEntries(this.#unwritten) });
    this.#unwritten.clear();
  }
}
