/** Remembers the background responses of this process, so that a later request can correct their charges. */

import { unescape } from 'node:querystring';
import { FORMATS } from './formats/index.js';
import type { Ticket } from './ticket.js';
import type { Api } from './usage.js';

export const PENDING_MAX = 10_000;

/** By the meter's label and the response's ID, oldest first. */
const pending = new Map<string, Ticket>();

/** Keeps the ticket of a background response until it is charged for good, or is the oldest of too many. */
export function remember(label: string, ticket: Ticket, responseId: string): void {
  const key = JSON.stringify([label, responseId]);
  ticket.expectCorrection(() => pending.delete(key));
  pending.set(key, ticket);
  if (pending.size <= PENDING_MAX) return;
  const [oldestKey, oldest] = pending.entries().next().value!;
  pending.delete(oldestKey);
  oldest.warnOnce(
    `over ${PENDING_MAX} background responses were not retrieved; the oldest stay charged their reservation`,
  );
}

/** Returns the call if a request gets or cancels a response that a meter of this name remembers. */
export function retrievalOf(label: string, method: string, url: string): { api: Api; ticket: Ticket } | undefined {
  if (pending.size === 0 || !['GET', 'POST'].includes(method)) return undefined;
  const path = url.replace(/[?#].*/s, '');
  for (const api of Object.keys(FORMATS) as Api[]) {
    const id = FORMATS[api].retrieval?.exec(path)?.[1];
    const ticket = id === undefined ? undefined : pending.get(JSON.stringify([label, unescape(id)]));
    if (ticket !== undefined) return { api, ticket };
  }
  return undefined;
}
