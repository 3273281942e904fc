// The timeline of a durable task's model calls, steps, waits and sub-agents, with totals and its unread messages.
import { ms, now, preciseSpan, time } from '../../lib/clock.js';
import { amountOf, joinNames, num, pluralize } from '../../lib/format.js';
import { messagesIn } from '../../lib/history.js';
import { h } from '../../lib/html.js';
import { taskName } from '../../lib/names.js';
import { pageOf } from '../common/lists.js';
import { add } from '../limits/spending.js';
import { forkButton } from './debug_actions.js';
import { childPager } from './family.js';
import { interval, scaleLabel, scaleOf, stepBar } from './step_bars.js';
import { contentPanel, recordName, rowToggle } from './step_content.js';
import { accepts, isUnfinished } from './task_actions.js';
import { taskState } from './waits.js';
import { button, id, link, mut, section, state, table, to } from '../common/widgets.js';

const PAGE = 100;
const NAMED_MAX = 5; // topics
const DEPTH_MAX = 8; // deeper calls are not indented further
const WAIT_SHOWN_MS = 1000; // every model call waits for at least one request to the cluster
const COLUMNS = ['#Step', '~Name', 'State', '#Took', '#Tokens in', '#Tokens out', '#USD'];
const KINDS = { model: 'model call', step: 'step', wait: 'wait', question: 'question' };
const STATES = {
  started: 'RUNNING', succeeded: 'SUCCEEDED', failed: 'FAILED', timed_out: 'EXPIRED', withdrawn: 'CANCELLED',
  unfinished: 'CANCELLED',
};

/** Add `first`, the first record of each record's delivery, `path`, the numbers of its steps and its own,
 *  `innerCosts`, those of the model calls inside it, `isCopy`, and its interval. */
function place({ records, inherited }, task) {
  const placed = new Map();
  const isOver = !isUnfinished(task) && !task.retriedAs; // a retry continues the history
  let first = records[0];
  for (const record of records) {
    if (record.delivery !== first.delivery || record.generation !== first.generation) first = record;
    const outer = placed.get(record.parent)?.path.slice(0, DEPTH_MAX) ?? [];
    if (record.cost) for (const number of outer) placed.get(number).innerCosts.push(record.cost);
    const state = isOver && record.state === 'started' ? 'unfinished' : record.state;
    const path = [...outer, record.number];
    const added = { state, first, path, innerCosts: [], isCopy: record.number <= inherited };
    placed.set(record.number, { ...record, ...interval(record, task), ...added });
  }
  return [...placed.values()];
}

/** Within a delivery, calls follow their step. */
function nested(a, b) {
  const fork = a.path.findIndex((number, i) => number !== b.path[i]);
  return fork < 0 ? -1 : a.path[fork] - (b.path[fork] ?? 0);
}

/** Insert each child after the last record before it was sent. Its fractional number only orders it. */
function withChildren(placed, children) {
  const rows = children.toSorted((a, b) => ms(a.task.createdAt) - ms(b.task.createdAt)).map(({ task, cost }, i) => {
    const before = placed.findLast((record) => ms(record.at) <= ms(task.createdAt));
    const number = (before?.number ?? 0) + (i + 1) / (children.length + 1);
    const from = ms(task.createdAt);
    const times = { from, to: ms(task.endedAt ?? now()), durationMs: task.endedAt && ms(task.endedAt) - from };
    const first = (before ?? placed[0])?.first;
    return { ...times, child: task, state: task.state.toLowerCase(), cost, number, path: [number], first };
  });
  return [...placed, ...rows].sort((a, b) => a.number - b.number);
}

function deliveryTitle({ number, attempt, generation, holder }, placed) {
  const start = placed.find((record) => !record.isCopy)?.number ?? Infinity;
  const remark = number < start ? 'Copied from the original' : number > start && 'Restart';
  return h`${remark ? h`<b>${remark}:</b> attempt` : 'Attempt'} ${attempt}${
    generation > 1 && ` of generation ${generation}`} on ${id(holder)}`;
}

