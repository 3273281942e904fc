/**
 * Warns of a call that may be charged twice: by an instrumented meter, and by the program through a budget's handle.
 *
 * SDK 0.4.0 did not meter some servers, so its programs charged those calls themselves. The SDK cannot know whether such a
 * charge means the same call.
 */

import type { Space } from '../../session/space.js';

/** By each budget that this process has charged for a further server. */
const servers = new Map<string, string>();

function keyOf({ connection, id }: Space, budget: string): string {
  return JSON.stringify([connection.config.transport.endpoints, id, budget]);
}

/** Call this when a meter reserves from a budget for a call to a further server. */
export function noteFurtherCharge(space: Space, budget: string, server: string): void {
  servers.set(keyOf(space, budget), server);
}

/** Call this when a handle charges a budget. */
export function warnIfMetered(space: Space, budget: string): void {
  const server = servers.get(keyOf(space, budget));
  if (server === undefined) return;
  space.session.warnOnce(
    `budget '${budget}' is charged through its handle, and instrument() also charges it for the model calls to ` +
      `${server}. If these are the same calls, they are charged twice, so remove your own charge. Otherwise pass that ` +
      "server's URL to instrument().",
  );
}
