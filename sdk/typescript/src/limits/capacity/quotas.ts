/**
 * Takes units from a quota through its FIFO wait queue. Granted units are spent, even if the caller has aborted.
 *
 * The client cancels a waiter when its caller stops waiting, even if the response that created it was lost.
 */

import { withKey } from '../../core/resources/limit-keys.js';
import { clamp, now } from '../../core/runtime/clock.js';
import { createOrUndo, sendWithRetries } from '../../core/session/background-retry.js';
import type { Space } from '../../core/session/space.js';
import type { Wire } from '../../core/transport/routes.js';
import { type Poll, pollWhile } from '../../core/waits/long-poll.js';
import { currentJob, waiterFields } from '../../core/work/job-context.js';
import { TimeoutError } from '../../errors.js';

const TTL_SECONDS = { min: 5, max: 3600 };
const TTL_MARGIN_SECONDS = 2; // the waiter outlives the caller's timeout, so that the client cancels it first

type Waiter = Wire<'AllowanceWaiterView'>;

export interface Take {
  /** Names the quota in messages. */
  label: string;
  allowanceId: string;
  scopeId: string;
  units: number;
  key: string | undefined;
  timeoutMs: number;
  signal: AbortSignal | undefined;
}

/** Waits until the units are granted, and returns the ID of the consumption. Throws `TimeoutError`. */
export async function waitAndTake(space: Space, take: Take): Promise<string | undefined> {
  currentJob()?.throwIfEnded();
  const until = now() + take.timeoutMs;
  // After a waiter ends without a grant, joining again shows whether the run has ended or the request is too large.
  do {
    const waiter = await waitOnce(space, take, until);
    if (waiter.state === 'GRANTED') return waiter.consumptionId;
  } while (now() < until);
  const units = `${take.units} ${take.units === 1 ? 'unit' : 'units'}`;
  throw new TimeoutError(
    `${withKey(take.label, take.key)}: failed to take ${units} within ${take.timeoutMs} ms; retry, or allow a longer timeout`,
    { code: 'WAIT_TIMEOUT' },
  );
}

async function waitOnce(
  space: Space,
  { label, allowanceId, scopeId, units, key, signal }: Take,
  until: number,
): Promise<Waiter> {
  const isWaiting = (waiter: Waiter): boolean => waiter.state === 'WAITING';
  // The response shows whether the waiter was granted first.
  const leave = ({ waiterId }: Waiter): Promise<Waiter> =>
    space.call('POST /allowance-waiters/{waiterId}/cancel', { params: { waiterId } });
  const abandon = (waiter: Waiter): Promise<void> =>
    sendWithRetries(space, `${label}: failed to cancel a waiter, so it stays queued until it expires`, () =>
      leave(waiter),
    );

  const ttlSeconds = Math.ceil(clamp((until - now()) / 1000 + TTL_MARGIN_SECONDS, TTL_SECONDS.min, TTL_SECONDS.max));
  const body = { scopeId, holder: space.identity.holder, units, key, ttlSeconds, ...waiterFields(space) };
  const request = { params: { allowanceId }, body, busyUntil: until };
  const { body: joined } = await createOrUndo(space, 'POST /allowances/{allowanceId}/wait', request, abandon, signal);
  if (!isWaiting(joined)) return joined;
  const params = { waiterId: joined.waiterId };
  const poll: Poll<Waiter> = (waitMs, options) =>
    space.call('GET /allowance-waiters/{waiterId}', { params, query: { waitMs }, ...options });
  try {
    const waiter = await pollWhile(space, poll, isWaiting, { until, signal });
    return isWaiting(waiter) ? await leave(waiter) : waiter;
  } catch (error) {
    space.session.background.spawn(() => abandon(joined));
    throw error;
  }
}
