/**
 * Sends a recorded call only if the history has room for its response, which would otherwise be paid for and lost.
 *
 * A request for embeddings shows the size of its response. Any other call is taken to need as much as the largest
 * response of its model so far, which covers images and audio too.
 */

import type { HistoryRecord } from '../../../durable/history/rules.js';
import type { Routine } from '../../../durable/state/routines.js';
import { NonRetryableError } from '../../../errors.js';
import { countNumbers } from '../../formats/embeddings.js';
import { type Json, sum, textAt } from '../../formats/fields.js';
import type { Api } from '../../usage.js';

const RESPONSE_BYTES_MIN = 256 << 10; // about 100,000 tokens, or 10,000 streamed ones
const BYTES_PER_NUMBER = 14; // in a history, which compresses its 17 digits
const BYTES_PER_BASE64_NUMBER = 6;

/** The sizes of one attempt's responses. */
class Sizes {
  /** By path and model. */
  readonly largest = new Map<string, number>();
  /** Of the embeddings in flight, by the promise of their end. */
  readonly expected = new Map<Promise<void>, number>();
}

const sizes = new WeakMap<Routine['execution'], Sizes>();

/** The room for one response. */
export class Room {
  readonly #routine: Routine;
  readonly #sizes: Sizes;
  readonly #key: string;
  readonly #vectorBytes: number;

  constructor(routine: Routine, api: Api, path: string, body: Json) {
    this.#routine = routine;
    this.#sizes = sizes.getOrInsertComputed(routine.execution, () => new Sizes());
    this.#key = `${path} ${textAt(body, 'model')}`;
    const bytesPerNumber = body.encoding_format === 'base64' ? BYTES_PER_BASE64_NUMBER : BYTES_PER_NUMBER;
    this.#vectorBytes = api.endsWith('embeddings') ? countNumbers(body) * bytesPerNumber : 0;
  }

  /** Notes the size of the response, whether live or replayed. */
  note({ size }: HistoryRecord): void {
    this.#sizes.largest.set(this.#key, Math.max(this.#sizes.largest.get(this.#key) ?? 0, size));
  }

  /** Runs a live call. Interrupts the attempt, and fails the job, if its response may not fit. */
  async reserve(send: () => Promise<Response>): Promise<Response> {
    const { store } = this.#routine.execution;
    const { largest, expected } = this.#sizes;
    const size = this.#vectorBytes || Math.max(RESPONSE_BYTES_MIN, largest.get(this.#key) ?? 0);
    while (!store.hasRoom(size + sum([...expected.values()]))) {
      if (!store.hasRoom(size)) {
        const need = `the response to a model call can take ${size} more, so that call was not sent`;
        throw this.#routine.interrupt(this.#vectorBytes ? vectorsError(size) : store.fullError(need));
      }
      await [...expected.keys()].at(-1); // its response may be smaller than expected
    }
    if (!this.#vectorBytes) return send();
    const ended = Promise.withResolvers<void>();
    expected.set(ended.promise, size);
    try {
      return await send();
    } finally {
      expected.delete(ended.promise);
      ended.resolve();
    }
  }
}

function vectorsError(size: number): NonRetryableError {
  return new NonRetryableError(
    `a request for embeddings was not sent, because its response can take ${size} bytes, which do not fit into the ` +
      "rest of the job's history of 16 MiB. Move it into a step that stores the vectors and returns their IDs. A " +
      'history does not keep the embeddings of a step.',
  );
}
