// Runs page: active and recently ended top-level runs.
import { at, find } from '../lib/api.js';
import { ago } from '../lib/clock.js';
import { h } from '../lib/html.js';
import { activeRuns } from '../lib/names.js';
import { button, emptyState, head, link, mut, section, state, table, to } from '../components/widgets.js';
import { RUN_COLUMNS, runRow } from './overview.js';

const PAGE = 25;
const ENDS = 'scope.cancelled,scope.completed,scope.expired';

async function load(_, { more }) {
  const most = PAGE * (Number(more) || 1);
  const [active, ended] = await Promise.all([
    activeRuns(),
    find('events', { types: ENDS, order: 'newest', limit: 500 }),
  ]);
  const roots = active.filter((run) => !run.parentId).reverse();
  const shown = await Promise.all(roots.slice(0, most).map((run) => find(at`ops/runs/${run.id}`)));
  const over = (ended?.events ?? []).filter((event) => !event.payload.parentId).slice(0, most);
  return { roots, runs: shown.filter(Boolean), over, next: (Number(more) || 1) + 1 };
}

const endedRow = (event) => {
  const ended = event.type.split('.')[1].toUpperCase();
  const name = event.payload.name ?? event.aggregate.id;
  return [
    event.aggregate.id,
    [
      link(to('runs', event.aggregate.id), name, 'key'),
      state(ended),
      h`${ago(event.createdAt)} ago`,
      mut(event.aggregate.id),
    ],
  ];
};

const show = ({
  roots,
  runs,
  over,
  next,
}) => h`${head('Runs', 'Top-level runs in this space. When a run ends, it and its child runs reject new work.')}
${section('Active', runs.length ? table(RUN_COLUMNS,
  runs.map(runRow)) : emptyState('No active runs. A run is created when a client first uses its name.'))}
${roots.length > runs.length && h`<p class="mut">Showing ${runs.length} of ${roots.length}, newest first. ${
  button('query', 'Show more', 'quiet', ['more', next])}</p>`}
${section('Ended', over.length ? table(['Run', 'State', '#Ended', 'ID'], over.map(endedRow),
  'ended') : emptyState('No runs ended in the retention period.'))}`;

export const runs = { title: () => 'Runs', load, show };
