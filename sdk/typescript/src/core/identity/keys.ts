/**
 * Computes the keys of shared work. The same name and arguments give the same key in every process and language.
 *
 * A key is `name:` followed by the first 32 hex digits of the SHA-256 of the arguments as canonical JSON.
 */

import { createHash } from 'node:crypto';
import { types } from 'node:util';
import { isTemporal, show } from '../../config/arguments.js';
import { ConfigError } from '../../errors.js';
import { type Dialect, NotJson, stringify } from '../runtime/json.js';

export const KEY_CHARACTERS = 255; // limit on the string that a `key` function returns

const CANONICAL: Dialect = {
  sortKeys: true,
  number: (value) => JSON.stringify(value),
  bigint(value) {
    const [digits, nearest] = [String(value), Number(value)];
    if (!Number.isFinite(nearest)) return digits;
    if (BigInt(nearest) === value) return JSON.stringify(nearest);
    // JavaScript pads with zeros: it writes 2 ** 60 as 1152921504606847000, which is also another integer's digits.
    return digits === String(nearest) ? `${digits}.0` : digits;
  },
  allowsLoneSurrogates: true,
};

/** A step's arguments can also have dates and times, as in a row from another step. No JSON value has their text. */
export const WITH_TIMES: Dialect = {
  ...CANONICAL,
  instance: (value) => (types.isDate(value) || isTemporal(value) ? `time(${JSON.stringify(value)})` : undefined),
};

/** Serializes the arguments of a call as canonical JSON. Throws `NotJson`. */
export function canonicalJson(args: unknown): string {
  return stringify(args, 'arguments', CANONICAL);
}

/** Returns the 32-digit hash of a list of arguments. Trailing `undefined` arguments do not count. */
export function hashArguments(args: readonly unknown[], dialect = CANONICAL): string {
  const given = args.slice(0, args.findLastIndex((argument) => argument !== undefined) + 1);
  try {
    return hash(stringify(given, 'arguments', dialect));
  } catch (error) {
    if (!(error instanceof NotJson)) throw error;
    throw new ConfigError(`failed to compute a key: ${error.message}; pass JSON values, or set the key option`);
  }
}

function hash(text: string): string {
  return createHash('sha256').update(text).digest('hex').slice(0, 32);
}

/** Validates what a `key` function returned. */
export function checkKey(key: unknown): string {
  if (typeof key !== 'string' || key === '' || [...key].length > KEY_CHARACTERS) {
    throw new ConfigError(`key: must return a string of 1 to ${KEY_CHARACTERS} characters, not ${show(key)}`);
  }
  return key;
}
