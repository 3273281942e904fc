// Run page: status, failed jobs, run tree, timeline, and tabs for waiters, tasks, workers, synchronization
// and spending.
import { at, find, get } from '../lib/api.js';
import { ago, left, ms, span } from '../lib/clock.js';
import { joinNames, num, pluralize } from '../lib/format.js';
import { h } from '../lib/html.js';
import { ancestors, cacheRuns, loadRuns, runName, taskName } from '../lib/names.js';
import { scan } from '../lib/scan.js';
import { alertTitle, fetchAlerts } from '../components/common/alerts.js';
import { loadRunKeys, runKeys } from '../components/limits/budget_keys.js';
import { failedJobs, loadFailures } from '../components/jobs/failed_jobs.js';
import { loadQuestions, openQuestions } from '../components/jobs/questions.js';
import { loadWaiting, waitingJobs } from '../components/jobs/waiting_jobs.js';
import { batchProgress, loadBatch } from '../components/runs/batch.js';
import { describeHold } from '../components/runs/lease_history.js';
import { tree, treeOf } from '../components/runs/run_tree.js';
import { loadSpending, runSpending, runTotals } from '../components/limits/spending.js';
import { syncPoints } from '../components/runs/sync_points.js';
import { loadTasks, taskList } from '../components/jobs/task_list.js';
import { loadTimeline, timeline } from '../components/runs/timeline.js';
import { waiterRow, waitersOf } from '../components/runs/waiters.js';
import {
  banner, button, crumbs, emptyState, head, id, link, mut, section, state, table, tagLinks, to,
} from '../components/common/widgets.js';
import { isLate } from './overview.js';

let opened = {}; // {runId, tab}: the tab shown if the URL names none. It is chosen once, so that it does not jump.

/** The first tab that has something to show. */
function defaultTab(view, spending) {
  if (waitersOf(view).length) return 'waits';
  return taskCount(view) ? 'tasks' : view.onceKeys ? 'meeting' : spending?.models.size ? 'spending' : 'waits';
}
const taskCount = (view) => Object.values(view.tasks).reduce((a, b) => a + b, 0);

/** The run for which a lineage's charges count: the last with a name, key or tag of its own, or the root. */
function countedIn(lineage) {
  const tags = (run) => Object.keys(run.tags ?? {}).length;
  return lineage.findLast((run, i) => !i || run.name != null || run.key != null || tags(run) > tags(lineage[i - 1]));
}

/** Fetch a run and its ancestors, root first. */
async function lineageOf(runId) {
  const lineage = [await get(at`scopes/${runId}`)];
  while (lineage[0].parentId) lineage.unshift(await get(at`scopes/${lineage[0].parentId}`));
  cacheRuns(lineage);
  return lineage;
}

/** Those of the alerts or barriers that belong to the run or a descendant. */
async function within(runId, things) {
  const candidates = things.filter(({ scopeId }) => scopeId >= runId); // a descendant has a later ID
  await loadRuns(candidates.map(({ scopeId }) => scopeId));
  return candidates.filter(({ scopeId }) => scopeId === runId || ancestors(scopeId).some(({ id }) => id === runId));
}

async function load([runId], query) {
  const lineage = await lineageOf(runId);
  const [scope, owner] = [lineage.at(-1), countedIn(lineage)];
  const [view, barriers, alerts, activity, family, failures, waiting, questions, spending] = await Promise.all([
    get(at`ops/runs/${runId}`),
    get('ops/waits', { limit: 1000 }).then((waits) => within(runId, waits.waitingBarriers)),
    fetchAlerts().then((report) => within(runId, report.attention)),
    loadTimeline(scope),
    treeOf(lineage),
    loadFailures({ scopeId: runId }, query),
    loadWaiting({ scopeId: runId }, query),
    loadQuestions({ scopeId: runId }, query),
    owner === scope ? loadSpending({ scopeId: runId, period: 'all' }) : null,
  ]);
  view.waitingBarriers = barriers;
  if (opened.runId !== runId) opened = { runId, tab: defaultTab(view, spending) };
  const tab = Object.hasOwn(TABS, query.tab) ? query.tab : query.state || query.cursor ? 'tasks' : opened.tab;
  // Fetch a tab's data only while that tab is open.
  const [tasks, meeting, first, keys, batch] = await Promise.all([
    tab === 'tasks' && loadTasks({ scopeId: runId }, query),
    tab === 'meeting' && syncPoints(runId),
    view.tasks.PENDING && firstPending(runId),
    loadRunKeys(scope, [...(spending?.models.keys() ?? [])]),
    loadBatch(scope),
  ]);
  return {
    scope, owner, view, alerts, activity, family, failures, waiting, questions, spending, tab, tasks, meeting, first,
    keys, batch,
  };
}

/** The oldest pending task and what blocks it. This usually explains why a run has not finished. */
async function firstPending(scopeId) {
  const query = { scopeId, includeDescendants: true, state: 'PENDING' };
  const [task] = (await scan('tasks', 'tasks', query, 1, { requests: 3 })).rows;
  return task && { task, why: await find(at`ops/explain/${task.id}`) };
}

