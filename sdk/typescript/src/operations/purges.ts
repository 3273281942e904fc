/** Purges ended runs, and waits until their storage is free. */

import { ConflictError, NotFoundError } from '../errors.js';
import type { Space } from '../session/space.js';
import type { Wire } from '../transport/routes.js';
import { type Poll, pollWhile } from './long-poll.js';

type Purge = Wire<'PurgeView'>;

/** Purges all runs that ended at least this long ago, and returns the finished purge. */
export async function purgeEnded(space: Space, olderThanSeconds: number): Promise<Purge> {
  return wait(space, await space.call('POST /purges', { body: { olderThanSeconds } }));
}

/** Purges one ended run, unless it is already gone. Throws `ConflictError` if it is active or in use. */
export async function purgeRun(space: Space, scopeId: string): Promise<void> {
  let started: Purge;
  try {
    started = await space.call('POST /purges', { body: { scopeId } });
  } catch (error) {
    if (isMissingRun(error, scopeId)) return;
    throw error;
  }
  if ((await wait(space, started)).skipped > 0) {
    throw new ConflictError(
      `failed to purge run ${scopeId}: a client still holds a lease or a budget reservation in it; retry when the ` +
        'lease has expired, or the reservation has been settled or voided',
    );
  }
}

/** Returns whether the error says that this run does not exist. */
export function isMissingRun(error: unknown, scopeId: string): boolean {
  return error instanceof NotFoundError && error.details['scopeId'] === scopeId;
}

function wait(space: Space, { id: purgeId }: Purge): Promise<Purge> {
  const poll: Poll<Purge> = (waitMs, options) =>
    space.call('GET /purges/{purgeId}', { params: { purgeId }, query: { waitMs }, ...options });
  return pollWhile(space, poll, (purge) => purge.state !== 'DONE', {});
}
