// Overview page: alerts, open questions, failed and waiting jobs, active runs, notable events and capacity.
// An empty space shows the getting-started page.
import { at, find, get } from '../lib/api.js';
import { ago, left, now } from '../lib/clock.js';
import { num, pluralize } from '../lib/format.js';
import { h } from '../lib/html.js';
import { activeRoots, loadBudgets, loadRuns } from '../lib/names.js';
import { finishedByMinute } from '../lib/throughput.js';
import { alertRow, countAlerts, fetchAlerts } from '../components/common/alerts.js';
import { withLargestKeys } from '../components/limits/budget_keys.js';
import { eventRow } from '../components/common/event_row.js';
import { failedJobs, loadFailures } from '../components/jobs/failed_jobs.js';
import { loadQuestions, openQuestions } from '../components/jobs/questions.js';
import { loadWaiting, waitingJobs } from '../components/jobs/waiting_jobs.js';
import { waitingCount } from '../components/jobs/waits.js';
import { gaugeSummary } from '../components/limits/gauges.js';
import { onboardingPage } from '../components/common/onboarding.js';
import { bar, emptyState, head, link, mut, section, spark, state, table, to } from '../components/common/widgets.js';

const RUNS_SHOWN = 8;
const MINUTES_DRAWN = 5; // minimum number of points for the throughput chart

async function load(_, query) {
  const [
    alertReport, { roots, partial }, history, holders, rate, { permits }, { allowances }, budgets, first, failures,
    waiting, questions,
  ] = await Promise.all([
    fetchAlerts(), activeRoots(), get('ops/history', { limit: 8 }), get('ops/holders', { limit: 10000 }),
    finishedByMinute(),
    get('permits'), get('allowances'), loadBudgets().then(withLargestKeys), get('events', { limit: 1 }),
    loadFailures({}, query), loadWaiting({}, query), loadQuestions({}, query),
  ]);
  const [shown] = await Promise.all([
    Promise.all(roots.slice(0, RUNS_SHOWN).map((run) => find(at`ops/runs/${run.id}`))),
    loadRuns(history.history.map((event) => event.scopeId)),
  ]);
  const empty = !first.events.length && !roots.length;
  const runs = shown.filter(Boolean);
  return {
    alertReport, roots, partial, history, holders, rate, permits, allowances, budgets, runs, empty, failures, waiting,
    questions,
  };
}

/** A table row with a run's progress and worker count. */
function runRow({ run, workers, tasks, onceKeys }) {
  const n = (name) => tasks[name] ?? 0;
  const total = Object.values(tasks).reduce((all, some) => all + some, 0);
  const failed = n('FAILED') + n('EXPIRED');
  const part = (some) => (some / (total || 1)) * 100;
  const words = `${n('SUCCEEDED')} succeeded, ${n('RUNNING')} running, ${n('PENDING')} pending, ${failed} failed`;
  return [
    run.id,
    [
      link(to('runs', run.id), run.name ?? run.id, 'key'),
      state(run.effective),
      total
        ? bar(words, [part(n('SUCCEEDED')), 'done'], [part(n('RUNNING')), 'acc'], [part(failed), 'bad'])
        : mut(onceKeys ? pluralize(onceKeys, 'once key') : '–'),
      total ? h`${num(n('SUCCEEDED'))}${mut(` / ${num(total)}`)}` : '–',
      workers.length || '–',
      h`${ago(run.createdAt)} ago`,
      run.deadline ? h`in ${left(run.deadline)}` : '–',
    ],
  ];
}
const RUN_COLUMNS = ['Run', 'State', 'Progress', '#Jobs', '#Workers', '#Started', '#Deadline'];

function sentence({ roots, partial, holders, rate, waiting, questions }) {
  const workers = holders.holders;
  const late = workers.filter((worker) => worker.holds.some(isLate)).length;
  const parts = [`${partial ? 'At least ' : ''}${pluralize(roots.length, 'active top-level run')}.`];
  if (workers.length)
    parts.push(`${pluralize(workers.length, 'active worker')}${late ? `, ${late} with a lease about to expire` : ''}.`);
  if (questions.count)
    parts.push(`${questions.partial ? 'At least ' : ''}${pluralize(questions.count, 'open question')}.`);
  if (waiting.count)
    parts.push(`${waitingCount(waiting)} ${waiting.count > 1 ? 'jobs wait' : 'job waits'} for a message.`);
  if (rate.length) parts.push(`${pluralize(rate.at(-1)[1], 'job')} completed in the last full minute.`);
  return parts.join(' ');
}
/** Whether less than a sixth of the lease remains. */
export const isLate = (hold) => Date.parse(hold.leaseExpiresAt) - now() < (hold.leaseSeconds * 1000) / 6;

function show(data, _, query) {
  if (data.empty) return onboardingPage();
  const { alertReport, history, rate, runs } = data;
  const [alerts, count] = [alertReport.attention, countAlerts(alertReport)];
  const title = count ? pluralize(count, 'alert') : 'No alerts';
  const figure =
    rate.length >= MINUTES_DRAWN &&
    h`<figure class="rate">${spark(rate, 'Jobs completed per minute')}<figcaption>Jobs completed per minute, last ${
      pluralize(rate.length, 'minute')}</figcaption></figure>`;
  return h`${head(title, sentence(data), figure)}
${alerts.length > 0 && h`<ol class="rows" aria-label="Alerts, most severe first">${alerts.map(alertRow)}</ol>`}
${alertReport.partial && emptyState('This space is too large to check in full, so some alerts may be missing.')}
${openQuestions(data.questions, query)}
${failedJobs(data.failures)}
${waitingJobs(data.waiting)}
<div class="split"><div>${section(
    'Active runs',
    runs.length
      ? table(RUN_COLUMNS, runs.map(runRow))
      : emptyState('No active runs. A run is created when a client first uses its name.'),
    link(to('runs', { state: 'ACTIVE' }), 'All active runs', 'more'),
  )}
${section(
  'Notable events',
  history.history.length
    ? h`<ol class="feed">${history.history.map(eventRow)}</ol>`
    : emptyState('No takeovers, failures or state changes in the retention period.'),
  link(to('events'), 'All events', 'more'),
)}</div>
${section('Capacity', gaugeSummary(data), link(to('capacity'), 'View all', 'more'), 'side')}</div>`;
}

export const overview = { title: () => 'Overview', load, show };
