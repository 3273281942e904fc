// Events page: a filterable event log. Past events are fetched in pages, and new ones come from the stream.
import { exactNumbers, find as search, get } from '../lib/api.js';
import { stream } from '../lib/event_stream.js';
import { h } from '../lib/html.js';
import { activeRoots, cacheCreated, loadBudgets, loadRuns, runName, runOf } from '../lib/names.js';
import { eventRow, kindOf } from '../components/common/event_row.js';
import { button, emptyState, head } from '../components/common/widgets.js';

const PAGE = 50;
const MOST = 200;
const RUNS_LISTED = 100;
const PAGES_MAX = 10; // maximum pages fetched per load, even if few events match
const KINDS = {
  '': ['All', ''],
  take: ['Takeovers', 'TAKEOVER'],
  dec: ['State changes', 'DECISION'],
  bad: ['Failures', 'LOSS'],
  task: ['Jobs', 'task.*,message.*,group.*,question.*'],
  claim: ['Claims', 'claim.*,once.*'],
  cap: ['Capacity', 'permit.*,grant.*,allowance.*,budget.*,hold.*,work-limit.*'],
  timer: ['Timers', 'timer.*'],
  app: ['Application', ''], // the node cannot select these, so they are filtered here
};

/** Fetch pages, newest first, until enough events match. */
async function load(_, { kind = '', run, find: text, more }) {
  const [wanted, notable] = [PAGE * Math.min(MOST / PAGE, Number(more) || 1), /^[A-Z]+$/.test(KINDS[kind]?.[1])];
  const local = { find: text, kind: kind === 'app' && kind };
  const query = {
    scopeId: run,
    limit: text || local.kind ? 1000 : PAGE,
    ...(notable ? { kind: KINDS[kind][1] } : { types: KINDS[kind]?.[1], order: 'newest' }),
  };
  const found = [];
  let [cursor, pages] = [null, 0];
  do {
    pages += 1;
    const page = notable
      ? await search('ops/history', { ...query, cursor })
      : await get('events', { ...query, cursor }, exactNumbers);
    const events = page?.events ?? page?.history ?? [];
    found.push(...events.filter((event) => matches(event, local)));
    cursor = notable ? page?.nextCursor : page.more && page.nextCursor;
  } while (cursor && found.length < wanted && pages < PAGES_MAX * (Number(more) || 1));
  const [{ roots }] = await Promise.all([activeRoots(), loadBudgets()]);
  cacheCreated(found);
  await loadRuns([run, ...found.slice(0, MOST).map((event) => event.scopeId)]);
  const last = found.reduce((newest, event) => (event.eventId > newest ? event.eventId : newest), '');
  return {
    events: found,
    last,
    held: [],
    roots,
    more: cursor && wanted < MOST ? wanted / PAGE + 1 : 0,
    full: cursor && wanted >= MOST,
  };
}

/** Buffer the matching events streamed since the last call. Returns the number of rows not yet shown. */
function takeStreamed(data, query) {
  const fresh = stream.recent.filter((event) => event.eventId > data.last);
  data.last = fresh.at(-1)?.eventId ?? data.last;
  data.held = [...fresh.filter((event) => matches(event, query)).toReversed(), ...data.held].slice(0, MOST);
  loadRuns(fresh.slice(-MOST).map((event) => event.scopeId));
  return data.held.length;
}

/** Whether an event passes the filters. */
export function matches(event, { kind, run, find: text }) {
  if (run && !inside(event.scopeId, run)) return false;
  if (text && !JSON.stringify([event.type, event.aggregate, event.payload]).toLowerCase().includes(text.toLowerCase()))
    return false;
  if (!kind) return true;
  const types = KINDS[kind]?.[1] ?? '';
  return types.includes('*')
    ? types.split(',').some((type) => event.type.startsWith(type.slice(0, -1)))
    : kindOf(event) === kind;
}
const inside = (id, root) => id === root || (runOf(id)?.parentId ? inside(runOf(id).parentId, root) : false);

function show(data, _, query) {
  const { roots, more, full } = data;
  const shown = [...data.held.splice(0), ...data.events].slice(0, MOST);
  data.events = shown;
  const runs = [...new Set([query.run, ...roots.map((run) => run.id)])].filter(Boolean).slice(0, RUNS_LISTED);
  return h`${head('Events', 'The event log of this space in commit order, newest first, with no gaps or duplicates.')}
<form class="filters" data-filter role="search" aria-label="Filter events"><fieldset><legend
  class="vh">Category</legend>${Object.entries(
    KINDS,
  ).map(
    ([key, [title]]) =>
      h`<label class="chip"><input type="radio" name="kind" value="${key}"
        ${(query.kind ?? '') === key && 'checked'}>${title}</label>`,
  )}</fieldset><select name="run" aria-label="Run"><option value="">All runs</option>${runs.map(
    (id) => h`<option value="${id}" ${query.run === id && 'selected'}>${runName(id)}</option>`,
  )}</select><input name="find" type="search" aria-label="Search" placeholder="Key, worker or type"
    value="${query.find}"></form>
<button class="newer" id="newer" data-act="newer" hidden data-preserve></button>
${shown.length ? h`<ol class="feed full" id="feed" aria-label="Events, newest first">${
  shown.map(eventRow)}</ol>` : emptyState('No matching events in the retention period.')}
<p class="mut foot">${more > 0 && button('query', 'Show older', '', ['more', more])}${full && `Showing the newest ${
  MOST}. To see older events, filter by category or run, or use the API.`}</p>`;
}

export const events = { title: () => 'Events', load, show, takeStreamed };
