/**
 * Tells running handlers that their job was cancelled, sooner than the next renewal would.
 *
 * One periodic read covers all running deliveries of a client in a space. If it fails, renewal still finds the loss.
 */

import { LeaseLostError } from '../../errors.js';
import { sleep } from '../../runtime/clock.js';
import { attach, detach } from '../../runtime/detached.js';
import { debug } from '../../runtime/log.js';
import { timings } from '../../runtime/timings.js';
import type { Connection } from '../../session/session.js';
import type { Space } from '../../session/space.js';
import type { LeasedMessage } from './deliveries.js';

const IDS_MAX = 1000; // the server's limit for one request

/** The running deliveries by space ID. A set is here for as long as its polling loop runs. */
const watched = new WeakMap<Connection, Map<string, Set<LeasedMessage>>>();

/** Watches a delivery for cancellation, until the returned function is called. */
export function watchCancellation(received: LeasedMessage): () => void {
  const running = runningIn(received.space).add(received);
  return () => void running.delete(received);
}

function runningIn(space: Space): Set<LeasedMessage> {
  const bySpace = watched.get(space.connection) ?? new Map<string, Set<LeasedMessage>>();
  const found = bySpace.get(space.id);
  if (found !== undefined) return found;
  const running = new Set<LeasedMessage>();
  watched.set(space.connection, bySpace.set(space.id, running));
  void detach(async () => {
    do {
      await sleep(timings.cancellationPollMs);
      await check(space, running).catch((error: unknown) => debug('failed to check for cancelled jobs: %s', error));
    } while (running.size > 0);
    bySpace.delete(space.id);
  });
  return running;
}

async function check(space: Space, running: Set<LeasedMessage>): Promise<void> {
  for (const each of running) if (each.lease.ended || each.lease.signal.aborted) running.delete(each);
  if ((await space.featureLevel()) < 3) return;
  const leases = new Map([...running].map(({ message, lease }) => [message.id, lease]));
  for (const ids = [...leases.keys()]; ids.length > 0;) {
    const { messages } = await space.call('POST /messages/cancellations', {
      body: { messageIds: ids.splice(0, IDS_MAX) },
      idempotencyKey: space.newKey(), // never acknowledged, because the cluster stores no response for a read
      busyUntil: 0,
    });
    for (const { messageId, message } of messages) {
      attach(() => leases.get(messageId)?.onLost(new LeaseLostError(message, { status: 409 })));
    }
  }
}
