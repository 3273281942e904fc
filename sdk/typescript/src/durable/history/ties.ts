/**
 * Tells equal steps on different objects apart, because parallel branches can reach them in another order.
 *
 * A start has *traits*: hashes of the strings in the objects that its identity omits. They only break ties, because a
 * string such as a token can differ in a replay. This module does no I/O, and `sdk/fixtures/ties.json` specifies it.
 */

export type Traits = ReadonlySet<string>;

interface Start {
  body: { traits?: readonly string[]; traitsAfter?: number };
}

function recordedIn(start: Start | undefined): Traits {
  return new Set(start?.body.traits);
}

function exceeds(more: Traits, fewer: Traits): boolean {
  return more.size > fewer.size && more.isSupersetOf(fewer);
}

/**
 * Moves the start that fits a call best to the call's occurrence. The others keep their order.
 *
 * A later start fits better if it has all traits that the earlier one shares with the call, and more. Only those of one
 * attempt compete, because a string such as the worker's host name would favour another attempt's.
 */
export function promoteClosest<S extends Start>(
  starts: Map<string, S>,
  identity: string,
  occurrence: number,
  traits: Traits,
): void {
  const keyAt = (offset: number): string => `${identity}#${occurrence + offset}`;
  const first = starts.get(keyAt(0));
  if (first?.body.traits === undefined || traits.isSubsetOf(recordedIn(first))) return;
  const rivals: S[] = [];
  while (starts.has(keyAt(rivals.length))) rivals.push(starts.get(keyAt(rivals.length))!);
  const shared = (start: S): Traits => traits.intersection(recordedIn(start));
  let best = first;
  for (const rival of rivals) {
    if (rival.body.traitsAfter === first.body.traitsAfter && exceeds(shared(rival), shared(best))) best = rival;
  }
  [best, ...rivals.filter((rival) => rival !== best)].forEach((start, offset) => starts.set(keyAt(offset), start));
}

/** The starts that one pass has given to calls which lack some of their traits. */
export class Guesses {
  readonly #byIdentity = new Map<string, { recorded: Traits; shared: Traits }[]>();

  note(identity: string, traits: Traits, start: Start | undefined): void {
    const recorded = recordedIn(start);
    if (recorded.isSubsetOf(traits)) return;
    this.#byIdentity.getOrInsert(identity, []).push({ recorded, shared: recorded.intersection(traits) });
  }

  /**
   * Returns whether one of them fits a call better than the call that has got it, and than the call's own start.
   *
   * That happens if the other call's branch had not reached the step when an earlier attempt ended.
   */
  isRefutedBy(identity: string, traits: Traits, start: Start | undefined): boolean {
    const own = traits.intersection(recordedIn(start));
    return (this.#byIdentity.get(identity) ?? []).some(({ recorded, shared }) => {
      const fit = recorded.intersection(traits);
      return exceeds(fit, shared) && exceeds(fit, own);
    });
  }
}
