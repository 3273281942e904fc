/**
 * Reads and writes the objects of a payload store, with the names, deadlines and retries of the Python SDK.
 *
 * Nothing touches the store before a value needs it, because the environment may name one that is only meant for Python.
 */

import { createHash, randomUUID } from 'node:crypto';
import { mkdir, readFile, rename, rm, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import type { PayloadStore } from '../../config/config.js';
import { ConfigError, NotFoundError, UnavailableError, ValidationError } from '../../errors.js';
import { outsideCalls } from '../runtime/call-state.js';
import { now, startTimer } from '../runtime/clock.js';
import { describeError } from '../runtime/log.js';
import { retry } from '../runtime/retry.js';
import { abortable, withController } from '../runtime/signals.js';
import { timings } from '../runtime/timings.js';
import type { Space } from '../session/space.js';

const BYTES_PER_MS = 100; // the slowest transfer that a first round allows for
const RETRY_FACTORS = [1, 4, 15, 40]; // of the first pause within a round
const PERMANENT: unknown[] = ['EACCES', 'EPERM', 'EROFS', 'ENOTDIR', 'EEXIST'];

export const STORE_SETTING = 'the option payloadStore, or a directory (not a URL) in RUNSTATE_PAYLOAD_STORE';

/** Identifies an object. */
export interface Digest {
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

export function digestOf(content: Uint8Array): Digest {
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
