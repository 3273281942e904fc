/** Serves a job's stream to a browser as server-sent events. */

import { type Abortable, checkOptions, show } from '../../config/arguments.js';
import { now, startTimer } from '../../core/runtime/clock.js';
import { describeError } from '../../core/runtime/log.js';
import { LinkedController, onAbort, withController } from '../../core/runtime/signals.js';
import { ConfigError, CursorExpiredError, NotFoundError } from '../../errors.js';
import { AgUiEncoder } from '../../streams/ag-ui.js';
import { AiSdkEncoder } from '../../streams/ai-sdk.js';
import { COMMENT, COMMENT_MS, type Encoder, PiecesEncoder, type Reason } from '../../streams/sse-formats.js';
import {
  checkCursor,
  type Extra,
  type ExtraOptions,
  EXTRAS,
  extrasOf,
  type Subscription,
} from '../../streams/subscriptions.js';
import { Job } from './job.js';

/** The headers of a response whose body is from `sse`. */
export const SSE_HEADERS: Readonly<Record<string, string>> = Object.freeze({
  'content-type': 'text/event-stream',
  'cache-control': 'no-cache, no-transform', // compression would hold events back
  'x-accel-buffering': 'no', // and so would nginx
  'x-vercel-ai-ui-message-stream': 'v1',
});

/** By default, only the format `pieces` leaves out `reasoning` and `tools`. With `status`, a failure has its `cause`. */
export interface SseOptions extends ExtraOptions, Abortable {
  /** The request's `Last-Event-ID` header, if any. Only `pieces` uses it. */
  after?: string | string[] | null | undefined;
  /** `pieces`, the default, is for `EventSource`. `ai-sdk` is for the AI SDK's `useChat`, and `ag-ui` for clients of AG-UI. */
  format?: 'pieces' | 'ai-sdk' | 'ag-ui' | undefined;
  /** For `ag-ui`, the decoded JSON body of the client's request. */
  request?: unknown;
}

/**
 * Returns the body of a response that sends a job's stream as server-sent events.
 *
 * Send it with `SSE_HEADERS`. If the job's ID comes from a client, get the job with `within`. Cancelling the body or
 * aborting `signal` ends it without a last event, and does not cancel the job.
 *
 * In the format `pieces`, each piece is an unnamed event, with its cursor as the ID and its fields as JSON. The last
 * event is named `end`, and has the job's `state`. If the stream cannot be read, that state is `unavailable`, with a
 * `message` for the user and a `reason`: `not_found`, `bad_cursor` or `error`. The error itself is logged.
 *
 * The formats `ai-sdk` and `ag-ui` send the library's own events for the text, reasoning and tools that the job's queue
 * streams. The reference has a page on these formats. `ag-ui` ends at the job's next question.
 *
 * @example
 * const after = request.headers.get('last-event-id');
 * const job = answer.job(id, { within: runstate.child('customer', { key: customer }) });
 * return new Response(sse(job, { after }), { headers: SSE_HEADERS });
 *
 * @example
 * // With node:http or Express. Without `fromWeb`, `pipeline` notices a disconnect only at its next write.
 * pipeline(Readable.fromWeb(sse(job)), response.writeHead(200, SSE_HEADERS), () => {});
 */
export function sse(job: Job, options: SseOptions = {}): ReadableStream<Uint8Array> {
  const {
    after,
    format = 'pieces',
    request,
    signal,
  } = checkOptions(options, ['after', 'format', 'request', ...EXTRAS, 'signal'], 'sse');
  if (!(job instanceof Job)) {
    throw new ConfigError(`job: must be a Job, such as queue.job(id) returns, not ${show(job)}`);
  }
  const encoder = encoderFor(format, request);
  const wanted = encoder.wants.filter((name) => name === 'ends' || options[name] !== false);
  const reading = {
    after: format === 'pieces' ? after : undefined,
    include: [...extrasOf(options), ...wanted],
  };
  const cancelled = new LinkedController();
  const texts = respond(job, reading, encoder, [signal, cancelled.signal]);
  return new ReadableStream<Uint8Array>({
    async pull(controller) {
      const { done, value } = await texts.next();
      if (cancelled.signal.aborted) return;
      if (done) controller.close();
      else controller.enqueue(new TextEncoder().encode(value));
    },
    async cancel() {
      cancelled.abort();
      await texts.return();
    },
  });
}

/** @internal */
export function encoderFor(format: string, request: unknown): Encoder {
  if (format === 'ag-ui') return new AgUiEncoder(request);
  if (format !== 'pieces' && format !== 'ai-sdk') {
    throw new ConfigError(`format: must be 'pieces', 'ai-sdk' or 'ag-ui', not ${show(format)}`);
  }
  if (request !== undefined) {
    throw new ConfigError(`request: has no effect in the format '${format}'; omit it, or pass format: 'ag-ui'`);
  }
  return format === 'pieces' ? new PiecesEncoder() : new AiSdkEncoder();
}

interface Reading {
  after: unknown;
  include: readonly Extra[];
}

async function* respond(
  job: Job,
  reading: Reading,
  encoder: Encoder,
  signals: readonly (AbortSignal | undefined)[],
): AsyncGenerator<string, void> {
  yield COMMENT;
  const stopped = new LinkedController(signals);
  try {
    let subscription: Subscription | undefined;
    while ((subscription = await subscribe(job, reading, stopped.signal)) === undefined) yield COMMENT;
    yield* encodePages(subscription, encoder, stopped.signal);
  } catch (error) {
    if (stopped.signal.aborted) return;
    // The status has been sent. Throwing would only drop the connection, and `EventSource` would retry forever.
    Job.warn(job, `sse() could not read the stream of job ${job.id.slice(0, 80)}: ${describeError(error)}`);
    yield encoder.fail(reasonOf(error));
  } finally {
    stopped.unlink();
  }
}

/** Returns `undefined` when a comment is due, as in an outage. */
function subscribe(job: Job, reading: Reading, signal: AbortSignal): Promise<Subscription | undefined> {
  return withController([signal], async (attempt) => {
    const stopTimer = startTimer(COMMENT_MS, () => attempt.abort());
    try {
      return await Job.subscribe(job, { ...reading, after: cursorOf(reading.after) }, attempt.signal);
    } catch (error) {
      if (attempt.signal.aborted && !signal.aborted) return undefined;
      throw error;
    } finally {
      stopTimer();
    }
  });
}

async function* encodePages(subscription: Subscription, encoder: Encoder, signal: AbortSignal): AsyncGenerator<string> {
  subscription.follow();
  const stopListening = onAbort(signal, () => subscription.close()); // the server may never ask for more
  const began = now();
  try {
    while (!encoder.hasEnded) {
      const page = await subscription.nextPage(began + encoder.dueAt - now(), signal);
      const text = encoder.encode(page, now() - began);
      if (text !== '') yield text;
    }
  } finally {
    stopListening();
    subscription.close();
  }
}

function cursorOf(after: unknown): string | undefined {
  try {
    return checkCursor(after);
  } catch (error) {
    throw new CursorExpiredError((error as ConfigError).message);
  }
}

function reasonOf(error: unknown): Reason {
  if (error instanceof NotFoundError) return 'not_found';
  return error instanceof CursorExpiredError ? 'bad_cursor' : 'error';
}
