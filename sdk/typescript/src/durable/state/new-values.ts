/** Stores the values that a step has put into its arguments. */

import { isPlainObject, parse, toJson } from '../../core/runtime/json.js';
import { isError } from '../../core/runtime/log.js';
import { type RecordedValue, recordValue, restoreValue, typeOf } from '../history/values.js';

export type Encoded =
  | { part: string }
  | { again: number }
  | { entries: [string, Encoded][] }
  | { map: [Encoded, Encoded][] }
  | { set: Encoded[] }
  | RecordedValue
  | Encoded[]
  | string
  | number
  | bigint
  | boolean
  | null;

/** Converts the values of one outcome, in their order. */
export class NewValues {
  /** The new ones so far, each after its members. A second use of one has only its position. */
  readonly objects: unknown[] = [];
  readonly #paths: Map<unknown, string>;
  readonly #positions = new Map<unknown, number>();

  /** @param parts The objects that the arguments had, by path. */
  constructor(private readonly parts: ReadonlyMap<string, unknown>) {
    this.#paths = new Map(parts.entries().map(([path, part]) => [part, path]));
  }

  /** Returns JSON data. Throws for a value that a replay cannot rebuild. */
  encode(values: Iterable<unknown>): unknown[] {
    const count = this.objects.length;
    try {
      return Array.from(values, (each) => this.#encode(each));
    } catch (error) {
      for (const each of this.objects.splice(count)) this.#positions.delete(each);
      throw error;
    }
  }

  #encode(value: unknown): unknown {
    if (this.#paths.has(value)) return { part: this.#paths.get(value) };
    if (this.#positions.has(value)) return { again: this.#positions.get(value) };
    // A replay would take `undefined` for a removal.
    if (value === undefined || typeof value === 'function' || isError(value)) throw new TypeError();
    if (typeof value !== 'object' && typeOf(value) === undefined) return parse(toJson(value));
    if (value === null) return value;
    const data = this.#describe(value);
    const position = this.objects.push(value) - 1;
    if (typeof value === 'object') this.#positions.set(value, position);
    return data;
  }

  #describe(value: NonNullable<unknown>): unknown {
    const pairs = (entries: [unknown, unknown][]): unknown =>
      entries.filter(([, each]) => each !== undefined).map((entry) => this.encode(entry));
    if (Array.isArray(value)) return this.encode(value);
    if (isPlainObject(value)) return { entries: pairs(Object.entries(value)) };
    const type = typeOf(value);
    if (type === 'Map') return { map: pairs([...(value as Map<unknown, unknown>)]) };
    if (type === 'Set') return { set: this.encode(value as Set<unknown>) };
    if (type !== undefined) return recordValue(value);
    throw new TypeError();
  }

  decode(data: Encoded): unknown {
    if (typeof data !== 'object' || data === null) return data;
    if ('part' in data) return this.parts.get(data.part);
    if ('again' in data) return this.objects[data.again];
    const value = this.#build(data);
    this.objects.push(value);
    return value;
  }

  #build(data: Exclude<Extract<Encoded, object>, { part: string } | { again: number }>): unknown {
    if (Array.isArray(data)) return data.map((each) => this.decode(each));
    if ('value' in data) return restoreValue(parse(data.value), data.types);
    if ('set' in data) return new Set(data.set.map((each) => this.decode(each)));
    if ('map' in data) return new Map(data.map.map(([key, each]) => [this.decode(key), this.decode(each)]));
    return Object.fromEntries(data.entries.map(([key, each]) => [key, this.decode(each)]));
  }
}
