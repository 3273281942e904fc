// Overview: what needs me? Until something ever happened in the space, the first steps.
import { at, find, get } from '../lib/api.js';
import { ago, left, now } from '../lib/clock.js';
import { Count, many, num } from '../lib/format.js';
import { h } from '../lib/html.js';
import { activeRuns, learnRuns } from '../lib/names.js';
import { finishedByMinute } from '../lib/throughput.js';
import { attention, countNeeds, needRow } from '../components/alerts.js';
import { eventRow } from '../components/event_row.js';
import { shortLevels } from '../components/gauges.js';
import { firstSteps } from '../components/onboarding.js';
import { bar, head, link, mut, nothing, section, spark, state, table, to } from '../components/widgets.js';

const RUNS_SHOWN = 8;
const MINUTES_DRAWN = 5; // fewer are no curve

async function load() {
  const [needed, active, history, holders, rate, { permits }, { allowances }, { budgets }, first] = await Promise.all([
    attention(), activeRuns(), find('ops/history', { limit: 8 }), find('ops/holders', { limit: 10000 }),
    finishedByMinute(),
    get('permits'), get('allowances'), get('budgets'), get('events', { limit: 1 }),
  ]);
  const roots = active.filter((run) => !run.parentId).reverse();
  const [shown] = await Promise.all([
    Promise.all(roots.slice(0, RUNS_SHOWN).map((run) => find(at`ops/runs/${run.id}`))),
    learnRuns((history?.history ?? []).map((event) => event.scopeId)),
  ]);
  const empty = !first.events.length && !active.length;
  return { needed, roots, history, holders, rate, permits, allowances, budgets, runs: shown.filter(Boolean), empty };
}

/** A row a run: how far it is, who works in it. Shared with the list of runs. */
export function runRow({ run, workers, tasks }) {
  const n = (name) => tasks[name] ?? 0;
  const total = Object.values(tasks).reduce((all, some) => all + some, 0);
  const failed = n('FAILED') + n('EXPIRED');
  const part = (some) => (some / (total || 1)) * 100;
  const words = `${n('SUCCEEDED')} done, ${n('RUNNING')} running, ${n('PENDING')} waiting, ${failed} failed`;
  return [
    run.id,
    [
      link(to('runs', run.id), run.name ?? run.id, 'key'),
      state(run.effective),
      total
        ? bar(words, [part(n('SUCCEEDED')), 'done'], [part(n('RUNNING')), 'acc'], [part(failed), 'bad'])
        : mut('no tasks'),
      total ? h`${num(n('SUCCEEDED'))}${mut(` / ${num(total)}`)}` : '–',
      workers.length || '–',
      h`${ago(run.createdAt)} ago`,
      run.deadline ? h`in ${left(run.deadline)}` : '–',
    ],
  ];
}
export const RUN_COLUMNS = ['Run', 'State', 'Progress', '#Tasks', '#Workers', '#Started', '#Deadline'];

function sentence({ roots, holders, rate }) {
  const workers = holders?.holders ?? [];
  const late = workers.filter((worker) => worker.holds.some(isLate)).length;
  const parts = [`${many(roots.length, 'run is', 'runs are')} active.`];
  if (workers.length)
    parts.push(
      `${many(workers.length, 'worker holds', 'workers hold')} something${late ? `, ${late} late to renew` : ''}.`,
    );
  if (rate.length) parts.push(`${many(rate.at(-1)[1], 'piece')} of work finished in the last whole minute.`);
  return parts.join(' ');
}
/** Less than a sixth of its lease is left. */
export const isLate = (hold) => Date.parse(hold.leaseExpiresAt) - now() < (hold.leaseSeconds * 1000) / 6;

function show(data) {
  if (data.empty) return firstSteps();
  const { needed, history, rate, roots, runs } = data;
  const [needs, count] = [needed?.attention ?? [], countNeeds(needed)];
  const title = count ? `${Count(count)} ${count === 1 ? 'thing needs' : 'things need'} you` : 'Nothing needs you';
  const figure =
    rate.length >= MINUTES_DRAWN &&
    h`<figure class="rate">${spark(rate, 'Work finished a minute')}<figcaption>Work finished a minute, last ${
      many(rate.length, 'minute')}</figcaption></figure>`;
  return h`${head(title, sentence(data), figure)}
${needs.length > 0 && h`<ol class="rows" aria-label="What needs attention, worst first">${needs.map(needRow)}</ol>`}
${needed?.partial && nothing('There is more here than one look can judge; what is shown is true, but may not be all.')}
<div class="split"><div>${section(
    'Active runs',
    runs.length
      ? table(RUN_COLUMNS, runs.map(runRow))
      : nothing('None. A run begins with the first call that names it.'),
    link(to('runs'), roots.length > runs.length ? `All ${roots.length} runs` : 'All runs', 'more'),
  )}
${section(
  'Takeovers, losses and decisions',
  history?.history.length
    ? h`<ol class="feed">${history.history.map(eventRow)}</ol>`
    : nothing('None that is still kept.'),
  link(to('events'), 'All events', 'more'),
)}</div>
${section('Capacity', shortLevels(data), link(to('capacity'), 'All', 'more'), 'side')}</div>`;
}

export const overview = { title: () => 'Overview', load, show };
