// A task, or a message of a queue: why does it not finish, and what was tried?
import { at, find, get, may } from '../lib/api.js';
import { ago, left, ms, span, time } from '../lib/clock.js';
import { amountOf, capital, many } from '../lib/format.js';
import { h } from '../lib/html.js';
import { above, learnQueues, learnRuns, queueName, runName } from '../lib/names.js';
import { attention } from '../components/alerts.js';
import {
  button, crumbs, facts, head, icon, id, ladder, link, mut, nothing, say, section, state, to,
} from '../components/widgets.js';

const OPEN = ['PENDING', 'RUNNING', 'READY', 'DELAYED', 'LEASED'];

const load =
  (kind) =>
  async ([workId]) => {
    const work = await get(kind === 'task' ? at`tasks/${workId}` : at`messages/${workId}`);
    const [why, past, message, needed, queue, budgets] = await Promise.all([
      find(at`ops/explain/${workId}`),
      find('events', { aggregate: `${kind}:${workId}`, order: 'newest', limit: 200 }),
      kind === 'task' ? find(at`messages/${work.messageId}`) : work,
      attention(),
      find(at`ops/queues/${work.mailboxId}`),
      work.requirements?.budgets?.length ? get('budgets') : { budgets: [] },
      learnQueues(),
      learnRuns([work.scopeId]),
    ]);
    const need = needed?.attention.find((one) => one.kind === 'STUCK' && one.id === workId);
    return {
      kind,
      work,
      why,
      events: (past?.events ?? []).toReversed(),
      message,
      need,
      queue,
      budgets: budgets.budgets,
    };
  };

const ENDS = {
  lapsed: ['LOST', 'lease lost', () => 'It did not renew in time. A late result from it is refused.'],
  retried: ['FAILED', 'handed back', (p) => p.error ?? 'Handed back to be tried again.'],
  failed: ['FAILED', 'failed', (p) => p.reason],
  dead: ['FAILED', 'died', (p) => p.reason],
  succeeded: ['SUCCEEDED', 'done', () => 'Its result was recorded.'],
  completed: ['SUCCEEDED', 'done', () => 'It was handled.'],
  cancelled: ['CANCELLED', 'cancelled', (p) => p.reason ?? ''],
  expired: ['EXPIRED', 'expired', () => 'Its deadline passed.'],
};

/** Attempts, newest first, from the events that began and ended each. */
function attempts(events, work, need) {
  const found = [];
  for (const { type, payload, createdAt } of events) {
    const happened = type.split('.')[1];
    if (happened === 'started' || happened === 'delivered') {
      found.push({
        number: payload.attempt,
        who: payload.holder,
        from: createdAt,
        state: need ? 'STUCK' : 'HELD',
        word: 'works on it',
      });
    } else if (ENDS[happened] && found.length && !found.at(-1).to) {
      const [state, word, why] = ENDS[happened];
      Object.assign(found.at(-1), { to: createdAt, state, word, why: why(payload) });
    }
  }
  const current = found.at(-1);
  if (current && !current.to) current.why = h`Its lease ends in ${left(work.leaseExpiresAt)} unless it renews.`;
  return found.reverse();
}
export const lasted = (rung) =>
  h`${time(rung.from)}<span>${rung.to ? span(ms(rung.to) - ms(rung.from)) : h`for ${ago(rung.from)}`}</span>`;

function wanted({ pools, quotas, budgets }, workLimit, known) {
  const priced = (needed) => {
    const budget = known.find((one) => one.name === needed.name);
    return `${amountOf(needed, 'reserve', budget?.scale ?? 0, budget?.currency)} of budget ${needed.name}, reserved`;
  };
  const rows = [
    ...(pools ?? []).map((pool) => `${pool.units} of pool ${pool.name}, held while it runs`),
    ...(quotas ?? []).map((quota) => `${many(quota.units, 'unit')} of quota ${quota.name}, spent`),
    ...(budgets ?? []).map(priced),
    workLimit && `a place under work limit ${workLimit}, kept over retries`,
  ].filter(Boolean);
  return rows.length
    ? h`<ul class="checks">${rows.map((row) => h`<li>${icon('mark')}${row}</li>`)}</ul>`
    : nothing('Only a free worker.');
}

