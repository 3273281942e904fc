// The list of the jobs that wait for a message, which several pages show. Questions have a list of their own.
import { ago, clock, left } from '../../lib/clock.js';
import { h } from '../../lib/html.js';
import { loadQueues, loadRuns, nearestRunName, queueName, taskName } from '../../lib/names.js';
import { scan } from '../../lib/scan.js';
import { pageOf } from '../common/lists.js';
import { emptyState, link, mut, section, table, to } from '../common/widgets.js';
import { answerButton, firstFew, messageWaits, topicList, waitingCount } from './waits.js';

const PAGE = 10;
const READ_AHEAD = 100; // jobs that are counted from the start of the current page
const COLUMNS = ['~Job', 'Queue', 'Run', '~Topic', '#Age', '#Deadline', '!Action'];

/** filter: {scopeId, mailboxId}, of which either can be absent. */
export async function loadWaiting(filter, query) {
  const selection = { ...filter, includeDescendants: filter.scopeId && true, waitsFor: 'message' };
  const skipped = PAGE * Math.max((parseInt(query.waitingPage) || 1) - 1, 0);
  const skips = (task) => !messageWaits(task).length;
  const found = await scan('tasks', 'tasks', selection, skipped + READ_AHEAD, { skips });
  const partial = Boolean(found.cursor);
  const page = pageOf(found.rows, PAGE, query, 'waitingPage', partial);
  if (page.rows.length) await Promise.all([loadQueues(), loadRuns(page.rows.map((task) => task.scopeId))]);
  return { ...page, count: found.rows.length, partial, at: found.at };
}

function row(task) {
  const waits = messageWaits(task);
  const [deadline] = waits.map((wait) => wait.until).filter(Boolean).sort();
  return [
    task.id,
    [
      link(to('tasks', task.id), taskName(task), 'key'),
      link(to('queues', task.mailboxId), queueName(task.mailboxId)),
      link(to('runs', task.scopeId), nearestRunName(task.scopeId)),
      firstFew(waits.map(topicList)),
      ago(waits[0].since),
      deadline ? h`in ${left(deadline)}` : '–',
      answerButton(task),
    ],
  ];
}

/** The section is omitted if no job waits. */
export function waitingJobs(waiting) {
  const { rows, pager, partial, at } = waiting;
  if (!rows.length && !partial) return null;
  const more = partial && h`<p class="note">To list them all, run <code>runstate jobs --waiting</code>.</p>`;
  const count = mut(h`${waitingCount(waiting)}${at && h`, as of ${clock(at)}`}`);
  const list = rows.length
    ? table(COLUMNS, rows.map(row))
    : emptyState('None so far. Later jobs have not been searched.');
  return section('Waiting for a message', h`${list}${pager}${more}`, count, 'waiting');
}
