// Task and message pages: status, questions, stream, latest event, input, error, steps, attempts, generations,
// result and requirements.
import { at, exactNumbers, find, get, hasPermission } from '../lib/api.js';
import { ago, left, ms, span, time } from '../lib/clock.js';
import { amountOf, capitalize, pluralize } from '../lib/format.js';
import { loadHistory, waitAt } from '../lib/history.js';
import { h } from '../lib/html.js';
import { loadStream, pollStream } from '../lib/job_stream.js';
import { ancestors, kindName, loadQueues, loadRuns, queueName, runName, taskName } from '../lib/names.js';
import { eventLog } from '../lib/scan.js';
import { fetchAlerts } from '../components/common/alerts.js';
import { applicationType } from '../components/common/event_row.js';
import { ancestorPath, childrenSection, costNote, loadFamily } from '../components/jobs/family.js';
import { historySection } from '../components/jobs/history.js';
import { loadQuestions, openQuestions } from '../components/jobs/questions.js';
import { loadOpenRows } from '../components/jobs/step_content.js';
import { streamSection } from '../components/jobs/stream.js';
import { taskButtons } from '../components/jobs/task_actions.js';
import { isPaused, taskState, waitBanners } from '../components/jobs/waits.js';
import {
  banner, button, crumbs, detailList, emptyState, head, historyList, icon, id, link, mut, section, state, to,
  withCode,
} from '../components/common/widgets.js';

const EVENTS_MAX = 200;
const OPEN = ['PENDING', 'RUNNING', 'READY', 'DELAYED', 'LEASED'];

const load =
  (kind) =>
  async ([workId], query) => {
    const work = await get(kind === 'task' ? at`tasks/${workId}` : at`messages/${workId}`, {}, exactNumbers);
    const streaming = kind === 'task' && loadStream(work);
    const [why, past, message, needed, queue, budgets, successor, history, family, questions] = await Promise.all([
      find(at`ops/explain/${workId}`),
      eventLog({ aggregate: `${kind}:${workId}`, scopeId: work.scopeId, types: `${kind}.*` }, EVENTS_MAX),
      kind === 'task' ? find(at`messages/${work.messageId}`, {}, exactNumbers) : work,
      fetchAlerts(),
      find(at`ops/queues/${work.mailboxId}`),
      work.requirements?.budgets?.length ? get('budgets') : { budgets: [] },
      work.retriedAs && find(at`tasks/${work.retriedAs}`),
      loadHistory(work),
      kind === 'task' && loadFamily(workId, query),
      kind === 'task' && loadQuestions({ taskId: workId }, query),
      loadQueues(),
      loadRuns([work.scopeId]),
    ]);
    const alert = needed.attention.find((one) => one.kind === 'STUCK' && one.id === workId);
    return {
      kind,
      work,
      why,
      events: past.events,
      // For a message, the node knows only that its run has lost events.
      incomplete: past.incomplete && past.events[0]?.type !== 'message.sent',
      message,
      alert,
      queue,
      budgets: budgets.budgets,
      successor,
      history,
      family,
      questions,
      stream: await streaming,
      contents: history && (await loadOpenRows(history, work, query)),
    };
  };

const REASONS = {
  attempts_exhausted: 'No attempts are left.', rejected: 'The worker rejected it without an error message.',
  group_finalized: 'Its gather ended before it did.',
};
const REOPEN_ADVICE = ' If the gather has a name and failed, retrying the job that called it runs this one again.';
const reasonText = (reason) => REASONS[reason] ?? reason.replace(/^handler_error: /, '');

const ENDS = {
  lapsed: ['LOST', 'lease expired', () => 'The worker did not renew its lease in time. A late result is rejected.'],
  retried: ['FAILED', 'returned to the queue', (p) => p.error ?? 'The worker reported no error.'],
  failed: ['FAILED', 'failed', (p) => p.error ?? reasonText(p.reason)],
  dead: ['FAILED', 'dead-lettered', (p) => reasonText(p.reason)],
  succeeded: ['SUCCEEDED', 'succeeded', () => 'The result was recorded.'],
  completed: ['SUCCEEDED', 'succeeded', () => 'The worker acknowledged the message.'],
  cancelled: ['CANCELLED', 'cancelled', (p) => reasonText(p.reason ?? '')],
  expired: ['EXPIRED', 'expired', () => 'The deadline passed.'],
};

/** End the last delivery as postponed. It gives up its number, and replaces a postponement that directly precedes it,
 *  so that a job that polls does not fill the page. */
