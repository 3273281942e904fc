// Runs page: all runs except those of task groups, newest first, with filters and paging.
import { ago, ms, span, time } from '../lib/clock.js';
import { capitalize } from '../lib/format.js';
import { h } from '../lib/html.js';
import { cacheRuns, loadRuns, runName, shortId } from '../lib/names.js';
import { scan } from '../lib/scan.js';
import { choiceFilter, filters, orRejected, scanned, textFilter, timeFilter } from '../components/common/lists.js';
import { button, head, id, link, state, table, tagLinks, to } from '../components/common/widgets.js';

const PAGE = 50;
const STATES = ['ACTIVE', 'COMPLETED', 'CANCELLED', 'EXPIRED'];
const COLUMNS = ['~Run', '~Key', '~Tags', 'Parent', 'State', '#Started', '#Duration'];

async function load(_, { state, name, key, tag, parent, after, before, cursor }) {
  if (tag && !/.=./.test(tag)) return { rows: [], rejected: 'write a tag as name=value, such as customer=acme' };
  const filter = { effective: state, name, key, tag, parentId: parent, createdAfter: after, createdBefore: before };
  const query = { ...filter, order: 'newest', excludeGroups: true, cursor };
  const found = await orRejected(scan('scopes', 'scopes', query, PAGE));
  cacheRuns(found.rows);
  await loadRuns([parent, ...found.rows.map((run) => run.parentId)]);
  return found;
}

const row = (run) => [
  run.id,
  [
    link(to('runs', run.id), run.name ?? shortId(run.id), 'key'),
    run.key ? id(run.key) : '–',
    run.tags ? tagLinks(run.tags) : '–',
    run.parentId ? link(to('runs', run.parentId), runName(run.parentId)) : '–',
    state(run.effective),
    time(run.createdAt),
    run.effective === 'ACTIVE' ? ago(run.createdAt) : run.endedAt ? span(ms(run.endedAt) - ms(run.createdAt)) : '–',
  ],
];

function show(found, _, query) {
  const sub = query.parent
    ? h`Child runs of ${link(to('runs', query.parent), runName(query.parent))}, newest first.`
    : 'Runs and child runs in this space, newest first. An ended run is listed until it is purged.';
  const none = Object.keys(query).length
    ? 'No matching runs. A name, key or tag must match exactly.'
    : 'No runs. A run is created when a client first uses its name.';
  return h`${head('Runs', sub, query.parent && button('query', 'Show all runs', '', ['parent', '']))}
${filters(
    'Filter runs',
    choiceFilter('State', 'state', query, [['', 'All'], ...STATES.map((one) => [one, capitalize(one.toLowerCase())])]),
    textFilter('Name', 'name', query),
    textFilter('Key', 'key', query),
    textFilter('Tag', 'tag', query, 'name=value'),
    timeFilter('Started after', 'after', query),
    timeFilter('Started before', 'before', query),
  )}
${scanned(found, query, (rows) => table(COLUMNS, rows.map(row), 'runs'), none)}`;
}

export const runs = { title: () => 'Runs', load, show };