function statusBanner({ view, alerts, first }) {
  const n = (name) => view.tasks[name] ?? 0;
  const open = n('RUNNING') + n('PENDING');
  const waits = waitersOf(view);
  const parts = [];
  if (open) parts.push(`${pluralize(open, 'job')} remaining: ${n('RUNNING')} running, ${n('PENDING')} pending.`);
  else if (taskCount(view)) parts.push('All jobs have ended, but no client has completed the run.');
  if (n('FAILED')) parts.push(h` <b>${pluralize(n('FAILED'), 'job')} failed.</b>`);
  if (view.onceKeys && !taskCount(view))
    parts.push(`${pluralize(view.onceKeys, 'once key')}, listed under Synchronization.`);
  if (first?.why?.reasons.length) {
    const [reason] = first.why.reasons;
    parts.push(
      h` The oldest pending job is ${link(to('tasks', first.task.id), taskName(first.task))}: ${reason.message}.`,
    );
  }
  if (waits.length) parts.push(` ${pluralize(waits.length, 'waiter')} on pools, quotas, budgets, claims or barriers.`);
  if (alerts.length) parts.push(h` <b>${joinNames(alerts.map(alertTitle))}.</b>`);
  if (view.nextCursor) parts.push(' This run is too large to list all of its workers and waiters.');
  if (!parts.length)
    parts.push(
      view.workers.length ? `${pluralize(view.workers.length, 'active worker')}.` : 'No active workers or waiters.',
    );
  return banner(h`<b>Status:</b> ${parts}`, alerts.length || waits.length || n('FAILED') ? 'warn' : 'wait');
}

const workerRow = ({ holder, keys, earliestLeaseExpiry, holds }) => {
  const late = holds?.some(isLate);
  const things = holds?.map(describeHold) ?? keys;
  return [
    holder,
    [
      h`<b class="id">${holder}</b>`,
      late ? state('LATE', 'lease expiring') : state('RUNNING', 'active'),
      joinNames(things, 6),
      h`in ${left(earliestLeaseExpiry)}`,
    ],
  ];
};

const WORKER_COLUMNS = ['Worker', 'State', '~Leases', '#Next expiry'];

const NO_WAITERS =
  'No clients are waiting on a pool, quota, budget, claim or barrier. Pending jobs are listed under Jobs.';

const TABS = {
  waits: ['Waiters', ({ view }) => waitersOf(view).length, ({ view }) => {
    const waits = waitersOf(view);
    return waits.length ? h`<ul class="rows">${waits.map((wait) => waiterRow(wait,
      view.run.id))}</ul>` : emptyState(NO_WAITERS);
  }],
  tasks: ['Jobs', ({ view }) => num(taskCount(view)), ({ view, tasks }, query) => taskList(tasks, query, view.tasks)],
  workers: ['Workers', ({ view }) => view.workers.length, ({ view }) =>
    view.workers.length ? table(WORKER_COLUMNS, view.workers.map(workerRow)) : emptyState('No active workers.')],
  meeting: ['Synchronization', () => '', ({ meeting }) => meeting],
  spending: ['Spending', () => '', ({ scope, owner, spending }) => {
    if (spending) return runSpending(spending, scope.id);
    return emptyState(h`This run has no name, so its charges count for ${
      link(to('runs', owner.id, { tab: 'spending' }), runName(owner.id))}.`);
  }],
};

function show(data, _, query) {
  const { scope, view, activity, family, alerts, failures, tab } = data;
  const over = scope.effective !== 'ACTIVE';
  const stuck = new Set(alerts.filter((alert) => alert.kind === 'STUCK').map((alert) => alert.id));
  const spent = joinNames(runTotals(data.spending));
  const ended = scope.endedAt && `, ended after ${span(ms(scope.endedAt) - ms(scope.createdAt))}`;
  const sub = h`Started ${ago(scope.createdAt)} ago${ended}${scope.deadline && !over && h`, deadline in ${
    left(scope.deadline)}`}. ${pluralize(view.workers.length, 'worker')}. ${
    spent && `Spent ${data.spending.partial ? 'at least ' : ''}${spent}. `}${id(scope.id)}`;
  const acts = h`<div class="acts">${link(`${to('events')}?run=${scope.id}`, 'Events', 'btn')}${
    family.children.get(scope.id).length > 0 && link(to('runs', { parent: scope.id }), 'Child runs', 'btn')}${
    !over && button('cancelRun', 'Cancel run…', 'danger', [scope.id], 'work')}</div>`;
  return h`${crumbs(link(to('runs'), 'Runs'), ...ancestors(scope.id).map((run) => link(to('runs', run.id),
    runName(run.id))))}
${head(h`${runName(scope.id)} ${state(scope.effective)}`, sub, acts)}
${(scope.key || scope.tags) && h`<p class="labels">${scope.key && h`${mut('Key')} ${id(scope.key)} `}${
    scope.tags && h`${mut('Tags')} ${tagLinks(scope.tags)}`}</p>`}
${batchProgress(data.batch)}
${runKeys(data.keys)}
${!over && statusBanner(data)}
${openQuestions(data.questions, query)}
${failedJobs(failures)}
${waitingJobs(data.waiting)}
<div class="split tree"><section class="side"><h2>Run tree</h2>${tree(family, scope.id)}</section>
<div>${section('Timeline', timeline(activity, scope, view.workers, stuck), mut('by worker'))}
<div class="tabs" role="tablist" aria-label="Run details">${Object.keys(TABS).map((key) => [key, ...TABS[key]]).map(
    ([key, title, count]) =>
      h`<a role="tab" id="tab-${key}" aria-controls="panel" aria-selected="${String(key === tab)}"
        tabindex="${key === tab ? 0 : -1}" href="${to('runs', scope.id)}?tab=${key}">${title} ${mut(count(data))}</a>`,
  )}</div>
<div role="tabpanel" id="panel" tabindex="0" aria-labelledby="tab-${tab}">${
  TABS[tab][2](data, query)}</div></div></div>`;
}

export const run = { title: ([runId]) => runName(runId), load, show };
