// Events: what happened, in order? Older ones by pages, new ones from the stream.
import { find as search, get } from '../lib/api.js';
import { stream } from '../lib/event_stream.js';
import { h } from '../lib/html.js';
import { activeRuns, learnRuns, runName, runOf } from '../lib/names.js';
import { eventRow, kindOf } from '../components/event_row.js';
import { button, head, nothing } from '../components/widgets.js';

const PAGE = 50;
const MOST = 200;
const RUNS_LISTED = 100;
const LOOKS_MAX = 10; // pages that one load reads at most, however few match
const KINDS = {
  '': ['Everything', ''],
  take: ['Takeovers', 'TAKEOVER'],
  dec: ['Decisions', 'DECISION'],
  bad: ['Losses', 'LOSS'],
  task: ['Tasks', 'task.*,message.*,group.*'],
  claim: ['Claims', 'claim.*,once.*'],
  cap: ['Capacity', 'permit.*,grant.*,allowance.*,budget.*,work-limit.*'],
};

/** Pages from the newest back, until there are enough that match. */
async function load(_, { kind = '', run, find: text, more }) {
  const [wanted, judged] = [PAGE * Math.min(MOST / PAGE, Number(more) || 1), /^[A-Z]+$/.test(KINDS[kind]?.[1])];
  const query = {
    scopeId: run,
    limit: text ? 1000 : PAGE,
    ...(judged ? { kind: KINDS[kind][1] } : { types: KINDS[kind]?.[1], order: 'newest' }),
  };
  const found = [];
  let [cursor, looks] = [null, 0];
  do {
    looks += 1;
    const page = judged ? await search('ops/history', { ...query, cursor }) : await get('events', { ...query, cursor });
    const events = page?.events ?? page?.history ?? [];
    found.push(...events.filter((event) => matches(event, { find: text })));
    cursor = judged ? page?.nextCursor : page.more && page.nextCursor;
  } while (cursor && found.length < wanted && looks < LOOKS_MAX * (Number(more) || 1));
  const active = await activeRuns();
  await learnRuns([run, ...found.map((event) => event.scopeId)]);
  const last = found.reduce((newest, event) => (event.eventId > newest ? event.eventId : newest), '');
  return {
    events: found,
    last,
    held: [],
    active,
    more: cursor && wanted < MOST ? wanted / PAGE + 1 : 0,
    full: cursor && wanted >= MOST,
  };
}

/** Take what the stream brought since. Returns how many rows there are to add. */
function hear(data, query) {
  const fresh = stream.recent.filter((event) => event.eventId > data.last);
  data.last = fresh.at(-1)?.eventId ?? data.last;
  data.held = [...fresh.filter((event) => matches(event, query)).toReversed(), ...data.held].slice(0, MOST);
  learnRuns(fresh.map((event) => event.scopeId));
  return data.held.length;
}

/** Whether an event of the stream belongs to what is shown. */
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
  const { active, more, full } = data;
  const shown = [...data.held.splice(0), ...data.events].slice(0, MOST);
  data.events = shown;
  const roots = active.filter((run) => !run.parentId).map((run) => run.id);
  const runs = [...new Set([query.run, ...roots.reverse()])].filter(Boolean).slice(0, RUNS_LISTED);
  return h`${head('Events', 'Every change of state, in the order it was decided. None is lost, doubled or reordered.')}
<form class="filters" data-filter role="search" aria-label="Filter events"><fieldset><legend
  class="vh">Kind</legend>${Object.entries(
    KINDS,
  ).map(
    ([key, [title]]) =>
      h`<label class="chip"><input type="radio" name="kind" value="${key}"
        ${(query.kind ?? '') === key && 'checked'}>${title}</label>`,
  )}</fieldset><select name="run" aria-label="Run"><option value="">All runs</option>${runs.map(
    (id) => h`<option value="${id}" ${query.run === id && 'selected'}>${runName(id)}</option>`,
  )}</select><input name="find" type="search" aria-label="Text" placeholder="Key, worker or type"
    value="${query.find}"></form>
<button class="newer" id="newer" data-act="newer" hidden data-theirs></button>
${shown.length ? h`<ol class="feed full" id="feed" aria-label="Events, newest first">${
  shown.map(eventRow)}</ol>` : nothing('No event that is still kept matches.')}
<p class="mut foot">${more > 0 && button('query', 'Show older', '', ['more', more])}${full && `The newest ${
  MOST}. For older ones choose a kind or a run, or read them with the API.`}</p>`;
}

export const events = { title: () => 'Events', load, show, hear };
