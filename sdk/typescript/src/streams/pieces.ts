/** The pieces that `Job.stream` yields. */

import { type Abortable, checkFlag } from '../config/arguments.js';
import { parse } from '../core/runtime/json.js';
import { onAbort } from '../core/runtime/signals.js';
import type { Extra, Row, Subscription } from './subscriptions.js';

export const EXTRAS = ['reasoning', 'tools', 'status', 'ends'] as const;
const JSON_KINDS = ['question', 'tool', 'tool-result', 'status'];

/** Text to add to one part of a job's stream. */
export interface Piece {
  /** The value of `after` that resumes the stream after this piece. */
  cursor: string;
  /** Identifies the part within the stream. For a question, it is the question's ID. */
  part: string;
  /** The first ID of the job that has written it, which may be a sub-agent. */
  jobId: string;
  /** The name of that job's queue. */
  queue: string;
  /**
   * `model` for a model call's text, `text` for a part of your own and `question` for an open `ask`. `incomplete` is the
   * marker of a stream that lacks some text. A reader gets `reasoning`, `tool`, `tool-result` and `status` only if it asks
   * for them.
   */
  kind: 'model' | 'text' | 'question' | 'incomplete' | 'reasoning' | 'tool' | 'tool-result' | 'status';
  /** The text to append. The kinds that have `data` have it here, as JSON. */
  text: string;
  /** Whether to discard first what the part had. A question is reset when it closes. */
  reset: boolean;
  /** The name of a part of your own or of a tool, or `null`. */
  name: string | null;
  /** The decoded text of a question, a tool call, its result or a status. Any other piece has `null`. */
  data: unknown;
  /** The name of the innermost step around a model call. */
  step?: string;
  /** Identifies that call of the step. */
  stepId?: string;
  /** Present if the part is complete, and the reader has asked for that. */
  end?: true;
}

/** What a reader gets only if it asks. */
export interface ExtraOptions {
  /** Whether to get the reasoning that the queues have chosen to stream. */
  reasoning?: boolean | undefined;
  /** The same for tool calls and their results. */
  tools?: boolean | undefined;
  /** Whether to get a piece whenever the job or a sub-agent changes its state, within about a second. */
  status?: boolean | undefined;
  /** Whether pieces say when their part is complete. */
  ends?: boolean | undefined;
}

export interface StreamOptions extends ExtraOptions, Abortable {
  /**
   * The `cursor` of a piece to resume after. By default, the stream is read from its start. So it is with `null` or `''`,
   * which a missing `Last-Event-ID` header gives.
   */
  after?: string | null | undefined;
  /** Pass `false` to stop after the pieces that are already stored. */
  wait?: boolean | undefined;
}

/** Returns the names of the options that are set, as the HTTP API's `include`. Throws `ConfigError`. */
export function extrasOf(options: ExtraOptions): Extra[] {
  return EXTRAS.filter((name) => checkFlag(options[name] ?? false, name));
}

/** Yields the pieces of a subscription, until the job has ended or the signal aborts. */
export async function* iterate(
  subscribe: () => Promise<Subscription>,
  wait: boolean,
  signal: AbortSignal | undefined,
): AsyncGenerator<Piece, void> {
  try {
    yield* piecesOf(await subscribe(), wait, signal);
  } catch (error) {
    if (!signal?.aborted) throw error;
  }
}

async function* piecesOf(
  subscription: Subscription,
  wait: boolean,
  signal: AbortSignal | undefined,
): AsyncGenerator<Piece, void> {
  if (wait) subscription.follow();
  const stopListening = onAbort(signal, () => subscription.close()); // the caller may never ask for another piece
  try {
    for (;;) {
      const page = await (wait ? subscription.nextPage(Infinity, signal) : subscription.readStored(signal));
      for (const row of page?.pieces ?? []) {
        signal?.throwIfAborted();
        yield pieceOf(row);
      }
      if (page?.state !== undefined || !(wait || page?.more)) return;
    }
  } finally {
    stopListening();
    subscription.close();
  }
}

export function pieceOf({ cursor, part, jobId, queue, kind, text, reset, name, step, stepId, end }: Row): Piece {
  const data = JSON_KINDS.includes(kind) && text ? parse(text) : null;
  const details = { ...(step !== undefined && { step, stepId }), ...(end && { end }) };
  return { cursor, part, jobId, queue, kind, text, reset, name: name ?? null, data, ...details };
}
