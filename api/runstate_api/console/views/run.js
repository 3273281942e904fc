// A run: why is it not done, and who held what in it?
import { at, find, get, may } from '../lib/api.js';
import { ago, left, ms } from '../lib/clock.js';
import { listed, many } from '../lib/format.js';
import { h } from '../lib/html.js';
import { above, knowRuns, learnQueues, learnRuns, queueName, runName } from '../lib/names.js';
import { attention, needTitle } from '../components/alerts.js';
import { HOLDING_TYPES, holdings } from '../components/lease_history.js';
import { tree, treeOf } from '../components/run_tree.js';
import { meetingPoints } from '../components/sync_points.js';
import { timeline } from '../components/timeline.js';
import { waitRow, waitsOf } from '../components/waiters.js';
import { button, crumbs, head, id, link, mut, nothing, say, section, state, table, to } from '../components/widgets.js';
import { isLate } from './overview.js';

const EVENTS_MAX = 1000;
const TASKS_A_STATE = 25;
const STATES = ['FAILED', 'RUNNING', 'PENDING', 'EXPIRED', 'CANCELLED', 'SUCCEEDED'];

async function load([runId], { tab }) {
  const scope = await get(at`scopes/${runId}`);
  knowRuns([scope]);
  await learnRuns([scope.parentId]);
  const [view, waits, needed, held, decisions, family] = await Promise.all([
    get(at`ops/runs/${runId}`),
    find('ops/waits', { limit: 1000 }),
    attention(),
    find('events', { scopeId: runId, types: HOLDING_TYPES, order: 'newest', limit: EVENTS_MAX }),
    find('ops/history', { scopeId: runId, kind: 'DECISION', limit: 50 }),
    treeOf(above(runId)[0] ?? scope),
  ]);
  const inside = new Set(family.below(runId));
  const needs = (needed?.attention ?? []).filter((need) => inside.has(need.scopeId));
  view.waitingBarriers = (waits?.waitingBarriers ?? []).filter((barrier) => inside.has(barrier.scopeId));
  // What only one tab shows is asked for when it is open.
  const details = {
    tasks: tab === 'tasks' && (await tasks([...inside])),
    meeting: tab === 'meeting' && (await meetingPoints(runId)),
  };
  return { scope, view, needs, held, decisions, family, details, first: await firstPending(view, [...inside]) };
}

/** The worst first, of the run and of those below it. */
async function tasks(ids) {
  const asked = ids.slice(0, 8).flatMap((scopeId) => STATES.map((state) => ({ scopeId, state, limit: TASKS_A_STATE })));
  const [pages] = await Promise.all([Promise.all(asked.map((query) => find('tasks', query))), learnQueues()]);
  const rank = (task) => STATES.indexOf(task.state);
  return pages.flatMap((page) => page?.tasks ?? []).sort((a, b) => rank(a) - rank(b));
}

/** What keeps the task that has waited longest: the answer to most questions why a run is not done. */
async function firstPending({ tasks: counts }, ids) {
  if (!counts.PENDING) return null;
  const pages = await Promise.all(
    ids.slice(0, 8).map((scopeId) => find('tasks', { scopeId, state: 'PENDING', limit: 1 })),
  );
  const oldest = pages.flatMap((page) => page?.tasks ?? []).sort((a, b) => (a.createdAt < b.createdAt ? -1 : 1))[0];
  return oldest ? { task: oldest, why: await find(at`ops/explain/${oldest.id}`) } : null;
}

function whyNot({ view, needs, first }) {
  const n = (name) => view.tasks[name] ?? 0;
  const open = n('RUNNING') + n('PENDING');
  const waits = waitsOf(view);
  const parts = [];
  if (open) parts.push(`${many(open, 'task is', 'tasks are')} left: ${n('RUNNING')} run, ${n('PENDING')} wait.`);
  else if (Object.keys(view.tasks).length) parts.push('All its tasks have ended; nobody has completed the run.');
  if (first?.why?.reasons.length) {
    const [reason] = first.why.reasons;
    parts.push(
      h` The one that waits longest, ${link(to('tasks', first.task.id), first.task.taskKey)}: ${reason.message}.`,
    );
  }
  if (waits.length) parts.push(` ${many(waits.length, 'place is', 'places are')} taken in lines and at barriers.`);
  if (needs.length) parts.push(h` <b>${listed(needs.map(needTitle))}.</b>`);
  if (!parts.length)
    parts.push(
      view.workers.length
        ? `${many(view.workers.length, 'worker holds', 'workers hold')} something in it.`
        : 'Nobody holds anything in it, and nobody waits.',
    );
  return say(h`<b>Why is it not done?</b> ${parts}`, needs.length || waits.length ? 'warn' : 'wait');
}

