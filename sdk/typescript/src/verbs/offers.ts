/** Sends a message to a job that can still read it, and finds out what has become of an earlier one with its key. */

import { ConflictError, NotFoundError } from '../errors.js';
import type { Space } from '../session/space.js';
import type { BodyOf } from '../transport/routes.js';

const NO_STEP = 1_000_000; // beyond the last record of any history

/** Returns whether the job has read the message or can still read it. Its `queue` is checked. Needs feature level 8. */
export async function offerAtOnce(
  space: Space,
  taskId: string,
  message: BodyOf<'POST /tasks/{taskId}/send'>,
  signal: AbortSignal | undefined,
): Promise<boolean> {
  try {
    await space.call('POST /tasks/{taskId}/send', { params: { taskId }, body: { ...message, offer: true }, signal });
    return true;
  } catch (error) {
    if (error instanceof NotFoundError && !('otherQueue' in error.details)) return false;
    if (error instanceof ConflictError && 'reason' in error.details) return false; // it has ended, or closed the topic
    throw error;
  }
}

/**
 * Like `offerAtOnce`, at feature level 7.
 *
 * A job that ends just after the caller has read its state keeps the message, as if it had ended just after this call.
 */
export async function offerMessage(
  space: Space,
  taskId: string,
  message: BodyOf<'POST /tasks/{taskId}/send'>,
  { hasEnded, signal }: { hasEnded: boolean; signal: AbortSignal | undefined },
): Promise<boolean> {
  if (hasEnded && message.key === undefined) return false;
  // A job that has ended would keep a plain message for a retry. The cluster refuses an answer to a wait that does not
  // exist, but first looks for a duplicate, so this finds the key and stores nothing.
  const body = hasEnded ? { ...message, data: true, step: NO_STEP } : message;
  const params = { taskId };
  try {
    const sent = await space.call('POST /tasks/{taskId}/send', { params, body, signal });
    if (!sent.duplicate) return true;
    const query = { afterRecord: NO_STEP, afterMessage: sent.number - 1 };
    const { messages } = await space.call('GET /tasks/{taskId}/steps', { params, query, signal });
    const { state } = messages[0]!;
    return state === 'received' || (state === 'pending' && !hasEnded);
  } catch (error) {
    // With one of these details, the job has ended or has closed the topic.
    const isRefused = error instanceof ConflictError && ('state' in error.details || 'reason' in error.details);
    if (isRefused || error instanceof NotFoundError) return false;
    throw error;
  }
}
