/** Sends many writes at once, and retries writes while the cluster is busy. */

import { hasCode } from '../../codes.js';
import { type RunstateError, TimeoutError, UnsupportedError } from '../../errors.js';
import { now, sleep, uniform } from '../runtime/clock.js';
import { backoff, type Retries, retry } from '../runtime/retry.js';
import { memberResponse, responseError } from '../transport/http.js';
import type { Operation } from '../transport/routes.js';
import { encodeBody, type SendOptions } from '../transport/transport.js';
import type { Space } from './space.js';

const BATCH_ITEMS = 256;
const BATCH_BYTES = 1_000_000; // the server accepts 1 MiB; the remainder is for the enclosing JSON
const busyDelayMs = backoff(5000);

function isBusy(error: unknown): boolean {
  return hasCode(error, 'RATE_LIMITED', 'SERVICE_RATE_LIMITED', 'CONCURRENCY_LIMITED', 'BACKLOG_FULL');
}

/**
 * Repeats an idempotent call while the cluster is busy. Throws `TimeoutError` after the client's `timeout`.
 *
 * `call` must pass its options on, so that the transport's own retries end at the same time.
 */
export async function retryWhileBusy<T>(
  space: Space,
  call: (options: SendOptions) => Promise<T>,
  signal?: AbortSignal,
): Promise<T> {
  const { timeoutMs } = space.connection.config.transport;
  const retries: Retries<T> = {
    when: isBusy,
    delayMs(failure, error) {
      // The wait for the write limit, before the first rejection, does not count.
      if (failure === 0 && error.code !== 'SERVICE_RATE_LIMITED') retries.until = now() + timeoutMs;
      return busyDelayMs(failure, error);
    },
    until: now() + timeoutMs,
    signal,
  };
  return retry(() => call({ busyUntil: retries.until, signal }), retries).catch((cause: RunstateError) => {
    if (!isBusy(cause)) throw cause;
    const busy = `the cluster is still too busy after ${timeoutMs / 1000} s: ${cause.message}`;
    throw new TimeoutError(`${busy}; retry later or raise the client's timeout`, { cause });
  });
}

/**
 * Sends idempotent writes and returns their response bodies in order. The first error is thrown after all were sent.
 *
 * Writes that find the cluster busy are retried until none has been accepted for the client's `timeout`.
 */
export async function sendBatch<Body>(
  space: Space,
  writes: readonly Operation[],
  signal?: AbortSignal,
): Promise<Body[]> {
  const outcomes = new Map<Operation, { body: Body; error?: RunstateError }>();
  let pending = writes;
  const sendPending = async (options: SendOptions): Promise<void> => {
    await sendInBulk(pending, async (operations) => {
      const { results } = await space.call('POST /batch', { body: { operations }, ...options });
      results.forEach((result, index) => {
        const error = result.status < 400 ? undefined : responseError(memberResponse(result));
        outcomes.set(operations[index]!, { body: result.body as Body, error });
      });
      return results;
    });
    const sent = pending.length;
    pending = pending.filter((write) => isBusy(outcomes.get(write)?.error));
    const error = pending[0] && outcomes.get(pending[0])?.error;
    if (error && pending.length === sent) throw error;
  };
  while (pending.length > 0) {
    await retryWhileBusy(space, sendPending, signal);
    if (pending.length > 0) await sleep(250 * uniform(1, 1.25), signal);
  }
  return writes.map((write) => {
    const { body, error } = outcomes.get(write)!;
    if (error) throw error;
    return body;
  });
}

/**
 * Sends items in order, in requests that fit the count and size limits, and returns the result of each.
 *
 * `send` returns the results of a non-empty prefix of its items. The rest go into the next request.
 */
export async function sendInBulk<Item, Result>(
  items: readonly Item[],
  send: (items: Item[]) => Promise<Result[]>,
  maxBytes = BATCH_BYTES,
): Promise<Result[]> {
  const sizes = items.map((item) => Buffer.byteLength(encodeBody(item)) + 1);
  const results: Result[] = [];
  while (results.length < items.length) {
    const start = results.length;
    const limit = Math.min(start + BATCH_ITEMS, items.length);
    let [end, bytes] = [start + 1, sizes[start]!];
    while (end < limit && (bytes += sizes[end]!) <= maxBytes) end++;
    results.push(...(await send(items.slice(start, end))));
    if (results.length === start) {
      throw new UnsupportedError('the response has no results; check that the endpoint is a runstate node');
    }
  }
  return results;
}
