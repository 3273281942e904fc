/**
 * Checks the inputs and results that the cluster stores.
 *
 * The verbs of both SDKs replace a large value by a reference into a payload store, and escape data that looks like such a
 * reference. Handles pass values unchanged.
 *
 * Workers of runstate-sdk do not unescape a message, so its reference has another marker. User data of that shape goes to
 * the store too, and all other small messages are sent as they are.
 *
 * The store's objects have the names, deadlines and retries of the Python SDK. Nothing touches the store before a value
 * needs it, because the environment may name one that is only meant for Python.
 */

import { createHash, randomUUID } from 'node:crypto';
import { mkdir, readFile, rename, rm, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import type { TemporalValue } from '../../config/arguments.js';
import type { PayloadStore } from '../../config/config.js';
import { ConfigError, NotFoundError, ResultTooLargeError, UnavailableError, ValidationError } from '../../errors.js';
import { outsideCalls } from '../runtime/call-state.js';
import { now, startTimer, timings } from '../runtime/clock.js';
import { isPlainObject, NotJson, parse, stringify, toJson } from '../runtime/json.js';
import { describeError } from '../runtime/log.js';
import { retry } from '../runtime/retry.js';
import { abortable, withController } from '../runtime/signals.js';
import type { Space } from '../session/space.js';

export const PAYLOAD_BYTES = 65_536;
export const MARKER = '$runstate.payload';
const MESSAGE_MARKER = '$runstate.message';

const BYTES_PER_MS = 100; // the slowest transfer that a first round allows for
const RETRY_FACTORS = [1, 4, 15, 40]; // of the first pause within a round
const PERMANENT: unknown[] = ['EACCES', 'EPERM', 'EROFS', 'ENOTDIR', 'EEXIST'];

export const STORE_SETTING = 'the option payloadStore, or a directory (not a URL) in RUNSTATE_PAYLOAD_STORE';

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

// --------------------------------------------------------------------- the store

/** Identifies an object. */
interface Digest {
  sha256: string;
  bytes: number;
}

export interface StoreWait {
  signal?: AbortSignal | undefined;
  /** Whether to retry through an outage until the signal aborts. That includes denied access, which can be cured. */
  waitsOutOutage?: boolean;
}

type Request<T> = (store: PayloadStore, signal: AbortSignal) => Promise<T>;

export function hasStore(space: Space): boolean {
  return space.connection.config.payloadStore !== undefined;
}

function digestOf(content: Uint8Array): Digest {
  return { sha256: createHash('sha256').update(content).digest('hex'), bytes: content.length };
}

/** Writes the object even if it exists. That repairs a corrupt one, and restarts its age for expiry rules. */
export async function writeObject(space: Space, content: Uint8Array, what: string, wait: StoreWait): Promise<Digest> {
  const digest = digestOf(content);
  const put: Request<unknown> = async (store, signal) => store.put(`${digest.sha256}.json`, content, { signal });
  await withRetries(space, `write ${what} to`, put, digest.bytes, wait);
  return digest;
}

/** Returns the JSON text of an object. Throws `ConfigError`, `NotFoundError`, `ValidationError` or `UnavailableError`. */
export async function readObject(space: Space, { sha256, bytes }: Digest, wait: StoreWait): Promise<string> {
  const exported = space.connection.exportedPayloads?.[sha256];
  if (exported !== undefined) return toJson(exported);
  if (!hasStore(space)) {
    throw new ConfigError(
      `failed to read a value of ${bytes} bytes: it is in a payload store, and this process has none. ` +
        `Set the writer's store with ${STORE_SETTING}.`,
    );
  }
  const name = `${sha256}.json`;
  const get: Request<unknown> = async (store, signal) => store.get(name, { signal });
  const content = await withRetries(space, 'read from', get, Number(bytes), wait);
  const failed = `failed to read ${name} from ${describeStore(space)}`;
  if (content === undefined || content === null) {
    throw new NotFoundError(
      `${failed}: it does not exist. Check that every process uses the same store, and that the store keeps objects ` +
        'for as long as the cluster keeps results.',
      { details: { storedObject: name } },
    );
  }
  if (!ArrayBuffer.isView(content)) {
    throw new ConfigError(`${failed}: its get method returned no bytes. Return a Uint8Array, or undefined.`);
  }
  const buffer = Buffer.from(content.buffer, content.byteOffset, content.byteLength);
  if (buffer.length === bytes && digestOf(buffer).sha256 === sha256) return buffer.toString();
  throw new ValidationError(
    `${failed}: it is corrupt, because its content does not match its hash and size. ` +
      'Restore it from a backup, or run the work again.',
  );
}

/** Makes one round of tries, or as many as it takes. Each round allows for a slower transfer. */
function withRetries<T>(space: Space, action: string, request: Request<T>, bytes: number, wait: StoreWait): Promise<T> {
  let rounds = 0;
  const round = (): Promise<T> => {
    rounds++;
    return tryFor(space, action, request, timings.storeRoundMs + (rounds * bytes) / BYTES_PER_MS, wait.signal);
  };
  return retry(round, {
    when: () => wait.waitsOutOutage === true,
    delayMs: (failure) => Math.min(1000 * 2 ** failure, timings.storePauseMs),
    signal: wait.signal,
    onRetry: ({ message }) =>
      space.session.warn(`waiting for the payload store, and retrying until it works: ${message}`),
  });
}

function tryFor<T>(space: Space, action: string, request: Request<T>, ms: number, caller?: AbortSignal): Promise<T> {
  const setting = space.connection.config.payloadStore!;
  const store = typeof setting === 'string' ? directoryStore(setting) : setting;
  return withController([caller], async (controller) => {
    const { signal } = controller;
    const cancelTimer = startTimer(ms, () => controller.abort(new Error(`no response in ${Math.ceil(ms / 1000)} s`)));
    // The store is the program's code, but no part of the job that needs it.
    const send = (): Promise<T> => outsideCalls(() => abortable(request(store, signal), signal));
    try {
      return await retry(send, {
        when: (error) => !PERMANENT.includes(codeOf(error)),
        delayMs: (failure) => timings.storeRetryMs * (RETRY_FACTORS[failure] ?? Infinity),
        until: now() + ms,
        signal,
      });
    } catch (cause) {
      caller?.throwIfAborted();
      const failed = `failed to ${action} ${describeStore(space)}: ${withoutCredentials(describeError(cause))}`;
      if (PERMANENT.includes(codeOf(cause))) {
        throw new ConfigError(`${failed}. Check the location and its permissions.`, { cause });
      }
      throw new UnavailableError(`${failed}. Check the store and its credentials.`, { cause });
    } finally {
      cancelTimer();
    }
  });
}

function directoryStore(directory: string): PayloadStore {
  return {
    async put(name, content) {
      const temporary = join(directory, `${name}.${randomUUID()}.tmp`); // so that a reader sees all or nothing
      await mkdir(directory, { recursive: true });
      try {
        await writeFile(temporary, content, { flush: true });
        await rename(temporary, join(directory, name));
      } catch (error) {
        await rm(temporary, { force: true }).catch(() => {});
        throw error;
      }
    },
    async get(name) {
      try {
        return await readFile(join(directory, name));
      } catch (error) {
        if (codeOf(error) === 'ENOENT') return undefined;
        throw error;
      }
    },
  };
}

function describeStore(space: Space): string {
  const { payloadStore } = space.connection.config;
  return typeof payloadStore === 'string' ? `the payload store '${payloadStore}'` : 'the payload store';
}

function codeOf(error: unknown): unknown {
  return (error as NodeJS.ErrnoException | undefined)?.code;
}

function withoutCredentials(text: string): string {
  return text.replace(/:\/\/[^/\s]*@/g, '://').replace(/(:\/\/[^\s?]*)\?[^\s'"]*/g, '$1');
}
