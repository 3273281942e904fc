/**
 * Reads and writes JSON without losing information.
 *
 * `JSON.stringify` turns a `Map` into `{}` and `NaN` into `null`, and `JSON.parse` rounds 64-bit IDs. Here such values
 * are rejected, and an integer outside the safe range is a `bigint`.
 */

/** Part of a value has no JSON form. The message gives its path and what it is. */
export class NotJson extends Error {}

/** How to write the values that have more than one JSON form. */
export interface Dialect {
  sortKeys: boolean;
  number(value: number): string;
  bigint(value: bigint): string;
  allowsLoneSurrogates: boolean;
  /** Returns what to write in place of a value. It sees each value before its members, including `undefined` ones. */
  replace?: (value: unknown) => unknown;
  /** Returns the text for an instance of a class, if it has one. */
  instance?: (value: object) => string | undefined;
}

export const WIRE: Dialect = {
  sortKeys: false,
  // Plain digits would be read back as a bigint.
  number: (value) => (Math.abs(value) > Number.MAX_SAFE_INTEGER ? value.toExponential() : JSON.stringify(value)),
  bigint: String,
  allowsLoneSurrogates: false,
};

const NESTING_MAX = 900; // as in the Python SDK

/** Returns whether a value is an object literal, also from another realm, or has no prototype. */
export function isPlainObject(value: unknown): value is Record<string, unknown> {
  if (typeof value !== 'object' || value === null) return false;
  const prototype = Object.getPrototypeOf(value) as object | null;
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

/** Serializes a value, omitting `undefined` properties. Throws `NotJson`, with a path that starts at `root`. */
export function stringify(value: unknown, root: string, dialect = WIRE): string {
  const parents: unknown[] = [];
  const path: (string | number)[] = [];
  const prefixes = new Map<string, string>(); // by name, because the rows of a list share their names
  const writePrefix = (name: string): string => `${writeString(name)}:`;

  function reject(what: string): never {
    const segments = path.map((segment) => (typeof segment === 'number' ? `[${segment}]` : `.${segment}`));
    throw new NotJson(`${(root + segments.join('')).slice(0, 120)} is ${what}`);
  }

  function writeString(text: string): string {
    if (!dialect.allowsLoneSurrogates && !text.isWellFormed()) {
      reject('a string with half of a surrogate pair (toWellFormed() repairs it)');
    }
    return JSON.stringify(text);
  }

  function writeAt(segment: string | number, item: unknown): string {
    path.push(segment);
    const text = write(item);
    path.pop();
    return text;
  }

  function writeObject(object: object): string {
    let text = ''; // appending in a loop takes a fraction of the time of mapping and joining
    if (Array.isArray(object)) {
      for (let index = 0; index < object.length; index++) text += (text && ',') + writeAt(index, object[index]);
      return `[${text}]`;
    }
    if (!isPlainObject(object)) {
      return dialect.instance?.(object) ?? reject(`an instance of ${object.constructor?.name || 'a class'}`);
    }
    const names = Object.keys(object);
    for (const name of dialect.sortKeys ? names.sort() : names) {
      const item = object[name];
      if (item === undefined && !dialect.replace) continue;
      text += (text && ',') + prefixes.getOrInsertComputed(name, writePrefix) + writeAt(name, item);
    }
    return `{${text}}`;
  }

  function write(given: unknown): string {
    const item = dialect.replace ? dialect.replace(given) : given;
    switch (typeof item) {
      case 'string':
        return writeString(item);
      case 'number':
        return Number.isFinite(item) ? dialect.number(item) : reject(String(item));
      case 'bigint':
        return dialect.bigint(item);
      case 'boolean':
        return String(item);
      case 'object': {
        if (item === null) return 'null';
        if (parents.includes(given)) reject('a circular reference');
        if (parents.push(given) > NESTING_MAX) reject(`nested over ${NESTING_MAX} levels deep`);
        const text = writeObject(item);
        parents.pop();
        return text;
      }
      default:
        return reject(item === undefined ? 'undefined' : `a ${typeof item}`);
    }
  }

  return write(value);
}

/** Parses JSON. An integer outside the safe range becomes a `bigint`. */
export function parse(text: string): unknown {
  if (!/(?:^|[:,[])\s*-?\d{16}/.test(text)) return JSON.parse(text);
  // TypeScript does not declare the reviver's third argument.
  return JSON.parse(text, (_, value: unknown, { source = '' }: { source?: string } = {}) =>
    /^-?\d+$/.test(source) && !Number.isSafeInteger(value) ? BigInt(source) : value,
  );
}

/** Serializes a step's result or an error's property. Bodies are opaque to the cluster, so any string is valid. */
export function toJson(value: unknown): string {
  return stringify(value, 'result', { ...WIRE, allowsLoneSurrogates: true });
}

/** Like `toJson`, but returns `undefined` if the value cannot be read or serialized. */
export function tryJson(read: () => unknown): string | undefined {
  try {
    return toJson(read());
  } catch {
    return undefined;
  }
}