function whyNot({ work, why, need, queue }) {
  if (need) return say(h`<b>Why does it not finish?</b> ${need.message}`);
  if (work.holder) {
    const usual =
      queue?.usualMs != null &&
      ` Usually an attempt here takes ${queue.usualMs < 1000 ? 'less than a second' : span(queue.usualMs)}.`;
    return say(h`<b>Why is it not done?</b> ${work.holder} works on it and renews its lease.${usual}`, 'run');
  }
  const reasons = why?.reasons.map((reason) => h`${capital(reason.message)}. `);
  return say(
    h`<b>Why does it not start?</b> ${reasons?.length ? reasons : 'Nothing keeps it: the next who asks gets it.'}`,
    'wait',
  );
}

function show(data) {
  const { kind, work, events, message, need, queue } = data;
  const open = OPEN.includes(work.state);
  const name = work.taskKey ?? work.workKey ?? work.id;
  const sub = work.holder
    ? h`Attempt ${work.attempt} on <b class="id">${work.holder}</b>, in queue ${inQueue(work)}.`
    : h`In queue ${inQueue(work)}${work.attempt > 0 && `, after ${many(work.attempt, 'attempt')}`}.`;
  const acts =
    kind === 'task'
      ? open && button('cancelTask', 'Cancel task…', 'danger', [work.id], !may('work') && 'work')
      : work.state === 'DEAD' && deadActs(work);
  const rungs = attempts(events, work, need);
  const payload = message?.payload;
  return h`${crumbs(...[...above(work.scopeId), { id: work.scopeId }].map((run) => link(to('runs', run.id),
    runName(run.id))))}
${head(h`<span class="kind">${kind === 'task' ? 'Task' : 'Message'}</span> ${name} ${
  state(need ? 'STUCK' : work.state)}`, sub, acts)}
${open && whyNot(data)}
${(work.outcomeReason ?? work.reason) && say(h`<b>How it ended:</b> ${work.outcomeReason ?? work.reason}`,
  /FAILED|DEAD/.test(work.state) ? 'bad' : 'off')}
<div class="split"><div>${section('Attempts', rungs.length ? ladder('Attempt', rungs,
  lasted) : nothing('Nobody has tried it yet, or it is past what is kept.'), rungs.length > 1 && mut('newest first'))}
${payload !== undefined && section('Input', h`<pre tabindex="0">${JSON.stringify(payload, null, 1)}</pre>`)}
${work.outcome !== undefined && section('Result', h`<pre tabindex="0">${JSON.stringify(work.outcome, null,
  1)}</pre>`)}</div>
<div class="side">${section('What it takes to start', wanted(work.requirements ?? {}, work.workLimit,
  data.budgets))}${section(
    'Facts',
    facts([
      ['Submitted', h`${ago(work.createdAt)} ago`],
      work.leaseExpiresAt && ['Lease ends', h`in ${left(work.leaseExpiresAt)}`],
      work.deadline && open && ['Deadline', h`in ${left(work.deadline)}`],
      work.endedAt && ['Ended', h`${ago(work.endedAt)} ago`],
      queue?.usualMs != null && ['An attempt usually takes', span(queue.usualMs)],
      work.subscribers != null && ['Want the result', work.subscribers],
      ['Priority', work.priority],
      ['Identifier', id(work.id)],
    ]),
  )}</div></div>`;
}
const inQueue = (work) => link(to('queues', work.mailboxId), queueName(work.mailboxId));
const deadActs = (work) =>
  h`<div class="acts">${button('requeueOne', 'Requeue…', '', [work.id, work.mailboxId], !may('work') && 'work')}${
    button('discardOne', 'Discard…', 'danger', [work.id, work.mailboxId], !may('work') && 'work')}</div>`;

export const task = { title: () => 'Task', load: load('task'), show };
export const message = { title: () => 'Message', load: load('message'), show };
