// Queue page: depth, blocking reason, settings, failed jobs, dead letters grouped by failure reason, and tasks.
import { at, find, get, hasPermission } from '../lib/api.js';
import { ago, span } from '../lib/clock.js';
import { depthHistory, recordDepths } from '../lib/depth_history.js';
import { joinNames, num, pluralize } from '../lib/format.js';
import { h } from '../lib/html.js';
import { queueName, taskName } from '../lib/names.js';
import { failedJobs, loadFailures } from '../components/failed_jobs.js';
import { loadTasks, taskList } from '../components/task_list.js';
import {
  banner, button, crumbs, detailList, emptyState, head, id, link, mut, section, spark, state, table, to,
} from '../components/widgets.js';
import { blockedReason, pauseButton } from './queues.js';

const CAUSES_SHOWN = 12;
const MESSAGES_SHOWN = 20;

async function load([mailboxId], query) {
  const [queue, mailbox, causes, failures, tasks] = await Promise.all([
    find(at`ops/queues/${mailboxId}`),
    get(at`mailboxes/${mailboxId}`),
    find(at`mailboxes/${mailboxId}/dead/causes`),
    loadFailures({ mailboxId }, query),
    loadTasks({ mailboxId }, query),
  ]);
  if (queue) recordDepths([queue]);
  const shown = (causes?.causes ?? []).slice(0, CAUSES_SHOWN);
  const dead = await Promise.all(
    shown.map(({ reason }) => get(at`mailboxes/${mailboxId}/dead`, { reason, limit: MESSAGES_SHOWN })),
  );
  return {
    queue: { ...mailbox, mailboxId, ...queue },
    causes: shown.map((cause, i) => ({ ...cause, messages: dead[i].messages })),
    all: causes,
    failures,
    tasks,
  };
}

function group({ reason, count, messages }, i, queue) {
  const args = [queue.mailboxId, reason, count];
  const rows = messages.map((message) => [
    message.id,
    [
      h`${link(to('messages', message.id), taskName(message), 'key id')}${
        reason === 'attempts_exhausted' && message.error && h`<small>${message.error}</small>`}`,
      message.attempt,
      h`${ago(message.endedAt)} ago`,
    ],
  ]);
  return h`<details class="grp" data-key="${reason}" ${!i && 'open'}><summary><b>${reason}</b>${
    mut(num(count))}</summary>
<div class="acts">${button('requeue', `Requeue ${num(count)}…`, '', args, !hasPermission('work') && 'work')}${
  button('discard', `Discard ${num(count)}…`, 'danger', args, !hasPermission('work') && 'work')}</div>
${table(['Message', '#Attempts', '#Failed'], rows, 'dead')}${count > messages.length && emptyState(`Showing the first ${
  messages.length} of ${num(count)}.`)}</details>`;
}

const describeRequirements = ({ requirements, workLimit, could }) => {
  const { pools = [], quotas = [], budgets = [] } = requirements ?? {};
  const things = [
    ...pools.map((pool) => `${pluralize(pool.units, 'unit')} of pool ${pool.name}`),
    ...quotas.map((quota) => `${pluralize(quota.units, 'unit')} of quota ${quota.name}`),
    ...budgets.map((budget) => `funds from budget ${budget.name}`),
    ...(workLimit ? [`a slot in work limit ${workLimit}`] : []),
  ];
  if (!things.length) return 'no requirements';
  return `${joinNames(things)}${could ? ' (available)' : ''}`;
};

function show({ queue, causes, all, failures, tasks }, _, query) {
  const why = blockedReason(queue);
  const sub = h`${num(queue.ready)} ready, ${num(queue.leased)} in flight${queue.delayed > 0 && `, ${
    num(queue.delayed)} delayed`}.${
    queue.oldestReadyAt && h` Oldest ready message: ${ago(queue.oldestReadyAt)}.`
  } ${queue.mode === 'INBOX' ? 'Strict FIFO' : 'Oldest first'}, up to ${pluralize(queue.maxAttempts, 'attempt')}.`;
  const needs = (queue.needs ?? []).map(
    (wanted) => h`<li><b>${num(wanted.count)}</b><span>${describeRequirements(wanted)}</span></li>`,
  );
  const trend = depthHistory(queue.mailboxId);
  return h`${crumbs(link(to('queues'), 'Queues'))}
${head(h`${queue.name} ${queue.paused && state('PAUSED')}`, sub, pauseButton(queue))}
${queue.paused && banner(h`<b>Paused:</b> the queue accepts jobs, but delivers none until it is resumed.`)}
${why && banner(h`<b>Delivery stalled:</b> ${why}.`)}
${failedJobs(failures)}
<div class="split"><div>${section(
    'Dead letters',
    causes.length
      ? h`${emptyState('Grouped by failure reason. Requeue or discard them.')}${causes.map((cause,
        i) => group(cause, i, queue))}${all.causes.length > causes.length && emptyState(`${
          pluralize(all.causes.length - causes.length, 'more reason')} not shown.`)}`
      : emptyState('No dead letters. A message is dead-lettered when its last attempt fails.'),
  )}${section('Tasks', taskList(tasks, query), mut('newest first'))}</div>
<div class="side">${section('Ready messages by requirement', needs.length ? h`<ul
  class="mini">${needs}</ul>` : emptyState('No ready messages.'))}${
    trend.length > 1 && section('Depth (live)', spark(trend, 'Ready'))
  }${section(
    'Details',
    detailList([
      queue.usualMs != null && [
        'Typical duration',
        queue.usualMs < 1000 ? 'less than 1 s' : span(queue.usualMs),
      ],
      queue.longestSince && ['Longest running', ago(queue.longestSince)],
      queue.lastTakenAt && ['Last delivery', h`${ago(queue.lastTakenAt)} ago`],
      queue.backlogLimit != null && ['Backlog limit', num(queue.backlogLimit)],
      queue.retryDelaySeconds > 0 && ['Retry delay', span(queue.retryDelaySeconds * 1000)],
      ['ID', id(queue.mailboxId)],
    ]),
  )}</div></div>`;
}

export const queue = { title: ([mailboxId]) => queueName(mailboxId), load, show };
