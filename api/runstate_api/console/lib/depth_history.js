// Queue depths sampled while the console is open. The API keeps no time series.
import { now } from './clock.js';

const KEPT = 200;
const SAMPLE_MS = 5000;
const samples = new Map(); // queue id → [time, ready], oldest first

export function recordDepths(queues) {
  for (const { mailboxId, ready } of queues) {
    const points = samples.get(mailboxId) ?? samples.set(mailboxId, []).get(mailboxId);
    if (!points.length || now() - points.at(-1)[0] >= SAMPLE_MS) points.push([now(), ready]);
    if (points.length > KEPT) points.splice(1, 1);
  }
}
export const depthHistory = (id) => samples.get(id) ?? [];
