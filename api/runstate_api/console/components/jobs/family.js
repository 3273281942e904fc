// A task's ancestors, and the tree of its children. The query parameter `opened` lists the children that are open.
import { at, find } from '../../lib/api.js';
import { amountOf, num, pluralize, shorten } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { taskName } from '../../lib/names.js';
import { button, link, mut, section, stateWord, to } from '../common/widgets.js';
import { accepts } from './task_actions.js';
import { retryButton } from './failed_jobs.js';
import { answerButton, messageWaits, taskState, waitingSentence, waitSummary } from './waits.js';

const PAGE = 30;
const NESTED_PAGE = 10; // the child's own page has the others
const OPEN_MAX = 10; // each takes a request at every refresh
const ERROR_LENGTH = 200;

const openIds = (query) => (query.opened ?? '').split(',').filter(Boolean).slice(-OPEN_MAX);

/** Return a task's family, in which each open child has its own `family`, or null if the task was purged. */
async function loadTree(taskId, query, page) {
  const family = await find(at`tasks/${taskId}/family`, page);
  const open = (family?.children ?? []).filter(({ task }) => openIds(query).includes(task.id));
  await Promise.all(open.map(async (child) => {
    child.family = await loadTree(child.task.id, query, { limit: NESTED_PAGE });
  }));
  return family;
}

/** Like `loadTree`. `cost` is what the task and its descendants have spent. */
export async function loadFamily(taskId, query) {
  const [family, cost] = await Promise.all([
    loadTree(taskId, query, { limit: PAGE, cursor: query.children }),
    find(at`tasks/${taskId}/cost`),
  ]);
  return family && { ...family, cost };
}

/** The path from the first ancestor down to the parent. */
export function ancestorPath({ ancestors, moreAncestors }) {
  const path = ancestors.map((task) => link(to('tasks', task.id), taskName(task)));
  if (moreAncestors) path.unshift(path.length ? '…' : 'a job that has been purged');
  return path.length > 0 &&
    h` <span class="ancestors">Sent by ${path.map((one, i) => h`${i > 0 && ' › '}${one}`)}.</span>`;
}

function toggle({ task, children, family }, query) {
  const others = openIds(query).filter((id) => id !== task.id);
  const next = family ? others : [...others, task.id];
  return h`<button class="opens" aria-expanded="${String(Boolean(family))}" data-act="query"
    data-args="${JSON.stringify(['opened', next.join()])}">${pluralize(children, 'child', 'children')}</button>`;
}

function item(child, query) {
  const { task, children, family } = child;
  const error = task.state === 'FAILED' && (task.lastError || task.outcomeReason);
  const detail = error ? shorten(error, ERROR_LENGTH) : waitSummary(task);
  const action = messageWaits(task).length ? answerButton(task) : accepts(child, 'retry') && retryButton(task.id);
  const rest = family?.nextCursor && h`<p class="note">${link(to('tasks', task.id), `Show all ${num(children)}`)}</p>`;
  return h`<li data-key="${task.id}"><div class="child"><div>${link(to('tasks', task.id), taskName(task), 'key')} ${
    children > 0 && toggle(child, query)}</div>${taskState(task)}${mut(detail)}${
    action}</div>${family && h`<div class="nested">${tree(family, query)}${rest}</div>`}</li>`;
}

function tree({ counts, waiting, children }, query) {
  const states = Object.entries(counts).map(([name, count]) => `${num(count)} ${stateWord(name)}`);
  return h`<p class="counts">${states.join(', ')}.${waitingSentence(waiting)}</p><ul>${
    children.map((child) => item(child, query))}</ul>`;
}

export function costNote({ cost }) {
  if (!cost || !(Number(cost.cost) || cost.partial)) return false;
  const estimated = Number(cost.estimatedCost) > 0 && `, including ${amountOf(cost, 'estimatedCost')} estimated`;
  const partial = cost.partial && ' This total is partial, because the family is too large for one read.';
  const omitted = cost.withoutHistory > 0 &&
    ` It omits any model calls of ${pluralize(cost.withoutHistory, 'job')} without a history.`;
  return h` <span class="cost">Cost of the job and its sub-agents: ${cost.partial && 'at least '}<b>${
    amountOf(cost, 'cost')} USD</b>${estimated}.${partial}${omitted}</span>`;
}

const childCount = ({ counts }) => Object.values(counts).reduce((sum, count) => sum + count, 0);

/** The buttons that page through a task's children, if they need more than one page. */
export function childPager(family, query) {
  return (query.children || family.nextCursor) && h`<p class="pager">${
    query.children && button('query', 'First sub-agents', '', ['children', ''])}${
    family.nextCursor && button('query', 'Next sub-agents', '', ['children', family.nextCursor])}${
    mut(`Showing ${family.children.length} of ${pluralize(childCount(family), 'sub-agent')}`)}</p>`;
}

/** The section is omitted if the task has no children. */
export function childrenSection(family, query) {
  const total = childCount(family);
  const content = h`${tree(family, query)}${childPager(family, query)}`;
  return total > 0 && section('Children', content, mut(num(total)), 'family');
}
