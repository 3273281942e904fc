/** Finds the limits that the cluster stores under a meter's name, which the meter applies even if it omits them. */

import { now } from '../../core/runtime/clock.js';
import { timings } from '../../core/runtime/timings.js';
import type { Space } from '../../core/session/space.js';
import type { Wire } from '../../core/transport/routes.js';

export class StoredLimits {
  readonly readAt = now();

  constructor(readonly names: Wire<'LimitNames'>) {}
}

/**
 * Returns a recent list of the limits under a meter's name.
 *
 * Only meters that declare the same limits share a list, because one that was read for another meter may be older than
 * the limits which that meter has created.
 */
export async function readStored(
  space: Space,
  name: string,
  declared: readonly string[],
  signal: AbortSignal | undefined,
): Promise<StoredLimits> {
  const read = async (): Promise<StoredLimits> =>
    new StoredLimits(await space.call('GET /limits', { query: { name } }));
  const key = ['stored limits', name, declared];
  const stored = await space.cached(key, read, signal);
  if (now() - stored.readAt < timings.storedLimitsMs) return stored;
  space.connection.cache.discard((value) => value === stored);
  return space.cached(key, read, signal);
}

/** Makes the next calls read their lists again, because a limit may have been deleted. */
export function forgetStored(space: Space): void {
  space.connection.cache.discard((value) => value instanceof StoredLimits);
}
