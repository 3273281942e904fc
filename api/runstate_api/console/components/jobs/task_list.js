// The tasks of a run or queue, newest first, with paging and filters by state, label, build and time.
import { ago, ms, span } from '../../lib/clock.js';
import { capitalize, num, shorten } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { loadQueues, loadRuns, nearestRunName, queueName, taskName } from '../../lib/names.js';
import { scan } from '../../lib/scan.js';
import { choiceFilter, filters, orRejected, scanned, textFilter, timeFilter } from '../common/lists.js';
import { id, link, table, to } from '../common/widgets.js';
import { taskState, waitSummary } from './waits.js';

const PAGE = 25;
const PARTITION_LENGTH = 60; // characters; the task page shows the whole name
const BUILD_LENGTH = 16;
const STATES = ['PENDING', 'DECLINED', 'RUNNING', 'SUCCEEDED', 'FAILED', 'CANCELLED', 'EXPIRED'];
const COLUMNS = ['~Job', 'State', '#Attempt', 'Worker', 'Queue', '#Submitted', '#Took'];

/** filter: {scopeId} for a run and its descendants, or {mailboxId}. query: the page's query. */
export async function loadTasks(filter, { state, job, build, sentAfter, sentBefore, cursor }) {
  const selection = {
    ...(state === 'DECLINED' ? { declined: true } : { state }),
    ...(job && { search: job, includeEnded: true }),
    build,
    createdAfter: sentAfter,
    createdBefore: sentBefore,
  };
  const query = { ...filter, ...selection, includeDescendants: filter.scopeId && true, order: 'newest', cursor };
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
      h`${worker ? id(worker) : '–'}${task.build && h`<small>build ${shorten(task.build, BUILD_LENGTH)}</small>`}`,
      link(to('queues', task.mailboxId), queueName(task.mailboxId)),
      h`${ago(task.createdAt)} ago`,
      task.startedAt && task.endedAt ? span(ms(task.endedAt) - ms(task.startedAt)) : '–',
    ],
  ];
}

/** counts: the number of tasks by state, if known. */
export function taskList(found, query, counts) {
  const count = (name) => (counts && name !== 'DECLINED' ? ` (${num(counts[name] ?? 0)})` : ''); // those are pending
  const title = (name) => capitalize(name.toLowerCase()) + count(name);
  const states = [['', 'All'], ...STATES.map((name) => [name, title(name)])];
  const render = (tasks) => table(COLUMNS, tasks.map((task) => row(task, found.filter)), 'tasks');
  const form = filters(
    'Filter jobs',
    textFilter('Label or key', 'job', query),
    choiceFilter('State', 'state', query, states),
    textFilter('Build', 'build', query),
    timeFilter('Submitted after', 'sentAfter', query),
    timeFilter('Submitted before', 'sentBefore', query),
  );
  const hasFilter = ['job', 'state', 'build', 'sentAfter', 'sentBefore'].some((name) => query[name]);
  return h`${form}${scanned(found, query, render, hasFilter ? 'No matching jobs.' : 'No jobs.')}`;
}
