/** The pieces that `Job.stream` yields. */

import type { Abortable } from '../../arguments.js';
import { parse } from '../../json.js';
import type { Subscription } from '../../operations/streams/subscriptions.js';
import { onAbort } from '../../runtime/signals.js';
import type { Wire } from '../../transport/routes.js';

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
   * marker of a stream that lacks some text.
   */
  kind: 'model' | 'text' | 'question' | 'incomplete';
  /** The text to append. A question has its data here, as JSON. */
  text: string;
  /** Whether to discard first what the part had. A question is reset when it closes. */
  reset: boolean;
  /** The name of a part of your own, or `null`. */
  name: string | null;
  /** The data of a question that has just opened, or `null`. */
  data: unknown;
}

export interface StreamOptions extends Abortable {
  /**
   * The `cursor` of a piece to resume after. By default, the stream is read from its start. So it is with `null` or `''`,
   * which a missing `Last-Event-ID` header gives.
   */
  after?: string | null | undefined;
}

/** Yields the pieces of a subscription, until the job has ended or the signal aborts. */
export async function* iterate(
  subscribe: () => Promise<Subscription>,
  signal: AbortSignal | undefined,
): AsyncGenerator<Piece, void> {
  try {
    yield* piecesOf(await subscribe(), signal);
  } catch (error) {
    if (!signal?.aborted) throw error;
  }
}

async function* piecesOf(subscription: Subscription, signal: AbortSignal | undefined): AsyncGenerator<Piece, void> {
  const stopListening = onAbort(signal, () => subscription.close()); // the caller may never ask for another piece
  try {
    for (;;) {
      const { pieces, state } = (await subscription.nextPage(Infinity, signal))!;
      for (const row of pieces) {
        signal?.throwIfAborted();
        yield pieceOf(row);
      }
      if (state !== undefined) return;
    }
  } finally {
    stopListening();
    subscription.close();
  }
}

export function pieceOf({ cursor, part, jobId, queue, kind, text, reset, name }: Wire<'PieceView'>): Piece {
  const data = kind === 'question' && text ? parse(text) : null;
  return { cursor, part, jobId, queue, kind, text, reset, name: name ?? null, data };
}
