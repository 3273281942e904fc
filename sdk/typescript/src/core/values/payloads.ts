/**
 * Checks the inputs and results that the cluster stores.
 *
 * The verbs of both SDKs replace a large value by a reference into a payload store, and escape data that looks like such a
 * reference. Handles pass values unchanged.
 *
 * Workers of runstate-sdk do not unescape a message, so its reference has another marker. User data of that shape goes to
 * the store too, and all other small messages are sent as they are.
 */

import type { TemporalValue } from '../../config/arguments.js';
import { ConfigError, ResultTooLargeError } from '../../errors.js';
import { isPlainObject, NotJson, parse, stringify } from '../runtime/json.js';
import { describeError } from '../runtime/log.js';
import type { Space } from '../session/space.js';
import {
  type Digest,
  digestOf,
  hasStore,
  readObject,
  STORE_SETTING,
  type StoreWait,
  writeObject,
} from './payload-store.js';

export const PAYLOAD_BYTES = 65_536;
export const MARKER = '$runstate.payload';
const MESSAGE_MARKER = '$runstate.message';

export interface Reference {
  [MARKER]: Digest;
}

export interface Packed {
  /** A copy of the value, as other processes will read it. */
  data: unknown;
  /** The JSON text of `data`. */
  text: string;
  /** What to send to the cluster, after `upload`. */
  sent: unknown;
}

/** The content behind each reference that `pack` has returned. */
const uploads = new WeakMap<object, { content: Buffer; what: string }>();

/** The type of a result's part that has no JSON form, such as a `Date`. A function that returns one fails. */
export interface NotStorable {
  readonly notStorable: 'Convert this value to JSON, for example with toISOString() or Array.from().';
}

type NotJsonObject =
  | Date
  | URL
  | TemporalValue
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
export function copyPayload(value: unknown, what: 'input' | 'result' | 'event data'): unknown {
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

/** Like `copyPayload`, for a value of any size. */
export function copyJson(value: unknown, what: string): unknown {
  return parse(payloadText(value, what));
}

/** Prepares a value for a verb. Throws if it is not JSON, or needs a store and has none. */
export function pack(space: Space, value: unknown, what: 'input' | 'result' | 'message'): Packed {
  const text = payloadText(value, what);
  const data = parse(text);
  const isMessage = what === 'message';
  const inline = !isMessage && (isReference(data) || isEscaped(data)) ? { [MARKER]: { inline: data } } : data;
  const bytes = Buffer.byteLength(inline === data ? text : payloadText(inline, what));
  const isAmbiguous = isMessage && referenceInMessage(data) !== undefined;
  if (bytes <= PAYLOAD_BYTES && !isAmbiguous) return { data, text, sent: inline };
  if (hasStore(space)) {
    const content = Buffer.from(text);
    const sent = { [isMessage ? MESSAGE_MARKER : MARKER]: digestOf(content) };
    uploads.set(sent, { content, what });
    return { data, text, sent };
  }
  if (isAmbiguous) {
    throw new ConfigError(
      `failed to send the message: it has the form of a ${MESSAGE_MARKER} reference. Put it inside another object, ` +
        `or set a payload store with ${STORE_SETTING}.`,
    );
  }
  throw new ResultTooLargeError(
    `failed to store the ${what}: its size of ${bytes} bytes exceeds ${PAYLOAD_BYTES} bytes. ` +
      `Set a payload store with ${STORE_SETTING}, or store the value elsewhere and pass a reference.`,
  );
}

export function needsUpload(sent: unknown): boolean {
  return uploads.has(sent as object);
}

/** Writes a value to the store, given the reference that `pack` has returned for it. */
export async function upload(space: Space, sent: unknown, wait: StoreWait): Promise<void> {
  const { content, what } = uploads.get(sent as object)!;
  await writeObject(space, content, `the ${what}`, wait);
}

/** Returns the input or result that a verb sent. Throws the errors of `readObject`. */
export async function unpack(space: Space, sent: unknown, wait: StoreWait = {}): Promise<unknown> {
  return isReference(sent) ? parse(await readObject(space, sent[MARKER], wait)) : unescaped(sent);
}

/** Like `unpack`, for a value that is no reference. */
export function unescaped(sent: unknown): unknown {
  return isEscaped(sent) ? markedBody(sent).inline : sent;
}

/** Returns the reference for `unpack` if a message is in the store. */
export function referenceInMessage(data: unknown): Reference | undefined {
  const reference = { [MARKER]: markedBody(data, MESSAGE_MARKER) as unknown };
  return isReference(reference) ? reference : undefined;
}

export function isReference(sent: unknown): sent is Reference {
  const { sha256, bytes, ...others } = markedBody(sent);
  const hasSize = Number.isSafeInteger(bytes) || typeof bytes === 'bigint';
  return hasSize && typeof sha256 === 'string' && /^[0-9a-f]{64}$/.test(sha256) && Object.keys(others).length === 0;
}

function isEscaped(sent: unknown): boolean {
  return Object.keys(markedBody(sent)).join() === 'inline';
}

function markedBody(sent: unknown, marker = MARKER): Record<string, unknown> {
  if (!isPlainObject(sent)) return {};
  const body = sent[marker];
  return isPlainObject(body) && Object.keys(sent).length === 1 ? body : {};
}
