// How a queue's depth went while this page was open: the API keeps no rates over time, so it is what was seen.
import { now } from './clock.js';

const KEPT = 200;
const APART_MS = 5000;
const seen = new Map(); // id of a queue → [time, ready], oldest first

export function note(queues) {
  for (const { mailboxId, ready } of queues) {
    const points = seen.get(mailboxId) ?? seen.set(mailboxId, []).get(mailboxId);
    if (!points.length || now() - points.at(-1)[0] >= APART_MS) points.push([now(), ready]);
    if (points.length > KEPT) points.splice(1, 1);
  }
}
export const trendOf = (id) => seen.get(id) ?? [];
