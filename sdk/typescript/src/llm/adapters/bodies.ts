/** Passes the body of a response through a reader, and settles the call when its outcome is known. */

import { onAbort } from '../../core/runtime/signals.js';
import type { Reader } from '../readers.js';

/**
 * Reads `source` to its end, whether or not the caller does. A response that is dropped is therefore still settled.
 *
 * The call is settled before the caller gets the last event, the end of the body or an error.
 *
 * @param settle Charges `reader.outcome`. `complete` is whether the provider has ended its response.
 * @param onRead Called after the reader has got each part of the body. That part waits for its promise.
 */
export function observeBody(
  source: ReadableStream<Uint8Array>,
  reader: Reader,
  settle: (complete: boolean) => Promise<void>,
  signal: AbortSignal | undefined,
  onRead?: () => Promise<void> | undefined,
): ReadableStream<Uint8Array> {
  const upstream = source.getReader();
  let cancelled = false;
  let stopListening = (): void => {};
  // An error discards the queue, so the stream ends only when the caller has read all of that.
  let end: (() => void) | undefined;

  const cancel = async (reason: unknown): Promise<void> => {
    cancelled = true;
    stopListening();
    await Promise.all([settle(false), upstream.cancel(reason).catch(() => {})]);
  };

  const pump = async (controller: ReadableStreamDefaultController<Uint8Array>): Promise<void> => {
    let finish = (): void => controller.close();
    try {
      for (let done = false; !done;) {
        const next = await upstream.read();
        if (cancelled) return;
        done = next.done;
        const bytes = next.done ? reader.finish() : reader.feed(next.value);
        const waiting = onRead?.();
        if (waiting) await waiting;
        if (done || reader.done) await settle(true);
        if (cancelled) return;
        if (bytes.length > 0) controller.enqueue(bytes);
      }
    } catch (error) {
      await settle(false);
      finish = () => controller.error(error);
    }
    end = () => {
      stopListening();
      if (!cancelled) finish();
    };
    if (controller.desiredSize === 1) end();
  };

  return new ReadableStream<Uint8Array>({
    start(controller) {
      stopListening = onAbort(signal, (reason) => {
        void cancel(reason).then(() => controller.error(reason));
      });
      void pump(controller);
    },
    pull: () => end?.(),
    cancel,
  });
}

/** Returns a copy of a response with another body, and perhaps other headers. */
export function withBody(
  response: Response,
  body: ConstructorParameters<typeof Response>[0],
  given: RequestInit['headers'] = response.headers,
): Response {
  const { status, statusText, url, redirected } = response;
  const headers = new Headers(given);
  ['content-encoding', 'content-length'].forEach((name) => headers.delete(name)); // `fetch` has decompressed the body
  const copy = new Response(body, { status, statusText, headers });
  return Object.defineProperties(copy, { url: { value: url }, redirected: { value: redirected } });
}
