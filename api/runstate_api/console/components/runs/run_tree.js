// The tree around a run: its ancestors and the newest children at each level, with their state and task progress.
import { at, find } from '../../lib/api.js';
import { h } from '../../lib/html.js';
import { cacheRuns, runName } from '../../lib/names.js';
import { scan } from '../../lib/scan.js';
import { icon, link, mut, state, to } from '../common/widgets.js';

const CHILDREN_SHOWN = 10; // per run
const EXPANDED_MAX = 12; // runs outside the lineage whose children and progress are loaded

/** lineage: the selected run and its ancestors, root first. Other runs are expanded breadth-first, unless their parent
 *  has more children than are shown. The runs of task groups are omitted, unless they are in the lineage. */
export async function treeOf(lineage) {
  const [children, tasks, cut] = [new Map(), new Map(), new Set()];
  async function expand(run) {
    const query = { parentId: run.id, order: 'newest', excludeGroups: true };
    const [{ rows, cursor }, view] = await Promise.all([
      scan('scopes', 'scopes', query, CHILDREN_SHOWN, { requests: 2 }),
      find(at`ops/runs/${run.id}`, { limit: 1 }),
    ]);
    const others = rows.filter((row) => !lineage.some(({ id }) => id === row.id));
    const all = [...others, ...lineage.filter(({ parentId }) => parentId === run.id)];
    cacheRuns(others);
    children.set(run.id, all.sort((a, b) => (a.id < b.id ? 1 : -1)));
    tasks.set(run.id, view?.tasks);
    if (cursor) cut.add(run.id);
    return cursor ? [] : others;
  }
  for (let [level, left] = [lineage, EXPANDED_MAX]; level.length; left -= level.length) {
    level = (await Promise.all(level.map(expand))).toReversed().flat().slice(0, left);
  }
  return { root: lineage[0], children, tasks, cut };
}

export const tree = (family, selected) =>
  h`<ul role="tree" aria-label="Runs">${item(family, family.root, selected, 0)}</ul>${[...family.cut].sort().map(
    (id) => h`<p class="note">${link(to('runs', { parent: id }), `All child runs of ${runName(id)}`)}</p>`)}`;

function item(family, scope, selected, depth) {
  const children = family.children.get(scope.id) ?? [];
  const tasks = family.tasks.get(scope.id) ?? {};
  const total = Object.values(tasks).reduce((a, b) => a + b, 0);
  const progress = total > 0 && h`<span class="vh">jobs succeeded </span>${tasks.SUCCEEDED ?? 0}${mut(`/${total}`)}`;
  return h`<li role="treeitem" aria-level="${depth + 1}" ${children.length > 0 && h`aria-expanded="true"`}
    aria-selected="${String(scope.id === selected)}" tabindex="${
    scope.id === selected ? 0 : -1
  }" data-key="${scope.id}" data-run="${scope.id}"><div class="tw" data-d="${depth}"><span
    class="tog">${children.length > 0 && icon('go')}</span>${state(
    scope.effective,
    runName(scope.id),
  )}<span><span class="vh">${scope.effective.toLowerCase()}</span>${progress}</span></div>${
    children.length > 0 && h`<ul role="group">${children.map((child) => item(family, child, selected, depth + 1))}</ul>`
  }</li>`;
}
