/**
 * Checks the inputs and results that the cluster stores.
 *
 * Python's verbs can replace a large value by a reference into a payload store. The verbs of both SDKs escape data that
 * looks like such a reference. Handles pass values unchanged.
 */

import { ConfigError, ResultTooLargeError } from '../errors.js';
import { isPlainObject, NotJson, parse, stringify } from '../json.js';
import { describeError } from '../runtime/log.js';

const PAYLOAD_BYTES = 65_536;
const MARKER = '$runstate.payload';

/** The type of a result's part that has no JSON form, such as a `Date`. A function that returns one fails. */
export interface NotStorable {
  readonly notStorable: 'Convert this value to JSON, for example with toISOString() or Array.from().';
}

type NotJsonObject =
  | Date
  | RegExp
  | ReadonlyMap<unknown, unknown>
  | ReadonlySet<unknown>
  | ArrayBufferView
  | Promise<unknown>
  | ((...args: never[]) => unknown);

/** Arrays of any length have their own case, because mapping them would expand a recursive type forever. */
type Parsed<T> = 0 extends 1 & T
  ? T
  : T extends bigint
    ? number | bigint
    : T extends string | number | boolean
      ? T
      : T extends NotJsonObject
        ? NotStorable
        : T extends readonly (infer Item)[]
          ? Item[] extends T
            ? Parsed<Item>[]
            : { [K in keyof T]: Parsed<T[K]> }
          : T extends object
            ? { [K in keyof T]: Parsed<T[K]> }
            : T;

/** The type of a result after it was stored. `undefined` becomes `null`, and a small `bigint` becomes a number. */
export type Stored<T> = T extends undefined ? null : [Parsed<T>] extends [T] ? T : Parsed<T>;

/** Serializes a value. Throws `ConfigError` if it is not JSON. */
export function payloadText(value: unknown, what: string): string {
  try {
    return stringify(value ?? null, what);
  } catch (error) {
    const problem = error instanceof NotJson ? error.message : `reading it threw ${describeError(error)}`;
    throw new ConfigError(
      `failed to store the ${what} as JSON: ${problem}. ` +
        'Use only plain objects, arrays, strings, finite numbers, bigints, booleans and null.',
      { cause: error instanceof NotJson ? undefined : error },
    );
  }
}

/** Returns a copy of the value as other processes will read it. Throws if it is not JSON, or is too large. */
export function copyPayload(value: unknown, what: 'input' | 'result' | 'event data' | 'message'): unknown {
  const text = payloadText(value, what);
  const bytes = Buffer.byteLength(text);
  if (bytes > PAYLOAD_BYTES) {
    throw new ResultTooLargeError(
      `failed to store the ${what}: its size of ${bytes} bytes exceeds ${PAYLOAD_BYTES} bytes. ` +
        'Store it elsewhere and pass a reference.',
    );
  }
  return parse(text);
}

/** Returns what a verb sends for the result of `copyPayload`. */
export function pack(data: unknown, what: 'input' | 'result'): unknown {
  return isReference(data) || isEscaped(data) ? copyPayload({ [MARKER]: { inline: data } }, what) : data;
}

/** Returns the data that a verb sent. Throws `ConfigError` if it is in a payload store. */
export function unpack(sent: unknown, what: string): unknown {
  if (!isReference(sent)) return isEscaped(sent) ? markedBody(sent).inline : sent;
  throw new ConfigError(
    `failed to read ${what}: it is in a payload store, which only the Python SDK reads. ` +
      'Keep values that Node reads under 64 KiB, or store them yourself and pass a reference.',
  );
}

export function isReference(sent: unknown): boolean {
  const { sha256, bytes, ...others } = markedBody(sent);
  const hasSize = Number.isSafeInteger(bytes) || typeof bytes === 'bigint';
  return hasSize && typeof sha256 === 'string' && /^[0-9a-f]{64}$/.test(sha256) && Object.keys(others).length === 0;
}

function isEscaped(sent: unknown): boolean {
  return Object.keys(markedBody(sent)).join() === 'inline';
}

function markedBody(sent: unknown): Record<string, unknown> {
  if (!isPlainObject(sent)) return {};
  const body = sent[MARKER];
  return isPlainObject(body) && Object.keys(sent).length === 1 ? body : {};
}
