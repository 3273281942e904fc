// Display names of tasks, and caches of runs, queues and budgets by ID. An ID without a known name is abbreviated.
import { at, find, get } from './api.js';

const runs = new Map(); // id → run, or null if it was purged
const queues = new Map(); // id → name
const budgets = new Map(); // id → budget
const BATCH_SIZE = 40;
const RUNS_CACHED = 20000;
const ACTIVE_READ = 500; // active runs that are read from each end of the list

export function cacheRuns(scopes) {
  for (const scope of scopes) {
    const parent = runs.get(scope.parentId);
    if (runs.size >= RUNS_CACHED) runs.delete(runs.keys().next().value);
    // The oldest entry is evicted, so a parent with new children moves to the end.
    if (parent && runs.delete(parent.id)) runs.set(parent.id, parent);
    runs.set(scope.id, scope);
  }
}
/** Cache the runs that these events create, which saves a request for each. They lack their state and tags. */
export const cacheCreated = (events) =>
  cacheRuns(events.filter(({ type, scopeId }) => type === 'scope.created' && !runs.has(scopeId))
    .map(({ scopeId, payload }) => ({ ...payload, id: scopeId })));
export const runOf = (id) => runs.get(id) ?? null;
export const shortId = (id) => (id.length > 14 ? `${id.slice(0, 4)}…${id.slice(-6)}` : id);
/** A run's name and key, as far as it has them. */
export const nameAndKey = (run) => [run?.name, run?.key].filter(Boolean).join(' ');
export const runName = (id) => nameAndKey(runs.get(id)) || (runs.get(id)?.group ? 'group' : shortId(id ?? ''));
/** A key of a resource. That of a budget per run is a run's ID, and is shown as that run if it is cached. */
export const keyName = (key) => nameAndKey(runs.get(key)) || key;
export const queueName = (id) => queues.get(id) ?? (id ? shortId(id) : '');
export const budgetOf = (id) => budgets.get(id) ?? null;

const HASHED = /(:[0-9a-f]{8})[0-9a-f]{24}$/; // the end of a key that an SDK computed from arguments
const SCHEDULED = /^schedule:[0-9a-f]{24}:/; // the start of a key that a schedule computed
// A label that the server made from the input, as far as its text shows: JSON other than a string, or shortened.
const PREVIEW = /^(\{ ?["}].*|\[.*\]|-?\d[\d.]*|true|false)$|…\[[0-9a-f]{6}\]…/;

/** Drop the braces and quotes of an object's preview. It cannot be parsed, because it may be shortened. */
const withoutJson = (label) =>
  /^\{ ?"/.test(label)
    ? label.replace(/^\{ ?|"? ?\}$|"(?= ?\})/g, '').replace(/"?, ?(?="\w+":)/g, ', ').replace(/"(\w+)": ?"?/g, '$1: ')
    : label;

/** The name of a task or other work, from any response or event that describes it. That is its label, unless the label
 *  only previews the input and the key is readable. A hash is abbreviated. */
export function taskName(work) {
  const key = work.taskKey ?? work.workKey ?? work.key ?? work.name;
  const byKey = key && !HASHED.test(key) && !SCHEDULED.test(key) && PREVIEW.test(work.label ?? '');
  return ((byKey ? key : work.label && withoutJson(work.label)) ?? key ?? work.id ?? '').replace(HASHED, '$1…');
}
/** The name of a run or, for one without a name or key such as a task group's, of its nearest ancestor with one. */
export const nearestRunName = (id) => [...ancestors(id), runs.get(id)].map(nameAndKey).findLast(Boolean) ?? shortId(id);

/** Fetch the runs that are not cached yet, and their ancestors. */
export async function loadRuns(ids) {
  for (let unknown = uncached(ids); unknown.length;) {
    const found = await Promise.all(
      unknown.slice(0, BATCH_SIZE).map(async (id) => [id, await find(at`scopes/${id}`)]),
    );
    found.forEach(([id, scope]) => runs.set(id, scope));
    unknown = uncached([...unknown, ...found.map(([, scope]) => scope?.parentId)]);
  }
}
const uncached = (ids) => [...new Set(ids)].filter((id) => id && !runs.has(id));

/** Fetch the active top-level runs, newest first. The API cannot select them, so they are taken from the oldest and the
 *  newest active runs. `partial` is set if there are others between those. */
export async function activeRoots() {
  const read = (order) => get('scopes', { state: 'ACTIVE', order, limit: ACTIVE_READ });
  const oldest = await read(null);
  const newest = oldest.nextCursor ? (await read('newest')).scopes : [];
  const found = new Map([...newest, ...oldest.scopes.toReversed()].map((run) => [run.id, run]));
  cacheRuns(found.values());
  return { roots: [...found.values()].filter((run) => !run.parentId), partial: found.size === 2 * ACTIVE_READ };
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

/** The word for a kind of resource in the API. */
export const kindName = (kind) => (kind === 'task' ? 'job' : kind);
