// A queue's schedules, with their next firing or the reason why they wait.
import { ago, exactSpan, left, time } from '../../lib/clock.js';
import { h } from '../../lib/html.js';
import { loadRuns, runName } from '../../lib/names.js';
import { scan } from '../../lib/scan.js';
import { button, emptyState, id, link, mut, section, state, table, to } from '../common/widgets.js';

const PAGE = 20;
const COLUMNS = ['~Schedule', '~Repeats', '~Next firing', '#Last job'];
const OBSTACLES = {
  BACKLOG_FULL: 'the backlog is full',
  RESOURCE_EXHAUSTED: 'the space is at a limit',
  NOT_FOUND: 'a required resource is missing',
};
/** Why a schedule cannot submit its job. */
export const scheduleObstacle = (errorCode) => OBSTACLES[errorCode] ?? errorCode;

/** query: the page's query, in which `schedules` is the cursor. */
export async function loadSchedules(mailboxId, query) {
  const found = await scan('schedules', 'schedules', { mailboxId, cursor: query.schedules }, PAGE);
  await loadRuns(found.rows.map((schedule) => schedule.scopeId));
  return found;
}

function nextFiring({ nextFireAt, waitsForTask, errorCode, lastTaskId }) {
  if (errorCode) return h`${state('LATE', scheduleObstacle(errorCode))}<small>Retrying every minute.</small>`;
  if (waitsForTask)
    return h`${state('PAUSED', 'waiting')}<small>Firings are skipped until ${
      link(to('tasks', lastTaskId), 'the last job')} ends.</small>`;
  return nextFireAt ? h`in ${left(nextFireAt)}<small>${time(nextFireAt)} local time</small>` : mut('being computed');
}

function row(schedule) {
  const { name, scopeId, cron, timeZone, everySeconds, lastTaskId, lastFiredAt } = schedule;
  const fired = lastFiredAt && h`${ago(lastFiredAt)} ago`;
  return [
    schedule.id,
    [
      h`<b>${name}</b><small>in ${link(to('runs', scopeId), runName(scopeId))}</small>`,
      cron ? h`${id(cron)}<small>${timeZone ?? 'UTC'}</small>` : `every ${exactSpan(everySeconds)}`,
      nextFiring(schedule),
      lastTaskId ? link(to('tasks', lastTaskId), fired ?? 'view') : (fired ?? '–'),
    ],
  ];
}

/** The section for a result of `loadSchedules`. It is omitted if the queue has no schedules. */
export function scheduleList({ rows, cursor }, query) {
  const pager = (cursor || query.schedules) && h`<p class="pager">${
    query.schedules && button('query', 'First', '', ['schedules', ''])}${
    cursor && button('query', 'Next', '', ['schedules', cursor])}</p>`;
  const list = rows.length ? table(COLUMNS, rows.map(row), 'schedules') : emptyState('No more schedules.');
  return (rows.length > 0 || pager) && section('Schedules', h`${list}${pager}`);
}
