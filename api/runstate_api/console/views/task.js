// Task and message pages: status, attempts, input, result and requirements.
import { at, find, get, hasPermission } from '../lib/api.js';
import { ago, left, ms, span, time } from '../lib/clock.js';
import { amountOf, capitalize, pluralize } from '../lib/format.js';
import { h } from '../lib/html.js';
import { ancestors, loadQueues, loadRuns, queueName, runName } from '../lib/names.js';
import { fetchAlerts } from '../components/alerts.js';
import {
  banner, button, crumbs, detailList, emptyState, head, historyList, icon, id, link, mut, section, state, to,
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
      fetchAlerts(),
      find(at`ops/queues/${work.mailboxId}`),
      work.requirements?.budgets?.length ? get('budgets') : { budgets: [] },
      loadQueues(),
      loadRuns([work.scopeId]),
    ]);
    const alert = needed?.attention.find((one) => one.kind === 'STUCK' && one.id === workId);
    return {
      kind,
      work,
      why,
      events: (past?.events ?? []).toReversed(),
      message,
      alert,
      queue,
      budgets: budgets.budgets,
    };
  };

const ENDS = {
  lapsed: ['LOST', 'lease expired', () => 'The worker did not renew its lease in time. A late result is rejected.'],
  retried: ['FAILED', 'retried', (p) => p.error ?? 'The worker returned it to the queue for a retry.'],
  failed: ['FAILED', 'failed', (p) => p.reason],
  dead: ['FAILED', 'dead-lettered', (p) => p.reason],
  succeeded: ['SUCCEEDED', 'succeeded', () => 'The result was recorded.'],
  completed: ['SUCCEEDED', 'succeeded', () => 'The worker acknowledged the message.'],
  cancelled: ['CANCELLED', 'cancelled', (p) => p.reason ?? ''],
  expired: ['EXPIRED', 'expired', () => 'The deadline passed.'],
};

/** Reconstruct the attempts from their start and end events, newest first. */
function attempts(events, work, alert) {
  const found = [];
  for (const { type, payload, createdAt } of events) {
    const verb = type.split('.')[1];
    if (verb === 'started' || verb === 'delivered') {
      found.push({
        number: payload.attempt,
        who: payload.holder,
        from: createdAt,
        state: alert ? 'STUCK' : 'HELD',
        word: 'running',
      });
    } else if (ENDS[verb] && found.length && !found.at(-1).to) {
      const [state, word, why] = ENDS[verb];
      Object.assign(found.at(-1), { to: createdAt, state, word, why: why(payload) });
    }
  }
  const current = found.at(-1);
  if (current && !current.to) current.why = h`Lease expires in ${left(work.leaseExpiresAt)} unless renewed.`;
  return found.reverse();
}
export const entryTimes = (entry) =>
  h`${time(entry.from)}<span>${entry.to ? span(ms(entry.to) - ms(entry.from)) : h`for ${ago(entry.from)}`}</span>`;

function requirementList({ pools, quotas, budgets }, workLimit, known) {
  const priced = (needed) => {
    const budget = known.find((one) => one.name === needed.name);
    return `${amountOf(needed, 'reserve', budget?.scale ?? 0, budget?.currency)} reserved from budget ${needed.name}`;
  };
  const rows = [
    ...(pools ?? []).map((pool) => `${pluralize(pool.units, 'unit')} of pool ${pool.name}, held while running`),
    ...(quotas ?? []).map((quota) => `${pluralize(quota.units, 'unit')} of quota ${quota.name}, consumed at start`),
    ...(budgets ?? []).map(priced),
    workLimit && `a slot in work limit ${workLimit}, held across retries`,
  ].filter(Boolean);
  return rows.length
    ? h`<ul class="checks">${rows.map((row) => h`<li>${icon('mark')}${row}</li>`)}</ul>`
    : emptyState('No resource requirements.');
}

function statusBanner({ work, why, alert, queue }) {
  if (alert) return banner(h`<b>Possibly stuck:</b> ${alert.message}`);
  if (work.holder) {
    const usual =
      queue?.usualMs != null &&
      ` An attempt in this queue typically takes ${queue.usualMs < 1000 ? 'less than a second' : span(queue.usualMs)}.`;
    return banner(h`<b>Running:</b> ${work.holder} holds the lease.${usual}`, 'run');
  }
  const reasons = why?.reasons.map((reason) => h`${capitalize(reason.message)}. `);
  return banner(
    h`<b>Not started:</b> ${reasons?.length ? reasons : 'Ready for the next worker that polls the queue.'}`,
    'wait',
  );
}

function show(data) {
  const { kind, work, events, message, alert, queue } = data;
  const open = OPEN.includes(work.state);
  const name = work.taskKey ?? work.workKey ?? work.id;
  const sub = work.holder
    ? h`Attempt ${work.attempt} on <b class="id">${work.holder}</b>, in queue ${inQueue(work)}.`
    : h`In queue ${inQueue(work)}${work.attempt > 0 && `, after ${pluralize(work.attempt, 'attempt')}`}.`;
  const acts =
    kind === 'task'
      ? open && button('cancelTask', 'Cancel task…', 'danger', [work.id], !hasPermission('work') && 'work')
      : work.state === 'DEAD' && deadActs(work);
  const entries = attempts(events, work, alert);
  const payload = message?.payload;
  return h`${crumbs(...[...ancestors(work.scopeId), { id: work.scopeId }].map((run) => link(to('runs', run.id),
    runName(run.id))))}
${head(h`<span class="kind">${kind === 'task' ? 'Task' : 'Message'}</span> ${name} ${
  state(alert ? 'STUCK' : work.state)}`, sub, acts)}
${open && statusBanner(data)}
${(work.outcomeReason ?? work.reason) && banner(h`<b>Reason:</b> ${work.outcomeReason ?? work.reason}`,
  /FAILED|DEAD/.test(work.state) ? 'bad' : 'off')}
<div class="split"><div>${section('Attempts', entries.length ? historyList('Attempt', entries,
  entryTimes) : emptyState('No attempts in the retention period.'), entries.length > 1 && mut('newest first'))}
${payload !== undefined && section('Input', h`<pre tabindex="0">${JSON.stringify(payload, null, 1)}</pre>`)}
${work.outcome !== undefined && section('Result', h`<pre tabindex="0">${JSON.stringify(work.outcome, null,
  1)}</pre>`)}</div>
<div class="side">${section('Requirements', requirementList(work.requirements ?? {}, work.workLimit,
  data.budgets))}${section(
    'Details',
    detailList([
      ['Submitted', h`${ago(work.createdAt)} ago`],
      work.leaseExpiresAt && ['Lease expires', h`in ${left(work.leaseExpiresAt)}`],
      work.deadline && open && ['Deadline', h`in ${left(work.deadline)}`],
      work.endedAt && ['Ended', h`${ago(work.endedAt)} ago`],
      queue?.usualMs != null && ['Typical duration', span(queue.usualMs)],
      work.subscribers != null && ['Subscribers', work.subscribers],
      ['Priority', work.priority],
      ['ID', id(work.id)],
    ]),
  )}</div></div>`;
}
const inQueue = (work) => link(to('queues', work.mailboxId), queueName(work.mailboxId));
const deadActs = (work) =>
  h`<div class="acts">${button('requeueOne', 'Requeue…', '', [work.id, work.mailboxId],
    !hasPermission('work') && 'work')}${
    button('discardOne', 'Discard…', 'danger', [work.id, work.mailboxId], !hasPermission('work') && 'work')}</div>`;

export const task = { title: () => 'Task', load: load('task'), show };
export const message = { title: () => 'Message', load: load('message'), show };
