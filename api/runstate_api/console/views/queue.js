// One queue: what holds it back, and what died in it and of what?
import { at, find, get, may } from '../lib/api.js';
import { ago, span } from '../lib/clock.js';
import { note, trendOf } from '../lib/depth_history.js';
import { listed, many, num } from '../lib/format.js';
import { h } from '../lib/html.js';
import { learnQueues, queueName } from '../lib/names.js';
import {
  button, crumbs, facts, head, id, link, mut, nothing, say, section, spark, table, to,
} from '../components/widgets.js';
import { heldBack } from './queues.js';

const CAUSES_SHOWN = 12;
const MESSAGES_SHOWN = 20;

async function load([mailboxId]) {
  const [queue, mailbox, causes] = await Promise.all([
    find(at`ops/queues/${mailboxId}`),
    get(at`mailboxes/${mailboxId}`),
    find(at`mailboxes/${mailboxId}/dead/causes`),
    learnQueues(),
  ]);
  if (queue) note([queue]);
  const shown = (causes?.causes ?? []).slice(0, CAUSES_SHOWN);
  const dead = await Promise.all(
    shown.map(({ reason }) => get(at`mailboxes/${mailboxId}/dead`, { reason, limit: MESSAGES_SHOWN })),
  );
  return {
    queue: { ...mailbox, mailboxId, ...queue },
    causes: shown.map((cause, i) => ({ ...cause, messages: dead[i].messages })),
    all: causes,
  };
}

function group({ reason, count, messages }, i, queue) {
  const args = [queue.mailboxId, reason, count];
  const rows = messages.map((message) => [
    message.id,
    [
      link(to('messages', message.id), message.workKey ?? message.id, 'key id'),
      message.attempt,
      h`${ago(message.endedAt)} ago`,
    ],
  ]);
  return h`<details class="grp" data-key="${reason}" ${!i && 'open'}><summary><b>${reason}</b>${
    mut(num(count))}</summary>
<div class="acts">${button('requeue', `Requeue ${num(count)}…`, '', args, !may('work') && 'work')}${button('discard',
  `Discard ${num(count)}…`, 'danger', args, !may('work') && 'work')}</div>
${table(['Message', '#Attempts', '#Died'], rows, 'dead')}${count > messages.length && nothing(`The first ${
  messages.length} of ${num(count)}.`)}</details>`;
}

const wants = ({ requirements, workLimit, could }) => {
  const { pools = [], quotas = [], budgets = [] } = requirements ?? {};
  const things = [
    ...pools.map((pool) => `${pool.units} of pool ${pool.name}`),
    ...quotas.map((quota) => `${quota.units} of quota ${quota.name}`),
    ...budgets.map((budget) => `money of budget ${budget.name}`),
    ...(workLimit ? [`a place under work limit ${workLimit}`] : []),
  ];
  if (!things.length) return 'nothing: the next free worker takes them';
  return `${listed(things)}${could ? ', which is there' : ''}`;
};

function show({ queue, causes, all }) {
  const why = heldBack(queue);
  const sub = h`${num(queue.ready)} ready, ${num(queue.leased)} in flight${queue.delayed > 0 && `, ${
    num(queue.delayed)} for later`}.${
    queue.oldestReadyAt && h` The oldest has waited ${ago(queue.oldestReadyAt)}.`
  } ${queue.mode === 'INBOX' ? 'Strictly in order' : 'Oldest first'}, ${many(queue.maxAttempts, 'attempt')}.`;
  const needs = (queue.needs ?? []).map(
    (wanted) => h`<li><b>${num(wanted.count)}</b><span>${wants(wanted)}</span></li>`,
  );
  const trend = trendOf(queue.mailboxId);
  return h`${crumbs(link(to('queues'), 'queues'))}
${head(queue.name, sub)}
${why && say(h`<b>What holds it back?</b> ${why}.`)}
<div class="split"><div>${section(
    'Dead messages',
    causes.length
      ? h`${nothing('Grouped by what killed them. They stay until you decide.')}${causes.map((cause,
        i) => group(cause, i, queue))}${all.causes.length > causes.length && nothing(`${
          many(all.causes.length - causes.length, 'more cause')}.`)}`
      : nothing('None. A message comes here when its last attempt fails, and waits for you to requeue or discard it.'),
  )}</div>
<div class="side">${section('Ready, by what they need', needs.length ? h`<ul
  class="mini">${needs}</ul>` : nothing('Nothing is ready.'))}${
    trend.length > 1 && section('Ready, while you look', spark(trend, 'Ready'))
  }${section(
    'Facts',
    facts([
      queue.usualMs != null && [
        'An attempt usually takes',
        queue.usualMs < 1000 ? 'less than 1 s' : span(queue.usualMs),
      ],
      queue.longestSince && ['Longest running', ago(queue.longestSince)],
      queue.lastTakenAt && ['Somebody last took work', h`${ago(queue.lastTakenAt)} ago`],
      queue.backlogLimit != null && ['Takes at most', num(queue.backlogLimit)],
      ['Tried again after', queue.retryDelaySeconds ? span(queue.retryDelaySeconds * 1000) : 'no pause'],
      ['Identifier', id(queue.mailboxId)],
    ]),
  )}</div></div>`;
}

export const queue = { title: ([mailboxId]) => queueName(mailboxId), load, show };
