// Runs: which executions of the swarm go on, and which ended lately.
import { at, find } from '../lib/api.js';
import { ago } from '../lib/clock.js';
import { h } from '../lib/html.js';
import { activeRuns } from '../lib/names.js';
import { button, head, link, mut, nothing, section, state, table, to } from '../components/widgets.js';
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
}) => h`${head('Runs', 'Every execution of a swarm in this space. A stopped run refuses new work in all its subtree.')}
${section('Active', runs.length ? table(RUN_COLUMNS,
  runs.map(runRow)) : nothing('None. A run begins with the first call that names it.'))}
${roots.length > runs.length && h`<p class="mut">${runs.length} of ${roots.length}, newest first. ${button('query',
  'Show more', 'quiet', ['more', next])}</p>`}
${section('Ended', over.length ? table(['Run', 'State', '#Ended', 'Identifier'], over.map(endedRow),
  'ended') : nothing('None that is still kept.'))}`;

export const runs = { title: () => 'Runs', load, show };
