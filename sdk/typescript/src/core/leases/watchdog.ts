/**
 * Sends a request from the renewal thread if the event loop of the user's code stays blocked.
 *
 * A long poll can be answered while the loop is blocked. Nothing would renew the lease in that unread response, so the
 * message would use an attempt without running. A watchdog withdraws the poll before that lease can expire.
 */

import { startTimer } from '../runtime/clock.js';
import { debug } from '../runtime/log.js';
import type { Operation } from '../transport/routes.js';
import type { Transport } from '../transport/transport.js';
import type { Heartbeat, SharedTrigger } from './shared-state.js';

export interface WatchdogTerms {
  /** The request, with its full path. */
  request: Operation;
  /** How long the event loop may be blocked before the request is sent. */
  afterMs: number;
}

/** Starts a watchdog, and returns a function that stops it. */
export function startWatchdog(
  { request, afterMs }: WatchdogTerms,
  trigger: SharedTrigger,
  heartbeat: Heartbeat,
  transport: Transport,
): () => void {
  let cancel = (): void => {};
  const check = (): void => {
    const leftMs = afterMs - heartbeat.blockedMs;
    if (leftMs > 0) cancel = startTimer(leftMs, check);
    else if (trigger.fire()) {
      transport.request(request).catch((error: unknown) => debug('failed to send %s: %s', request.path, error));
    }
  };
  check();
  return () => cancel();
}
