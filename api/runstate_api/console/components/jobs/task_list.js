// The tasks of a run or queue, newest first, with paging and a filter by state.
import { ago, ms, span } from '../../lib/clock.js';
import { capitalize, num, shorten } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { loadQueues, loadRuns, nearestRunName, queueName, taskName } from '../../lib/names.js';
import { scan } from '../../lib/scan.js';
import { choiceFilter, filters, orRejected, scanned } from '../common/lists.js';
import { id, link, table, to } from '../common/widgets.js';
import { taskState, waitSummary } from './waits.js';

const PAGE = 25;
const PARTITION_LENGTH = 60; // characters; the task page shows the whole name
const STATES = ['PENDING', 'RUNNING', 'SUCCEEDED', 'FAILED', 'CANCELLED', 'EXPIRED'];
const COLUMNS = ['~Job', 'State', '#Attempt', 'Worker', 'Queue', '#Submitted', '#Took'];

/** filter: {scopeId} for a run and its descendants, or {mailboxId}. query: the page's query. */
export async function loadTasks(filter, { state, cursor }) {
  const query = { ...filter, includeDescendants: filter.scopeId && true, order: 'newest', state, cursor };
  const [found] = await Promise.all([orRejected(scan('tasks', 'tasks', query, PAGE)), loadQueues()]);
  await loadRuns(found.rows.map((task) => task.scopeId));
  return { ...found, filter };
}

function row(task, { scopeId }) {
  const [run, worker] = [nearestRunName(task.scopeId), task.holder ?? task.lastHolder];
  const elsewhere = !scopeId || run !== nearestRunName(scopeId);
  const waits = waitSummary(task);
  return [
    task.id,
    [
      h`${link(to('tasks', task.id), taskName(task), 'key')}${
        elsewhere && h`<small>in ${link(to('runs', task.scopeId), run)}</small>`}${
        task.partition && h`<small>partition ${shorten(task.partition, PARTITION_LENGTH)}</small>`}`,
      h`${taskState(task)}${task.retriedAs && h`<small>retried</small>`}${
        waits && h`<small class="waits">${waits}</small>`}`,
      task.attempt || '–',
      worker ? id(worker) : '–',
      link(to('queues', task.mailboxId), queueName(task.mailboxId)),
      h`${ago(task.createdAt)} ago`,
      task.startedAt && task.endedAt ? span(ms(task.endedAt) - ms(task.startedAt)) : '–',
    ],
  ];
}

/** counts: the number of tasks by state, if known. */
export function taskList(found, query, counts) {
  const title = (name) => capitalize(name.toLowerCase()) + (counts ? ` (${num(counts[name] ?? 0)})` : '');
  const states = [['', 'All'], ...STATES.map((name) => [name, title(name)])];
  const render = (tasks) => table(COLUMNS, tasks.map((task) => row(task, found.filter)), 'tasks');
  return h`${filters('Filter jobs', choiceFilter('State', 'state', query, states))}${
    scanned(found, query, render, query.state ? 'No jobs in this state.' : 'No jobs.')}`;
}
