/** What a routine keeps in notes, for which no replay waits: facts, the homes of calls, and embeddings. */

import { hashArguments } from '../../core/identity/keys.js';
import { parse, toJson } from '../../core/runtime/json.js';
import { HANDLER } from './rules.js';
import type { Store } from './store.js';

export const FORK_MARK = '@';
const STEP_BYTES_MAX = 2 << 20; // of embeddings

/**
 * Keeps what the calls of `once`, `emit`, `sleep` and `child` have returned, so that a replay gets the same.
 *
 * As steps, they would make a job diverge that reports its progress by the clock, block in the loop over a model's
 * stream, and make the responses before them final.
 *
 * An instance serves one pass through a routine. Writes throw `NonRetryableError`.
 */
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

  /** Like `key`, for a child run. A fork replays the original's key, and adds a mark to get a run of its own. */
  childKey(...identity: unknown[]): string {
    const mark = this.store.inherited ? `${FORK_MARK}${hashArguments([this.store.id]).slice(0, 16)}` : '';
    return this.key('child', ...identity) + mark;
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

/**
 * Gives a call in a child run without a key the child that it had before: its *home*.
 *
 * Equal calls of `child` get their keys in the order of their arrival, so parallel branches can swap children in a
 * replay. The cluster keeps `once` results, timers and the keys of jobs by run, so their work would then be repeated.
 *
 * An instance has the children of one kind in which a routine has made one call. Each is the JSON of its path.
 */
class Homes {
  /** Those of all passes. */
  readonly known: Set<string>;
  readonly #free: Set<string>;
  /** By the child that the caller has in this pass. */
  readonly #homes = new Map<string, string>();
  /** The reverse. */
  readonly #callers = new Map<string, string>();

  constructor(recorded: Iterable<string>) {
    this.known = new Set(recorded);
    this.#free = new Set(this.known);
  }

  /** Returns the home of a child's call. No two children get the same, and each gets its own if it can. */
  assign(child: string): string {
    return this.#homes.getOrInsertComputed(child, () => {
      let home = this.#free.has(child) ? child : (this.#free.values().next().value ?? child);
      while (this.#callers.has(home)) home = this.#callers.get(home)!; // whoever has taken it has left another
      this.#free.delete(home);
      this.#callers.set(home, child);
      return home;
    });
  }
}

export interface KeptResponse {
  /** The hash of its request. */
  request: string;
  status: number;
  headers: Record<string, string>;
  content: string;
}

/**
 * Keeps the embeddings of an unfinished step, because providers return slightly different vectors for one text.
 *
 * Recording all of them would fill the history. They matter only to a replay of the step, so they are written just
 * before a nested step or wait, and discarded once the step has succeeded.
 */
export class Embeddings {
  readonly #recorded: KeptResponse[];
  readonly #unwritten: KeptResponse[] = [];
  #bytes: number;

  constructor(
    private readonly store: Store,
    private readonly step: number,
  ) {
    this.#recorded = store.history.notesIn(step, 'embeddings').flatMap(({ body }) => body.embeddings as KeptResponse[]);
    this.#bytes = this.#recorded.reduce((sum, { content }) => sum + content.length, 0);
  }

  /** Returns the next recorded response to a request. */
  take(request: string): KeptResponse | undefined {
    const at = this.#recorded.findIndex((each) => each.request === request);
    return at < 0 ? undefined : this.#recorded.splice(at, 1)[0];
  }

  /** Holds a live response in memory, unless it exceeds the step's limit. */
  keep(response: KeptResponse): void {
    if (this.#bytes + response.content.length > STEP_BYTES_MAX) return;
    this.#bytes += response.content.length;
    this.#unwritten.push(response);
  }

  /** Records the held responses. The next record is written after them and fails with them, so the caller need not wait. */
  write(): void {
    if (this.#unwritten.length === 0 || this.store.isHalfFull) return;
    this.store.append({ kind: 'note', parent: this.step }, { embeddings: this.#unwritten.splice(0) }).catch(() => {});
  }

  /** Frees their room in the history. */
  discard(): void {
    this.store.discard(this.store.history.notesIn(this.step, 'embeddings'));
  }
}
