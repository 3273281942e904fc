// Queue page: depth, blocking reason, settings, failed jobs, partitions, schedules, dead letters and tasks.
import { at, find, get } from '../lib/api.js';
import { ago, span } from '../lib/clock.js';
import { depthHistory, recordDepths } from '../lib/depth_history.js';
import { joinNames, num, pluralize } from '../lib/format.js';
import { h } from '../lib/html.js';
import { loadRuns, queueName, runName, taskName } from '../lib/names.js';
import { failedJobs, loadFailures } from '../components/jobs/failed_jobs.js';
import { loadQuestions, openQuestions } from '../components/jobs/questions.js';
import { loadWaiting, waitingJobs } from '../components/jobs/waiting_jobs.js';
import { loadSchedules, scheduleList } from '../components/jobs/schedules.js';
import { loadTasks, taskList } from '../components/jobs/task_list.js';
import {
  banner, button, crumbs, detailList, emptyState, head, id, link, mut, section, spark, state, table, to,
} from '../components/common/widgets.js';
import { blockedReason, pauseButton } from './queues.js';

const CAUSES_SHOWN = 12;
const MESSAGES_SHOWN = 20;
const PARTITION_COLUMNS = ['~Partition', '~Run', '#Waiting', '#Running', '#Limit'];

async function load([mailboxId], query) {
  const [queue, mailbox, causes, failures, waiting, questions, tasks, schedules] = await Promise.all([
    find(at`ops/queues/${mailboxId}`),
    get(at`mailboxes/${mailboxId}`),
    find(at`mailboxes/${mailboxId}/dead/causes`),
    loadFailures({ mailboxId }, query),
    loadWaiting({ mailboxId }, query),
    loadQuestions({ mailboxId }, query),
    loadTasks({ mailboxId }, query),
    loadSchedules(mailboxId, query),
  ]);
  await loadRuns((queue?.partitions ?? []).map((partition) => partition.scopeId));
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
    waiting,
    questions,
    tasks,
    schedules,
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
<div class="acts">${button('requeue', `Requeue ${num(count)}…`, '', args, 'work')}${
  button('discard', `Discard ${num(count)}…`, 'danger', args, 'work')}</div>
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

function partitionList({ partitions, partitionCount }) {
  if (!partitions?.length) return null;
  const rows = partitions.map(({ name, scopeId, waiting, running, perPartition }) => [
    JSON.stringify([scopeId, name]),
    [h`<b>${name}</b>`, link(to('runs', scopeId), runName(scopeId)), num(waiting), num(running),
      perPartition ? num(perPartition) : '–'],
  ]);
  const shown = partitionCount > rows.length ? `the ${rows.length} largest of ${num(partitionCount)}` : 'largest first';
  return section('Partitions', table(PARTITION_COLUMNS, rows, 'partitions'), mut(shown));
}

function show({ queue, causes, all, failures, waiting, questions, tasks, schedules }, _, query) {
  const order =
    queue.mode === 'INBOX' ? 'Strict FIFO' : queue.partitionCount ? 'Partitions take turns' : 'Oldest first';
  const why = blockedReason(queue);
  const sub = h`${num(queue.ready)} ready, ${num(queue.leased)} in flight${queue.delayed > 0 && `, ${
    num(queue.delayed)} delayed or paused`}.${
    queue.oldestReadyAt && h` Oldest ready message: ${ago(queue.oldestReadyAt)}.`
  } ${order}, up to ${pluralize(queue.maxAttempts, 'attempt')}.`;
  const needs = (queue.needs ?? []).map(
    (wanted) => h`<li><b>${num(wanted.count)}</b><span>${describeRequirements(wanted)}</span></li>`,
  );
  const heldBack = (queue.needs ?? []).reduce((rest, wanted) => rest - wanted.count, queue.ready);
  if (heldBack > 0 && queue.partitionCount && !queue.partial)
    needs.push(h`<li><b>${num(heldBack)}</b><span>held back by a partition</span></li>`);
  const trend = depthHistory(queue.mailboxId);
  return h`${crumbs(link(to('queues'), 'Queues'))}
${head(h`${queue.name} ${queue.paused && state('PAUSED')}`, sub, pauseButton(queue))}
${queue.paused && banner(h`<b>Queue paused:</b> it accepts jobs, but delivers none until it is resumed.`)}
${why && banner(h`<b>Delivery stalled:</b> ${why}.`)}
${openQuestions(questions, query)}
${failedJobs(failures)}
${waitingJobs(waiting)}
<div class="split"><div>${scheduleList(schedules, query)}${partitionList(queue)}${section(
    'Dead letters',
    causes.length
      ? h`${emptyState('Grouped by failure reason. Requeue or discard them.')}${causes.map((cause,
        i) => group(cause, i, queue))}${all.causes.length > causes.length && emptyState(`${
          pluralize(all.causes.length - causes.length, 'more reason')} not shown.`)}`
      : emptyState('No dead letters. A message is dead-lettered when its last attempt fails.'),
  )}${section('Jobs', taskList(tasks, query), mut('newest first'))}</div>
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