function postpone(found, to, delayMs, history) {
  const { number, who, from } = found.pop();
  const count = found.at(-1)?.state === 'POSTPONED' ? found.pop().count + 1 : 1;
  const wait = history && delayMs > 0 && waitAt(history, to);
  const awaited = wait?.isQuestion ? 'the answer to a question' : 'a message';
  const length = wait ? `until ${awaited}` : `for ${history ? 'up to ' : ''}${span(delayMs)}`;
  const why = `Paused ${count > 1 ? `${count} times, last ` : ''}${length}. This used no attempt.`;
  found.push({ key: `before-${number}`, who, from, to, state: 'POSTPONED', why, count });
}

/** Reconstruct the deliveries from their start and end events, newest first. */
function attempts(events, work, alert, history) {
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
    } else if (verb === 'postponed' && found.length) {
      postpone(found, createdAt, payload.delayMs, history);
    } else if (payload.undelivered) {
      found.pop(); // the worker never got it, so it used no attempt
    } else if (verb === 'woken' && found.at(-1)?.state === 'POSTPONED') {
      found.at(-1).word = 'paused, then woken';
    } else if (ENDS[verb] && found.length && !found.at(-1).to) {
      const [state, word, why] = ENDS[verb];
      Object.assign(found.at(-1), { to: createdAt, state, word, why: why(payload) });
    }
  }
  if (!found.length && work.attempt && work.startedAt && (work.endedAt || work.holder)) {
    const [who, from, state] = [work.lastHolder, work.startedAt, work.holder ? 'HELD' : work.state];
    found.push({ number: work.attempt, who, from, to: work.endedAt, state, why: 'Its events are no longer retained.' });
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

function statusBanner({ work, why, alert, queue }, onlyWaits) {
  if (alert) return banner(h`<b>Possibly stuck:</b> ${alert.message}`);
  const limited = why?.reasons.find(({ code }) => code === 'LIMITED');
  if (limited) {
    return banner(h`<b>Limited:</b> ${capitalize(limited.message)}. ${work.holder} holds the lease.`, 'wait');
  }
  if (work.holder) {
    const usual =
      queue?.usualMs != null &&
      ` An attempt in this queue typically takes ${queue.usualMs < 1000 ? 'less than a second' : span(queue.usualMs)}.`;
    return banner(h`<b>Running:</b> ${work.holder} holds the lease.${usual}`, 'run');
  }
  const shown = why?.reasons.filter(({ code }) => !(onlyWaits && ['POSTPONED', 'DELAYED'].includes(code)));
  const reasons = shown?.map(({ code, message, until }) =>
    code === 'POSTPONED'
      ? h`Its handler paused it until ${time(until)}, or until it is woken. `
      : h`${withCode(capitalize(message))}. `);
  if (onlyWaits && !reasons?.length) return null; // each wait has its own banner
  const hasStarted = work.attempt || work.startedAt || work.steps; // a pause uses no attempt
  const idle = hasStarted ? 'Waiting to run again' : 'Not started';
  const title = isPaused(work) ? 'Job paused' : work.declinedBy ? 'Declined' : idle;
  return banner(
    h`<b>${title}:</b> ${reasons?.length ? reasons : 'Ready for the next worker that polls the queue.'}`,
    'wait',
  );
}

/** Links to the task that this one replaces, and to the one that replaces it. */
function generations({ work, successor }) {
  const before = work.retryOf && h`This is generation ${work.generation}, a retry of ${
    link(to('tasks', work.retryOf), 'an earlier job')}. `;
  const after = successor
    ? h`Retried as ${link(to('tasks', successor.id), `generation ${successor.generation}`)}: ${
      successor.state.toLowerCase()}.`
    : work.retriedAs && 'Retried as a job that is past its retention period.';
  return (before || after) && banner(h`${before}${after}`, 'swap');
}

/** Links between a job that has ended and its unfinished failure hook. */
function hookBanner({ hook, hookFor }) {
  if (hookFor) return banner(h`This is the failure hook of ${link(to('tasks', hookFor), 'another job')}.`, 'swap');
  if (!hook) return null;
  const name = hook.taskId ? link(to('tasks', hook.taskId), 'failure hook') : 'failure hook';
  const blocks = hook.undo && ' A retry has to wait until it has undone the steps, and then starts from the first.';
  const keeps = hook.undo && hook.failed && h` Its run is not purged until you retry the hook, or give it up with
<code>runstate cancel ${hook.taskId}</code>.`;
  return banner(h`Its ${name} ${hook.failed ? 'has failed' : 'has yet to finish'}.${blocks}${keeps}`,
    hook.failed ? 'bad' : 'wait');
}

function outcomeBanner(work) {
  const reason = work.outcomeReason ?? work.reason;
  if (!reason) return null;
  const failed = /FAILED|DEAD/.test(work.state);
  const error = reason === 'attempts_exhausted' && (work.lastError ?? work.error);
  const reopens = reason === 'group_finalized' && !work.retriedAs;
  const text = reasonText(reason) + (error ? ` Last error: ${error}` : '') + (reopens ? REOPEN_ADVICE : '');
  return banner(h`<b>${failed ? 'Error' : 'Reason'}:</b> <span class="lines">${text}</span>`,
    failed ? 'bad' : 'off');
}

const actions = ({ kind, work }) => (kind === 'task' ? taskButtons(work) : work.state === 'DEAD' && deadActs(work));

const json = (title, value, aside) =>
  value !== undefined &&
  section(title, h`<pre class="lines" tabindex="0">${JSON.stringify(value, null, 1)}</pre>`, aside);
const latestEvent = ({ type, data, createdAt }) =>
  json('Latest event', data, mut(h`${applicationType(type)}, ${ago(createdAt)} ago`));

function show(data, _, query) {
  const { kind, work, events, message, alert, queue, history, contents, family, questions, stream } = data;
  const onlyWaits = isPaused(work) && Boolean(work.waitsFor);
  const open = OPEN.includes(work.state);
  const key = work.taskKey ?? work.workKey;
  const sub = work.holder
    ? h`Attempt ${work.attempt} on <b class="id">${work.holder}</b>, in queue ${inQueue(work)}.`
    : h`In queue ${inQueue(work)}${work.attempt > 0 && `, after ${pluralize(work.attempt, 'attempt')}`}.`;
  const entries = attempts(events, work, alert, history);
  const order = events.length === EVENTS_MAX ? `from its newest ${EVENTS_MAX} events` : entries[1] && 'newest first';
  const input = 'input' in work ? work.input : message?.payload;
  return h`${crumbs(...[...ancestors(work.scopeId), { id: work.scopeId }].map((run) => link(to('runs', run.id),
    runName(run.id))))}
${head(h`<span class="kind">${kind === 'task' ? 'Job' : 'Message'}</span> ${taskName(work)} ${
  alert ? state('STUCK') : taskState(work)}`,
  h`${sub}${family && ancestorPath(family)}${family && costNote(family)}`, actions(data))}
${open && statusBanner(data, onlyWaits)}
${waitBanners(work)}
${outcomeBanner(work)}
${hookBanner(work)}
${generations(data)}
${questions && openQuestions(questions, query)}
${stream && streamSection(stream)}
${family && childrenSection(family, query)}
${history && historySection(history, contents, work, query)}
<div class="split"><div>${work.lastEvent && latestEvent(work.lastEvent)}
${json('Input', input)}${json('Result', work.outcome)}
${work.traceback && section('Traceback', h`<pre tabindex="0">${work.traceback}</pre>`, mut('last failed attempt'))}
${section('Attempts', h`${entries.length ? historyList('Attempt', entries,
  entryTimes) : emptyState('No attempts in the retention period.')}${data.incomplete && h`<p
  class="note">This timeline is incomplete: older events of this ${kindName(kind)} are no longer retained.</p>`}`,
  order && mut(order))}</div>
<div class="side">${section('Requirements', requirementList(work.requirements ?? {}, work.workLimit,
  data.budgets))}${section(
    'Details',
    detailList([
      ['Submitted', h`${ago(work.createdAt)} ago`],
      work.leaseExpiresAt && ['Lease expires', h`in ${left(work.leaseExpiresAt)}`],
      work.delayedUntil && !onlyWaits && [work.postponed ? 'Wakes' : 'Ready', time(work.delayedUntil)],
      work.deadline && open && ['Deadline', h`in ${left(work.deadline)}`],
      work.endedAt && ['Ended', h`${ago(work.endedAt)} ago`],
      queue?.usualMs != null && ['Typical duration', span(queue.usualMs)],
      work.subscribers != null && ['Subscribers', work.subscribers],
      work.partition && ['Partition', id(work.partition)],
      work.perPartition && ['Partition limit', `${pluralize(work.perPartition, 'job')} at a time`],
      ['Priority', work.priority],
      key && ['Key', id(key)],
      work.label && ![key, taskName(work)].includes(work.label) && input === undefined && ['Input', id(work.label)],
      ['ID', id(work.id)],
    ]),
  )}</div></div>`;
}
const inQueue = (work) => link(to('queues', work.mailboxId), queueName(work.mailboxId));
const deadActs = (work) =>
  h`<div class="acts">${button('requeueOne', 'Requeue…', '', [work.id, work.mailboxId],
    !hasPermission('work') && 'work')}${
    button('discardOne', 'Discard…', 'danger', [work.id, work.mailboxId], !hasPermission('work') && 'work')}</div>`;

const poll = ({ stream }) => stream && pollStream(stream);

export const task = { title: () => 'Job', load: load('task'), show, poll };
export const message = { title: () => 'Message', load: load('message'), show };
