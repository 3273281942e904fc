// Names of what the API tells by its id: runs and queues. An id without a name is shown short.
import { all, at, find, get } from './api.js';

const runs = new Map(); // id → its scope, null when it was forgotten
const queues = new Map(); // id → name
const ASKED_AT_ONCE = 40;

export const knowRuns = (scopes) => scopes.forEach((scope) => scope && runs.set(scope.id, scope));
export const runOf = (id) => runs.get(id) ?? null;
export const shortId = (id) => (id.length > 14 ? `${id.slice(0, 4)}…${id.slice(-6)}` : id);
export const runName = (id) => runs.get(id)?.name ?? (id ? shortId(id) : '');
export const queueName = (id) => queues.get(id) ?? (id ? shortId(id) : '');

/** Ask for the names of runs that are not known yet, and of those above them. */
export async function learnRuns(ids) {
  for (let unknown = fresh(ids); unknown.length;) {
    const found = await Promise.all(
      unknown.slice(0, ASKED_AT_ONCE).map(async (id) => [id, await find(at`scopes/${id}`)]),
    );
    found.forEach(([id, scope]) => runs.set(id, scope));
    unknown = fresh(found.map(([, scope]) => scope?.parentId));
  }
}
const fresh = (ids) => [...new Set(ids)].filter((id) => id && !runs.has(id));

/** The active runs of the space, known by name from then on. */
export async function activeRuns() {
  const found = await all('scopes', 'scopes', { state: 'ACTIVE' }, 2000);
  knowRuns(found);
  return found;
}

export async function learnQueues() {
  const { mailboxes } = await get('mailboxes');
  mailboxes.forEach((mailbox) => queues.set(mailbox.id, mailbox.name));
  return mailboxes;
}

/** The runs above one, the root first. */
export function above(id) {
  const found = [];
  for (let scope = runs.get(id); scope?.parentId;) {
    scope = runs.get(scope.parentId);
    if (scope) found.unshift(scope);
  }
  return found;
}
