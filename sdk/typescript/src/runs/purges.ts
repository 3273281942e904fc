/** Purges ended runs, and waits until their storage is free. */

import { isPlainObject } from '../core/runtime/json.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { type Poll, pollWhile } from '../core/waits/long-poll.js';
import { ConflictError, NotFoundError } from '../errors.js';

type Purge = Wire<'PurgeView'>;

export interface PurgeOptions {
  /**
   * Also removes the run's text from events, stored responses and the audit log. The call then waits for up to a minute
   * for workers to release their leases.
   */
  readonly erase?: boolean | undefined;
}

/** Purges all runs that ended at least this long ago, and returns the finished purge. */
export async function purgeEnded(space: Space, olderThanSeconds: number): Promise<Purge> {
  return wait(space, await space.call('POST /purges', { body: { olderThanSeconds } }));
}

/** Purges one ended run, unless it is already gone. Throws `ConflictError` if it is active or in use. */
export async function purgeRun(space: Space, scopeId: string, options: PurgeOptions): Promise<void> {
  const { erase } = options;
  // This is no error, because a program may pass `purge` as a callback, which then gets an unrelated argument.
  if (
    (options as unknown) === true ||
    (isPlainObject(options) && Object.keys(options).some((key) => key !== 'erase'))
  ) {
    space.session.warn(`purge: ignoring an unknown option. It erases run ${scopeId} only with { erase: true }.`);
  }
  let started: Purge;
  try {
    started = await space.call('POST /purges', { body: erase ? { scopeId, erase } : { scopeId } });
  } catch (error) {
    if (isMissingRun(error, scopeId) && !erase) return; // its events can no longer be found
    throw error;
  }
  const { skipped, hookQueue, failedUndoQueue } = await wait(space, started);
  if (failedUndoQueue !== undefined) {
    const cause = `a hook in queue '${failedUndoQueue}' has failed to undo one of its jobs`;
    if (!erase) {
      throw new ConflictError(
        `failed to purge run ${scopeId}: ${cause}. \`runstate failed\` lists the job of that hook. Retry it, or ` +
          'give it up with `runstate cancel`',
      );
    }
    space.session.warn(`erased run ${scopeId}, although ${cause}; do that hook's work by hand`);
  }
  if (hookQueue !== undefined) {
    throw new ConflictError(
      `failed to purge run ${scopeId}: a failure hook in queue '${hookQueue}' has yet to handle one of its jobs; ` +
        'retry when it has run. `runstate queues` shows whether it has a worker',
    );
  }
  if (skipped > 0) {
    throw new ConflictError(
      `failed to purge run ${scopeId}: a client still holds a lease or a budget reservation in it, or a job ` +
        'elsewhere waits for its results; retry when the lease has expired, the reservation has been settled or ' +
        'voided, or that job has ended',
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
