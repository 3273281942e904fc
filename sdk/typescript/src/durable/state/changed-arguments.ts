/**
 * Records what has changed in the arguments of a step, and makes the same changes in a replay, which skips the step.
 *
 * A *part* is an array or an object in the arguments, and its *entries* are its items or properties. A change names a part
 * by its path, so a replay changes the caller's own objects, and a sorted array keeps its members.
 */

import { types } from 'node:util';
import { isPlainObject, parse, tryJson } from '../../core/runtime/json.js';
import { isError } from '../../core/runtime/log.js';
import { NonRetryableError } from '../../errors.js';
import type { Body } from '../history/rules.js';
import { type RecordedValue, recordValue, restoreValue } from '../history/values.js';

/** What a routine's replay has written, by part and key. */
export type Restored = WeakMap<object, Map<string, unknown>>;
type Encoded =
  | { part: string }
  | { entries: [string, Encoded][] }
  | RecordedValue
  | Encoded[]
  | string
  | number
  | bigint
  | boolean
  | null;

export function refuseChange(step: string, path: string): NonRetryableError {
  return new NonRetryableError(
    `${path.slice(0, 200)} has changed while step '${step}' ran. A replay skips the step, and restores only plain data ` +
      'in arrays and objects. Return the new value from the step, and assign it in the caller. If no later code needs ' +
      'the change, leave the argument out with the key option.',
  );
}

/** The arguments in the key of one call, from the time of that call. */
export class ChangedArguments {
  readonly #parts = new Map<string, { part: object; before: Map<string, unknown> }>();
  readonly #paths = new Map<unknown, string>();
  readonly #dates: { path: string; date: Date; ms: number }[] = [];

  constructor(args: readonly unknown[]) {
    const pending = args.map((value, at): [string, unknown] => [`arguments[${at}]`, value]);
    for (const [path, part] of pending) {
      if (types.isDate(part)) this.#dates.push({ path, date: part, ms: part.getTime() });
      if (!(Array.isArray(part) || isPlainObject(part)) || this.#paths.has(part)) continue;
      const before = entriesOf(part);
      this.#parts.set(path, { part, before });
      this.#paths.set(part, path);
      for (const [key, each] of before) if (typeof each === 'object') pending.push([pathOf(path, key), each]);
    }
  }

  /** Returns the fields of the outcome: the `changes`, and the paths of the entries whose changes are `lost`. */
  describe(): { changes: string | undefined; lost: string[] | undefined } {
    const changes: string[] = [];
    const lost = this.#changedDates();
    for (const { path, part, key, value } of this.#changes()) {
      const isRemoved = value === undefined && !(Array.isArray(part) && Number(key) < part.length);
      const text = tryJson(() => (isRemoved ? [path, key] : [path, key, this.#encode(value)]));
      if (text === undefined) lost.push(pathOf(path, key));
      else changes.push(text);
    }
    return {
      changes: changes.length > 0 ? `[${changes.join()}]` : undefined,
      lost: lost.length > 0 ? lost : undefined,
    };
  }

  /**
   * Makes the changes of a recorded outcome. Returns the path of one that is lost, if there is one.
   *
   * A parallel branch may have made some of them while the step ran. Its code has run again, so an entry that it has
   * changed stays as it is.
   */
  restore(outcome: Body, restored: Restored): string | undefined {
    const { changes = '[]', lost = [] } = outcome as ReturnType<ChangedArguments['describe']>;
    if (!(outcome.changes || outcome.lost)) return undefined;
    const repeated = new Set(this.#changedDates());
    for (const { path, part, key, value } of this.#changes()) {
      const written = restored.get(part);
      if (!written?.has(key) || written.get(key) !== value) repeated.add(pathOf(path, key));
    }
    for (const [path, key, data] of parse(changes) as [string, string, Encoded?][]) {
      const part = this.#parts.get(path)?.part;
      if (part === undefined) return path;
      if (repeated.has(pathOf(path, key))) continue;
      const value = data === undefined ? undefined : this.#decode(data);
      write(part, key, value);
      restored.getOrInsert(part, new Map()).set(key, value);
    }
    return lost.find((path) => !repeated.has(path));
  }

  #changedDates(): string[] {
    return this.#dates.filter(({ date, ms }) => !Object.is(date.getTime(), ms)).map(({ path }) => path);
  }

  /** Yields each entry that differs. One that was removed has no value. */
  *#changes(): Generator<{ path: string; part: object; key: string; value?: unknown }> {
    for (const [path, { part, before }] of this.#parts) {
      const after = entriesOf(part);
      const keys = [...after.keys()];
      const common = [...before].filter(([key]) => after.has(key));
      const kept = new Map(common.every(([key], at) => key === keys[at]) ? common : []); // an object may have another order
      for (const key of before.keys()) if (!kept.has(key)) yield { path, part, key };
      for (const [key, value] of after) if (value !== kept.get(key)) yield { path, part, key, value };
    }
  }

  /** For a value that cannot be restored, this throws, or returns something that `tryJson` rejects. */
  #encode(value: unknown): unknown {
    if (this.#paths.has(value)) return { part: this.#paths.get(value) };
    if (Array.isArray(value)) return value.map((each) => this.#encode(each));
    if (isPlainObject(value)) return { entries: this.#encode([...entriesOf(value)]) };
    if (value === undefined) return value; // a replay would take it for a removal
    // These can hold parts, which a replay would get as copies.
    if (types.isMap(value) || types.isSet(value) || isError(value)) return value;
    const recorded = recordValue(value);
    return recorded.types ? recorded : value;
  }

  #decode(data: Encoded): unknown {
    if (typeof data !== 'object' || data === null) return data;
    if (Array.isArray(data)) return data.map((each) => this.#decode(each));
    if ('part' in data) return this.#parts.get(data.part)?.part;
    if ('value' in data) return restoreValue(parse(data.value), data.types);
    return Object.fromEntries(data.entries.map(([key, each]) => [key, this.#decode(each)]));
  }
}

/** An `undefined` property counts as absent, as it does in a key. */
function entriesOf(part: object): Map<string, unknown> {
  return new Map(Object.entries(part).filter(([, value]) => value !== undefined));
}

function pathOf(path: string, key: string): string {
  return `${path}[${/^\d+$/.test(key) ? key : JSON.stringify(key)}]`;
}

function write(part: object, key: string, value: unknown): void {
  if (value !== undefined) Reflect.set(part, key, value);
  else if (Array.isArray(part) && /^\d+$/.test(key)) part.splice(Number(key));
  else Reflect.deleteProperty(part, key);
}