function recordState(record, task) {
  if (record.discarded) return state('CANCELLED', 'discarded');
  if ('abandonedAfterMs' in record) return state('CANCELLED', 'abandoned');
  if (record.answer && ['started', 'unfinished'].includes(record.state)) return state('WAITING', 'answered');
  const idle = record.state === 'started' && (record.kind === 'wait' || task.state !== 'RUNNING');
  return state(idle ? 'WAITING' : STATES[record.state], record.state.replace('_', ' '));
}

/** oldest: the first number under the same title. A record names its step if that is older. */
function recordLabels(record, task, oldest, query) {
  const { number, parent, path, discarded } = record;
  return [
    number,
    h`<span data-d="${path.length - 1}">${
      discarded ? h`<s>${recordName(record)}</s>` : rowToggle(record, recordName(record), query)} ${
      parent < oldest && mut(`in step ${parent}`)}</span>`,
    recordState(record, task),
  ];
}

const childLabels = ({ child }) =>
  [null, h`<span class="sub-agent">${mut('sub-agent')} ${link(to('tasks', child.id), taskName(child))}</span>`,
    taskState(child)];

function figures(row) {
  const { durationMs, waitedMs, innerCosts } = row;
  const waited = waitedMs >= WAIT_SHOWN_MS && h` ${mut(`(waited ${preciseSpan(waitedMs)})`)}`;
  const inner = innerCosts?.length > 0 && mut(`(${amountOf({ cost: add(innerCosts) }, 'cost')})`);
  return [
    durationMs != null && h`${preciseSpan(durationMs)}${waited}`,
    ...[row.inputTokens, row.outputTokens].map((tokens) => tokens != null && num(tokens)),
    row.cost ? `${row.estimated ? '~' : ''}${amountOf(row, 'cost')}` : inner,
  ];
}

/** Links to the slowest call, the costliest call and the first sub-agent, which could be on any page. */
function notableLinks(rows, task, query) {
  const linkTo = (row, text, open = query.open) =>
    link(to('tasks', task.id, { ...query, stepsPage: Math.floor(rows.indexOf(row) / PAGE) + 1, open }), text);
  const calls = rows.filter((row) => row.kind === 'model' || row.kind === 'step');
  const extremes = Object.entries({ Slowest: 'durationMs', Costliest: 'cost' }).map(([title, field]) => {
    const [top] = calls.filter((row) => row[field]).sort((a, b) => b[field] - a[field]);
    return top && linkTo(top, `${title}: step ${top.number}`, top.number);
  });
  const subAgent = rows.find((row) => row.child);
  return [...extremes, subAgent && linkTo(subAgent, 'Sub-agents')];
}

function recordTable(placed, children, contents, task, query) {
  const all = withChildren(placed, children);
  const { rows, pager } = pageOf(all, PAGE, { stepsPage: all.length, ...query }, 'stepsPage'); // the last page
  const canRewind = accepts(task, 'retry-from-step');
  const action = ({ child, discarded, number }) =>
    !child && !discarded && button('retryFromStep', 'Retry from here…', 'quiet', [task.id, number], 'work');
  const opened = (row) => h`${contentPanel(contents.get(row.number), row)}${
    accepts(task, 'fork') && forkButton(task.id, 'Fork from here…', row.number)}`;
  const lines = [...Map.groupBy(rows, (row) => row.first)].flatMap(([first, group]) => {
    const scale = scaleOf(group);
    const title = h`${first && deliveryTitle(first, placed)} ${scaleLabel(scale)}`;
    const cells = (row) => [
      ...(row.child ? childLabels(row) : recordLabels(row, task, group[0].number, query)),
      ...figures(row),
      ...(canRewind ? [action(row)] : []),
      stepBar(row, scale),
    ];
    return [[`delivery-${first?.number}`, title], ...group.toSorted(nested).flatMap((row) => [
      [row.child?.id ?? row.number, cells(row)],
      contents.has(row.number) && [`${row.number}/opened`, opened(row)],
    ].filter(Boolean))];
  });
  const shortcuts = pager && h`<div class="shortcuts">${pager}${notableLinks(all, task, query)}</div>`;
  return h`${shortcuts}${table([...COLUMNS, ...(canRewind ? ['!Action'] : []), 'Timeline'], lines)}${pager}`;
}

