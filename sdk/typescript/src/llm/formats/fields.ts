/** Reads JSON that a provider or a caller wrote. A value of the wrong type counts as missing. */

import { parse as parseExactly } from '../../core/runtime/json.js';

export type Json = Record<string, unknown>;

/** Returns the JSON value in `text`, or `undefined` if there is none. */
export function parse(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

/** Returns the JSON object in a text, in which 64-bit IDs stay exact, or `{}`. */
export function exactObject(text: string): Json {
  try {
    return objectAt(parseExactly(text));
  } catch {
    return {};
  }
}

export function isObject(value: unknown): value is Json {
  return typeof value === 'object' && value !== null && !Array.isArray(value);
}

/** Returns whether a value is truthy, and not an empty array or object. */
export function isSet(value: unknown): boolean {
  return typeof value === 'object' && value !== null ? Object.keys(value).length > 0 : Boolean(value);
}

/** Returns whether any of these fields is present and not null. */
export function hasAny(body: Json, names: readonly string[]): boolean {
  return names.some((name) => (body[name] ?? null) !== null);
}

/** Returns those of these fields that are set. */
export function pick(body: Json, names: readonly string[]): Json {
  return Object.fromEntries(names.filter((name) => isSet(body[name])).map((name) => [name, body[name]]));
}

/** Returns the value at a path of objects. */
export function at(value: unknown, ...path: string[]): unknown {
  return path.reduce((parent, key) => (isObject(parent) ? parent[key] : undefined), value);
}

/** Returns the object at a path, or `{}`. */
export function objectAt(value: unknown, ...path: string[]): Json {
  const found = at(value, ...path);
  return isObject(found) ? found : {};
}

/** Returns the objects in the array at a path. */
export function objectsAt(value: unknown, ...path: string[]): Json[] {
  const found = at(value, ...path);
  return Array.isArray(found) ? found.filter(isObject) : [];
}

/** Returns the string at a path, or `''`. */
export function textAt(value: unknown, ...path: string[]): string {
  const found = at(value, ...path);
  return typeof found === 'string' ? found : '';
}

/** Returns the count at a path, or 0. */
export function countAt(value: unknown, ...path: string[]): number {
  const found = at(value, ...path);
  return typeof found === 'number' && Number.isSafeInteger(found) && found > 0 ? found : 0;
}

export function sum(counts: number[]): number {
  return counts.reduce((a, b) => a + b, 0);
}

/** Returns the dotted paths of the positive numbers in `usage`, except in the fields whose paths `known` matches. */
export function unknownQuantities(usage: unknown, known: RegExp, path = ''): string[] {
  if (known.test(path)) return [];
  if (Array.isArray(usage)) return usage.flatMap((item) => unknownQuantities(item, known, path));
  if (!isObject(usage)) return typeof usage === 'number' && usage > 0 ? [path] : [];
  return Object.entries(usage).flatMap(([key, value]) =>
    unknownQuantities(value, known, path ? `${path}.${key}` : key),
  );
}

/** Returns a pattern for the strings that one of `patterns` matches entirely. */
export function anyOf(...patterns: RegExp[]): RegExp {
  return new RegExp(`^(?:${patterns.map(({ source }) => source).join('|')})$`);
}
