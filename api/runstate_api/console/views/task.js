// Task and message pages: status, questions, stream, latest event, input, error, steps, attempts, generations,
// result and requirements.
import { at, exactNumbers, find, get } from '../lib/api.js';
import { ago, left, ms, span, time } from '../lib/clock.js';
import { amountOf, capitalize, pluralize } from '../lib/format.js';
import { loadHistory } from '../lib/history.js';
import { h } from '../lib/html.js';
import { loadStream, pollStream } from '../lib/job_stream.js';
import { ancestors, kindName, loadQueues, loadRuns, queueName, runName, taskName } from '../lib/names.js';
import { eventLog } from '../lib/scan.js';
import { fetchAlerts } from '../components/common/alerts.js';
import { applicationType } from '../components/common/event_row.js';
import { attempts, reasonText } from '../components/jobs/attempts.js';
import { ancestorPath, childrenSection, costNote, loadFamily } from '../components/jobs/family.js';
import { historySection } from '../components/jobs/history.js';
import { loadQuestions, openQuestions } from '../components/jobs/questions.js';
import { loadOpenRows } from '../components/jobs/step_content.js';
import { streamSection } from '../components/jobs/stream.js';
import { workButtons } from '../components/jobs/task_actions.js';
import { isPaused, taskState, waitBanners } from '../components/jobs/waits.js';
import {
  banner, crumbs, detailList, emptyState, head, historyList, icon, id, link, mut, section, state, to, withCode,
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
      work: { ...work, actions: why?.actions },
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

const REOPEN_ADVICE = ' If the gather has a name and failed, retrying the job that called it runs this one again.';

export const entryTimes = (entry) =>
  h`${time(entry.from)}<span>${entry.to ? span(ms(entry.to) - ms(entry.from)) : h`for ${ago(entry.from)}`}</span>`;

const resourceLink = (name) => link(to('capacity', { find: name }), name);

/** A job takes these when it starts, so the texts hold for one that waits, runs or has ended. */
function requirementList({ pools = [], quotas = [], budgets = [] }, workLimit, known) {
  const price = (needed) => {
    const budget = known.find((one) => one.name === needed.name);
    return amountOf(needed, 'reserve', budget?.scale ?? 0, budget?.currency);
  };
  const rows = [
    ...pools.map(({ units, name }) => h`${pluralize(units, 'unit')} of pool ${resourceLink(name)}, held while running`),
    ...quotas.map(({ units, name }) =>
      h`${pluralize(units, 'unit')} of quota ${resourceLink(name)}, consumed at start`),
    ...budgets.map((needed) => h`${price(needed)} of budget ${resourceLink(needed.name)}, to reserve at start`),
    workLimit && `a slot in work limit ${workLimit}, held across retries`,
  ].filter(Boolean);
  return rows.length
    ? h`<ul class="checks">${rows.map((row) => h`<li>${icon('mark')}<span>${row}</span></li>`)}</ul>`
    : emptyState('No resource requirements.');
}

/** A link to the pool, quota or budget that a reason names. A key of one is named as `name[key]`. */
const blockerLink = ({ code, name }) =>
  ['MONEY', 'UNITS', 'COOLDOWN', 'LIMITED'].includes(code) && h`See ${resourceLink(name.replace(/\[.*\]$/, ''))}. `;

function statusBanner({ work, why, alert, queue }, onlyWaits) {
  if (alert) return banner(h`<b>Possibly stuck:</b> ${alert.message}`);
  const limited = why?.reasons.find(({ code }) => code === 'LIMITED');
  if (limited) {
    const text = h`${capitalize(limited.message)}. ${blockerLink(limited)}${work.holder} holds the lease.`;
    return banner(h`<b>Limited:</b> ${text}`, 'wait');
  }
  if (work.holder) {
    const usual =
      queue?.usualMs != null &&
      ` An attempt in this queue typically takes ${queue.usualMs < 1000 ? 'less than a second' : span(queue.usualMs)}.`;
    return banner(h`<b>Running:</b> ${work.holder} holds the lease.${usual}`, 'run');
  }
  const shown = why?.reasons.filter(({ code }) => !(onlyWaits && ['POSTPONED', 'DELAYED'].includes(code)));
  const reasons = shown?.map(({ code, message, until, name }) =>
    code === 'POSTPONED'
      ? h`Its handler paused it until ${time(until)}, or until it is woken. `
      : h`${withCode(capitalize(message))}. ${blockerLink({ code, name })}`);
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

function endedHookBanner({ undo, succeeded, at }) {
  if (succeeded) return banner(h`Its failure hook ${undo ? 'undid its steps' : 'succeeded'} at ${time(at)}.`, 'ok');
  return banner(h`Its failure hook was given up at ${time(at)}.${undo && ' Some steps may not have been undone.'}`);
}

/** The state of a job's failure hook, or the link from a hook to its job. */
function hookBanner({ hook, hookFor, endedHook, actions }) {
  if (hookFor) return banner(h`This is the failure hook of ${link(to('tasks', hookFor), 'another job')}.`, 'swap');
  if (endedHook) return endedHookBanner(endedHook);
  if (!hook) return actions?.startsOver && banner('Its failure hook has run, and may have undone its steps.');
  const name = hook.taskId ? link(to('tasks', hook.taskId), 'failure hook') : 'failure hook';
  const keeps = hook.undo && hook.failed && h` Its run is not purged until you retry the hook, or give it up with
<code>runstate cancel ${hook.taskId}</code>.`;
  return banner(h`Its ${name} ${hook.failed ? 'has failed' : 'has yet to finish'}.${keeps}`,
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

/** Why there is no button to run it again, unless another banner says so. */
function obstacleBanner({ actions, state, outcomeReason }) {
  if (!actions?.obstacle || outcomeReason === 'group_finalized') return null;
  const verb = state === 'DEAD' ? 'requeued' : 'retried';
  return banner(h`<b>Cannot be ${verb}:</b> ${withCode(actions.obstacle)}.`, 'off');
}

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
  h`${sub}${family && ancestorPath(family)}${family && costNote(family)}`, workButtons(work))}
${open && statusBanner(data, onlyWaits)}
${waitBanners(work)}
${outcomeBanner(work)}
${hookBanner(work)}
${obstacleBanner(work)}
${generations(data)}
${work.forkOf && banner(h`This is a fork of ${link(to('tasks', work.forkOf), 'another job')}.`, 'swap')}
${questions && openQuestions(questions, query)}
${stream && streamSection(stream)}
${family && childrenSection(family, query)}
${history && historySection(history, contents, family, work, query)}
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
      work.build && ['Build', id(work.build)],
      ['Priority', work.priority],
      key && ['Key', id(key)],
      work.label && ![key, taskName(work)].includes(work.label) && input === undefined && ['Input', id(work.label)],
      ['ID', id(work.id)],
    ]),
  )}</div></div>`;
}
const inQueue = (work) => link(to('queues', work.mailboxId), queueName(work.mailboxId));

const poll = ({ stream }) => stream && pollStream(stream);

export const task = { title: () => 'Job', load: load('task'), show, poll };
export const message = { title: () => 'Message', load: load('message'), show };