/** Discarded records count, because their calls were paid for. */
function totals(placed) {
  const kinds = placed.map((record) => (record.isQuestion ? 'question' : record.kind));
  const counts = Object.entries(KINDS).map(([kind, noun]) => [kinds.filter((one) => one === kind).length, noun]);
  counts.push([new Set(placed.map((record) => record.first)).size - 1, 'restart']);
  const tokens = (field) => num(placed.reduce((sum, record) => sum + (record[field] ?? 0), 0));
  const priced = placed.filter((record) => record.cost);
  const cost = (records) => amountOf({ cost: add(records.map((record) => record.cost)) }, 'cost');
  const parts = [['estimated', 'estimated (~)'], ['discarded', 'for discarded calls']]
    .map(([flag, text]) => [priced.filter((record) => record[flag]), text])
    .flatMap(([records, text]) => (records.length ? `${cost(records)} ${text}` : []));
  return h`<p class="note">${joinNames(counts.filter(([n]) => n).map(([n, noun]) => pluralize(n, noun)))}. ${
    counts[0][0] > 0 && `${tokens('inputTokens')} input and ${tokens('outputTokens')} output tokens. `}${
    priced.length > 0 && h`Cost of these calls: <b>${cost(priced)} USD</b>${
      parts[0] && `, including ${joinNames(parts)}`}.`}</p>`;
}

function messageNote(title, history, messageState, remark) {
  const questionIds = new Set(history.records.filter((record) => record.isQuestion).map((record) => record.name));
  const groups = Map.groupBy(messagesIn(history, messageState), ({ topic }) => !questionIds.has(topic) && topic);
  const counts = [...groups].map(([topic, { length }]) =>
    topic ? `${num(length)} on “${topic}”` : pluralize(length, 'answer to a question', 'answers to questions'));
  return counts.length > 0 && h`<p class="note lines">${title} messages: ${joinNames(counts, NAMED_MAX)}.${remark}</p>`;
}

/** An earlier generation shows the history of its successor, which may still receive the messages. */
const pendingNote = (history, task) =>
  messageNote(isUnfinished(task) || task.retriedAs ? 'Pending' : 'Unread', history, 'pending',
    !isUnfinished(task) && accepts(task, 'send') && ' A retry can still receive them.');

/** Success discards the pending messages. A retry from a step also discards those that the later steps had received,
 *  and the API does not tell the two apart. */
function discardedNote(history, task) {
  return task.state === 'SUCCEEDED' && !(history.discards && task.originId)
    ? messageNote('Unread', history, 'discarded', ' The job succeeded without receiving them.')
    : messageNote('Discarded', history, 'discarded',
      ' They were never read, or read only by steps that were discarded.');
}

export function historySection(history, contents, family, task, query) {
  const placed = place(history, task);
  const children = family?.children ?? [];
  const send = accepts(task, 'send') && button('sendMessage', 'Send message…', 'more', [task.id], 'work');
  const kept = history.keptUntil &&
    h`<p class="note">Its content is kept until ${time(history.keptUntil)}, unless the job is deleted first.</p>`;
  const others = family && childPager(family, query);
  const rows = (placed.length > 0 || children.length > 0) && recordTable(placed, children, contents, task, query);
  const own = placed.filter((record) => !record.isCopy);
  const messages = h`${pendingNote(history, task)}${discardedNote(history, task)}`;
  return section('Steps', h`${own.length > 0 && totals(own)}${others}${rows}${kept}${messages}`, send, 'calls');
}