const workerRow = ({ holder, keys, earliestLeaseExpiry, holds }) => {
  const late = holds?.some(isLate);
  const things =
    holds?.map((hold) =>
      hold.kind === 'permit' ? `${hold.units} of pool ${hold.name}` : `${hold.kind} ${hold.name}`,
    ) ?? keys;
  return [
    holder,
    [
      h`<b class="id">${holder}</b>`,
      late ? state('LATE', 'late to renew') : state('RUNNING', 'renews'),
      listed(things, 6),
      h`in ${left(earliestLeaseExpiry)}`,
    ],
  ];
};
const taskRow = (task) => [
  task.id,
  [
    link(to('tasks', task.id), task.taskKey, 'key id'), state(task.state), task.attempt || '–',
    task.holder ? id(task.holder) : '–',
    link(to('queues', task.mailboxId), queueName(task.mailboxId)), h`${ago(task.createdAt)} ago`,
  ],
];

const TASK_COLUMNS = ['Task', 'State', '#Attempt', 'Worker', 'Queue', '#Submitted'];
const WORKER_COLUMNS = ['Worker', 'State', '~Holds', '#First lease ends'];

const TABS = {
  waits: ['Waits', ({ view }) => waitsOf(view).length, ({ view }) => {
    const waits = waitsOf(view);
    return waits.length ? h`<ul class="rows">${waits.map((wait) => waitRow(wait,
      view.run.id))}</ul>` : nothing('Nobody stands in a line here.');
  }],
  tasks: ['Tasks', ({ view }) => Object.values(view.tasks).reduce((a, b) => a + b, 0), ({ details }) =>
    details.tasks?.length ? table(TASK_COLUMNS, details.tasks.map(taskRow)) : nothing('No tasks.')],
  workers: ['Workers', ({ view }) => view.workers.length, ({ view }) =>
    view.workers.length ? table(WORKER_COLUMNS, view.workers.map(workerRow)) : nothing('Nobody holds anything here.')],
  meeting: ['Meeting points', () => '', ({ details }) => details.meeting],
};

function show(data, _, query) {
  const { scope, view, held, decisions, family, needs } = data;
  const tab = TABS[query.tab] ? query.tab : 'waits';
  const over = scope.effective !== 'ACTIVE';
  const stuck = new Set(needs.filter((need) => need.kind === 'STUCK').map((need) => need.id));
  const events = (held?.events ?? []).toReversed();
  const from = held?.more && events.length ? ms(events[0].createdAt) : ms(scope.createdAt);
  const sub = h`Started ${ago(scope.createdAt)} ago${scope.deadline && !over && h`, deadline in ${
    left(scope.deadline)}`}. ${many(view.workers.length, 'worker')}. ${id(scope.id)}`;
  const acts = h`<div class="acts">${link(`${to('events')}?run=${scope.id}`, 'Events', 'btn')}${
    !over && button('cancelRun', 'Cancel run…', 'danger', [scope.id], !may('work') && 'work')}</div>`;
  return h`${crumbs(link(to('runs'), 'runs'), ...above(scope.id).map((run) => link(to('runs', run.id),
    run.name ?? run.id)))}
${head(h`${runName(scope.id)} ${state(scope.effective)}`, sub, acts)}
${!over && whyNot(data)}
<div class="split tree"><section class="side"><h2>Tree</h2>${tree(family, scope.id)}</section>
<div>${section('Timeline', timeline(holdings(events, view.workers, stuck), decisions?.history ?? [], from),
  mut('by worker'))}
<div class="tabs" role="tablist" aria-label="Details of the run">${Object.entries(TABS).map(
    ([key, [title, count]]) =>
      h`<a role="tab" id="tab-${key}" aria-controls="panel" aria-selected="${String(key === tab)}"
        tabindex="${key === tab ? 0 : -1}" href="${to('runs', scope.id)}?tab=${key}">${title} ${mut(count(data))}</a>`,
  )}</div>
<div role="tabpanel" id="panel" tabindex="0" aria-labelledby="tab-${tab}">${TABS[tab][2](data)}</div></div></div>`;
}

export const run = { title: ([runId]) => runName(runId), load, show };
