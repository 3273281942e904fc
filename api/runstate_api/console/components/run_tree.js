// The tree that a run belongs to, with the state and task progress of each run.
import { all, at, find } from '../lib/api.js';
import { pluralize } from '../lib/format.js';
import { h } from '../lib/html.js';
import { cacheRuns, shortId } from '../lib/names.js';
import { emptyState, icon, mut, state } from './widgets.js';

const RUNS_MAX = 60;

/** Load a root's descendants breadth-first, up to RUNS_MAX. `below(id)` lists a run's ID and its descendants' IDs. */
export async function treeOf(root) {
  const children = new Map();
  const found = [root];
  for (const scope of found) {
    if (found.length >= RUNS_MAX) break;
    const some = await all('scopes', 'scopes', { parentId: scope.id }, RUNS_MAX);
    children.set(scope.id, some);
    found.push(...some);
  }
  cacheRuns(found);
  const views = await Promise.all(
    found.slice(0, RUNS_MAX).map((scope) => find(at`ops/runs/${scope.id}`, { limit: 1 })),
  );
  const tasks = new Map(views.filter(Boolean).map((view) => [view.run.id, view.tasks]));
  const below = (id) => [id, ...(children.get(id) ?? []).flatMap((child) => below(child.id))];
  return { root, children, tasks, below, more: found.length >= RUNS_MAX };
}

export const tree = (family, selected) =>
  h`<ul role="tree" aria-label="Runs">${item(family, family.root, selected, 0)}</ul>${
    family.more && emptyState(`Showing the first ${pluralize(RUNS_MAX, 'run')}.`)}`;

function item(family, scope, selected, depth) {
  const children = family.children.get(scope.id) ?? [];
  const tasks = family.tasks.get(scope.id) ?? {};
  const total = Object.values(tasks).reduce((a, b) => a + b, 0);
  const progress = total > 0 && h`<span class="vh">tasks succeeded </span>${tasks.SUCCEEDED ?? 0}${mut(`/${total}`)}`;
  return h`<li role="treeitem" aria-level="${depth + 1}" ${children.length > 0 && h`aria-expanded="true"`}
    aria-selected="${String(scope.id === selected)}" tabindex="${
    scope.id === selected ? 0 : -1
  }" data-key="${scope.id}" data-run="${scope.id}"><div class="tw" data-d="${depth}"><span
    class="tog">${children.length > 0 && icon('go')}</span>${state(
    scope.effective,
    scope.name ?? shortId(scope.id),
  )}<span><span class="vh">${scope.effective.toLowerCase()}</span>${progress}</span></div>${
    children.length > 0 && h`<ul role="group">${children.map((child) => item(family, child, selected, depth + 1))}</ul>`
  }</li>`;
}
