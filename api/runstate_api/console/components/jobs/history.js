// The model calls, steps and waits of a durable task, with their totals and the messages that it has not read.
import { hasPermission } from '../../lib/api.js';
import { span, time } from '../../lib/clock.js';
import { amountOf, joinNames, num, pluralize } from '../../lib/format.js';
import { messagesIn } from '../../lib/history.js';
import { h } from '../../lib/html.js';
import { pageOf } from '../common/lists.js';
import { add } from '../limits/spending.js';
import { contentPanel, recordName, rowToggle } from './step_content.js';
import { canRetry, isUnfinished } from './task_actions.js';
import { button, id, mut, section, state, table } from '../common/widgets.js';

const PAGE = 100;
const NAMED_MAX = 5; // topics
const DEPTH_MAX = 8; // deeper calls are not indented further
const WAIT_SHOWN_MS = 1000; // every model call waits for at least one request to the cluster
const COLUMNS = ['#Step', '~Name', 'State', '#Took', '#Tokens in', '#Tokens out', '#USD'];
const KINDS = { model: 'model call', step: 'step', wait: 'wait', question: 'question' };
const STATES = {
  started: 'RUNNING', succeeded: 'SUCCEEDED', failed: 'FAILED', timed_out: 'EXPIRED', withdrawn: 'CANCELLED',
};

const workButton = (act, label, cls, args) => button(act, label, cls, args, !hasPermission('work') && 'work');

/** Add `first`, the first record of each record's delivery, and `path`, the numbers of its steps and its own. */
function place(records) {
  const paths = new Map();
  let first = records[0];
  return records.map((record) => {
    if (record.delivery !== first.delivery || record.generation !== first.generation) first = record;
    paths.set(record.number, [...(paths.get(record.parent) ?? []).slice(0, DEPTH_MAX), record.number]);
    return { ...record, first, path: paths.get(record.number) };
  });
}

/** Order by delivery. Within one, calls follow their step. */
function nested(a, b) {
  const fork = a.path.findIndex((number, i) => number !== b.path[i]);
  return a.first.number - b.first.number || (fork < 0 ? -1 : a.path[fork] - (b.path[fork] ?? 0));
}

const deliveryTitle = ({ attempt, generation, holder, at }, restart) =>
  h`${restart ? h`<b>Restart:</b> attempt` : 'Attempt'} ${attempt}${
    generation > 1 && ` of generation ${generation}`} on ${id(holder)}, ${time(at)}`;

function recordState(record, task) {
  if (record.discarded) return state('CANCELLED', 'discarded');
  if ('abandonedAfterMs' in record) return state('CANCELLED', 'abandoned');
  if (record.state === 'started' && record.answer) return state('WAITING', 'answered');
  const idle = record.state === 'started' && (record.kind === 'wait' || task.state !== 'RUNNING');
  return state(idle ? 'WAITING' : STATES[record.state], record.state.replace('_', ' '));
}

const timeText = (ms) => (ms < 10000 ? `${(ms / 1000).toFixed(2)} s` : span(ms));

/** oldest: the first number under the same title. A record names its step if that is older. */
function cells(record, task, oldest, query) {
  const { number, parent, path, discarded, durationMs: ms, waitedMs } = record;
  const retry = !discarded && workButton('retryFromStep', 'Retry from here…', 'quiet', [task.id, number]);
  return [
    number,
    h`<span data-d="${path.length - 1}">${
      discarded ? h`<s>${recordName(record)}</s>` : rowToggle(record, recordName(record), query)} ${
      parent < oldest && mut(`in step ${parent}`)}</span>`,
    recordState(record, task),
    ms != null && h`${timeText(ms)}${waitedMs >= WAIT_SHOWN_MS && h` ${mut(h`(waited ${timeText(waitedMs)})`)}`}`,
    ...[record.inputTokens, record.outputTokens].map((tokens) => tokens != null && num(tokens)),
    record.cost && `${record.estimated ? '~' : ''}${amountOf(record, 'cost')}`,
    ...(canRetry(task) ? [retry] : []),
  ];
}

function recordTable(placed, contents, task, query) {
  const { rows, pager } = pageOf(placed, PAGE, { stepsPage: placed.length, ...query }, 'stepsPage'); // the last page
  const lines = rows.toSorted(nested).flatMap((record, i, sorted) => {
    const { first, number } = record;
    return [
      first !== sorted[i - 1]?.first && [`delivery-${first.number}`, deliveryTitle(first, first !== placed[0].first)],
      [number, cells(record, task, Math.max(first.number, rows[0].number), query)],
      contents.has(number) && [`${number}/opened`, contentPanel(contents.get(number), record)],
    ].filter(Boolean);
  });
  return h`${table(canRetry(task) ? [...COLUMNS, '!Action'] : COLUMNS, lines)}${pager}`;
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
    canRetry(task) && ' A retry can still receive them.');

/** Success discards the pending messages. A retry from a step also discards those that the later steps had received,
 *  and the API does not tell the two apart. */
function discardedNote(history, task) {
  return task.state === 'SUCCEEDED' && !(history.discards && task.originId)
    ? messageNote('Unread', history, 'discarded', ' The job succeeded without receiving them.')
    : messageNote('Discarded', history, 'discarded',
      ' They were never read, or read only by steps that were discarded.');
}

export function historySection(history, contents, task, query) {
  const placed = place(history.records);
  const send = (isUnfinished(task) || canRetry(task)) && workButton('sendMessage', 'Send message…', 'more', [task.id]);
  const kept = history.keptUntil &&
    h`<p class="note">Its content is kept until ${time(history.keptUntil)}, unless the job is deleted first.</p>`;
  const records = placed.length > 0 && h`${recordTable(placed, contents, task, query)}${totals(placed)}${kept}`;
  return section('Steps', h`${records}${pendingNote(history, task)}${discardedNote(history, task)}`, send, 'calls');
}
