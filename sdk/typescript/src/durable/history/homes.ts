/**
 * Gives a call in a child run without a key the child that it had before: its *home*.
 *
 * Equal calls of `child` get their keys in the order of their arrival, so parallel branches can swap children in a replay.
 * The cluster keeps `once` results, timers and the keys of jobs by run, so their work would then be repeated.
 */

/** The children of one kind in which a routine has made one call. Each is the JSON of its path. */
export class Homes {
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
