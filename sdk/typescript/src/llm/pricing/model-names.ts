/** Matches a model's name to the entries of `models` and `prices`. */

const DATE = /(-20\d{2}-[01]\d-[0-3]\d|[-@]20\d{2}[01]\d[0-3]\d)$/;

/** Returns a model's name without the date of its snapshot. */
export function undated(model: string): string {
  return model.replace(DATE, '');
}

/** Returns the first exact entry for these names, or else the first for a name without its snapshot date. */
export function findEntry<T>(entries: ReadonlyMap<string, T>, ...models: string[]): T | undefined {
  if (entries.size === 0) return undefined;
  const names = [...models, ...models.map(undated)];
  return names.map((name) => entries.get(name)).find((entry) => entry !== undefined);
}
