/**
 * Finds the messages that a request repeats from the earlier ones of its conversation.
 *
 * A repeated message becomes the same object in all of them, so it is interpreted and serialized once. Nothing may
 * change such an object.
 */

import { canonicalJson } from '../../core/identity/keys.js';
import { isObject, type Json } from './fields.js';

const REQUESTS_KEPT = 8; // the items are forgotten once they are this many times as long as the longest request

const derived = new WeakMap<object, WeakMap<object, unknown>>(); // by function and argument

/** Returns `compute(value)`, which runs once for each object. */
export function derive<T, R>(value: T, compute: (value: T) => R): R {
  if (!isObject(value)) return compute(value);
  const results = derived.getOrInsertComputed(compute, () => new WeakMap());
  return results.getOrInsertComputed(value, compute as (value: object) => R) as R;
}

/** Returns texts that give an object's canonical JSON if commas join them. Each item of an array is one. */
export function canonicalPieces(fields: Json): string[] {
  const write = (name: string): string[] => {
    const value = fields[name];
    if (!Array.isArray(value)) return [`${canonicalJson(name)}:${canonicalJson(value)}`];
    const texts = value.map((each) => derive(each, canonicalJson));
    return enclose(`${canonicalJson(name)}:[`, texts, ']');
  };
  const members = Object.keys(fields).sort().map(write);
  return enclose('{', ([] as string[]).concat(...members), '}'); // `flat` is much slower
}

function enclose(before: string, pieces: string[], after: string): string[] {
  pieces[0] = before + (pieces[0] ?? '');
  pieces[pieces.length - 1] += after;
  return pieces;
}

interface Item {
  value: Json;
  /** The item that followed it last time. */
  successor?: Item;
}

/** The objects in the arrays of one attempt's requests. */
export class KnownItems {
  readonly #items = new Map<string, Item>(); // by their canonical JSON
  #characters = 0;
  #longest = 0;

  /** Returns a copy of a request's body, in which the known objects replace their equals. */
  share(body: Json, characters: number): Json {
    this.#longest = Math.max(this.#longest, characters);
    if (this.#characters > REQUESTS_KEPT * this.#longest) {
      this.#items.clear();
      this.#characters = 0;
    }
    const fields = Object.entries(body);
    return Object.fromEntries(fields.map(([name, value]) => [name, Array.isArray(value) ? this.#array(value) : value]));
  }

  #array(values: unknown[]): unknown[] {
    let last: Item | undefined;
    return values.map((value) => {
      if (!isObject(value)) return value;
      const item = last?.successor && isEqual(last.successor.value, value) ? last.successor : this.#item(value);
      if (last) last.successor = item;
      last = item;
      return item.value;
    });
  }

  #item(value: Json): Item {
    const text = derive(value, canonicalJson);
    if (!this.#items.has(text)) this.#characters += text.length;
    return this.#items.getOrInsert(text, { value });
  }
}

/** Compares parsed JSON, several times as fast as `isDeepStrictEqual`. */
function isEqual(one: unknown, other: unknown): boolean {
  if (Array.isArray(one)) {
    return Array.isArray(other) && one.length === other.length && one.every((each, at) => isEqual(each, other[at]));
  }
  if (!isObject(one) || !isObject(other)) return one === other;
  const names = Object.keys(one);
  const otherNames = Object.keys(other);
  return (
    names.length === otherNames.length &&
    names.every((name, at) => name === otherNames[at] && isEqual(one[name], other[name]))
  );
}
