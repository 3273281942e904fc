// Display names of tasks, and caches of runs, queues and budgets by ID. An ID without a known name is abbreviated.
import { all, at, find, get } from './api.js';

const runs = new Map(); // id → run, or null if it was purged
const queues = new Map(); // id → name
const budgets = new Map(); // id → budget
const BATCH_SIZE = 40;

export const cacheRuns = (scopes) => scopes.forEach((scope) => scope && runs.set(scope.id, scope));
export const runOf = (id) => runs.get(id) ?? null;
export const shortId = (id) => (id.length > 14 ? `${id.slice(0, 4)}…${id.slice(-6)}` : id);
export const runName = (id) => runs.get(id)?.name ?? (id ? shortId(id) : '');
export const queueName = (id) => queues.get(id) ?? (id ? shortId(id) : '');
export const budgetOf = (id) => budgets.get(id) ?? null;

/** Abbreviate the hash in a key that an SDK computed from arguments. */
export const shortKey = (key) => key.replace(/(:[0-9a-f]{8})[0-9a-f]{24}$/, '$1…');
/** The name of a task or other work, from any response or event that describes it: its label, or else its key. */
export const taskName = (work) =>
  shortKey(work.label ?? work.taskKey ?? work.workKey ?? work.key ?? work.name ?? work.id ?? '');
/** The name of a run or, for one without a name such as a task group's, of its nearest named ancestor. */
export const nearestRunName = (id) =>
  runs.get(id)?.name ?? ancestors(id).findLast((run) => run.name)?.name ?? shortId(id);

/** Fetch the runs that are not cached yet, and their ancestors. */
export async function loadRuns(ids) {
  for (let unknown = uncached(ids); unknown.length;) {
    const found = await Promise.all(
      unknown.slice(0, BATCH_SIZE).map(async (id) => [id, await find(at`scopes/${id}`)]),
    );
    found.forEach(([id, scope]) => runs.set(id, scope));
    unknown = uncached(found.map(([, scope]) => scope?.parentId));
  }
}
const uncached = (ids) => [...new Set(ids)].filter((id) => id && !runs.has(id));

/** Fetch and cache the active runs of the space. */
export async function activeRuns() {
  const found = await all('scopes', 'scopes', { state: 'ACTIVE' }, 2000);
  cacheRuns(found);
  return found;
}

export async function loadQueues() {
  const { mailboxes } = await get('mailboxes');
  mailboxes.forEach((mailbox) => queues.set(mailbox.id, mailbox.name));
  return mailboxes;
}

export async function loadBudgets() {
  const found = (await get('budgets')).budgets;
  found.forEach((budget) => budgets.set(budget.id, budget));
  return found;
}

/** The cached ancestors of a run, root first. */
export function ancestors(id) {
  const found = [];
  for (let scope = runs.get(id); scope?.parentId;) {
    scope = runs.get(scope.parentId);
    if (scope) found.unshift(scope);
  }
  return found;
}
