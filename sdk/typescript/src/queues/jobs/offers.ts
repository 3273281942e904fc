/** Sends a message to a job that can still read it. */

import type { Space } from '../../core/session/space.js';
import type { BodyOf } from '../../core/transport/routes.js';
import { ConflictError, NotFoundError } from '../../errors.js';

/** Returns whether the job has read the message or can still read it. Its `queue` is checked. */
export async function offerMessage(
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
