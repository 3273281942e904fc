// A run's timeline: a lane per worker, a bar per lease, an arrow per takeover and a marker per state change.
import { get } from '../../lib/api.js';
import { clock, ms, now, span } from '../../lib/clock.js';
import { pluralize } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { eventLog, scan } from '../../lib/scan.js';
import { subject } from '../common/event_row.js';
import { lanes, LEASE_EVENT_TYPES, leaseHistory } from './lease_history.js';
import { emptyState, icon, mut } from '../common/widgets.js';

const EVENTS_MAX = 1000;
const MARKS_MAX = 50;
const TASKS_MAX = 500;
const LANES_MAX = 30;
const TRACK_PX = 27;
const TRACKS_MAX = 4; // rows per worker for concurrent leases; further leases overlap
const NAMED_PERCENT = 3; // a narrower bar has no room for a name
const ENDS = {
  done: 'succeeded or released',
  held: 'active',
  lost: 'lease expired or revoked',
  aborted: 'failed, declined or cancelled',
  postponed: 'paused',
  stuck: 'possibly stuck',
};
const STEPS_S = [1, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 86400];

/** Load a run's lease events and state changes and, if some of its events are no longer retained, its tasks. */
export async function loadTimeline({ id: scopeId, createdAt, endedAt }) {
  const [oldest] = (await get('events', { limit: 1 })).events;
  const retained = (t) => oldest && ms(oldest.createdAt) <= ms(t);
  const whole = retained(createdAt) || (oldest?.type === 'scope.created' && oldest.scopeId === scopeId);
  const [{ events, more }, decisions] = whole || !endedAt || retained(endedAt)
    ? await Promise.all([
      eventLog({ scopeId, types: LEASE_EVENT_TYPES }, EVENTS_MAX),
      scan('ops/history', 'history', { scopeId, kind: 'DECISION' }, MARKS_MAX),
    ])
    : [{ events: [] }, { rows: [] }];
  const query = { scopeId, includeDescendants: true, order: 'newest' };
  const tasks = more || whole ? null : await scan('tasks', 'tasks', query, TASKS_MAX, { requests: 3 });
  return { events, more, tasks, decisions: decisions.rows };
}

/** What the timeline lacks, or null if it is complete. */
function gaps({ more, tasks }) {
  if (more) return 'The timeline covers only the newest events of this run. See Jobs for earlier work.';
  return tasks && `This timeline is incomplete: some or all events of this run are no longer retained. `
    + `For that time, only the last attempts of ${tasks.cursor ? 'its newest' : 'retained'} jobs are known.`;
}

/** loaded: from `loadTimeline`. workers and stuck: as for `leaseHistory`. */
export function timeline(loaded, run, workers, stuck) {
  const { events, more, tasks, decisions } = loaded;
  const held = leaseHistory(events, workers, stuck, tasks?.rows ?? []);
  const [{ rows, hidden }, missing] = [lanes(held, LANES_MAX), gaps(loaded)];
  if (!rows.length) return emptyState(missing ?? 'No worker has held a job, claim, once key or pool unit in this run.');
  const live = run.effective === 'ACTIVE' || workers.length > 0;
  const latest = Math.max(...held.segments.map((segment) => segment.to));
  const from = ms((more && events[0]?.createdAt) || run.createdAt);
  const first = Math.max(from, Math.min(...held.segments.map((segment) => segment.from)));
  const until = live ? now() : latest;
  const begin = first - Math.min(500, (until - first) / 50 + 1);
  const percent = (t) => ((Math.max(0, t - begin) / (until - begin)) * 100).toFixed(2);
  const drawn = rows.map(([who, segments]) => [who, tracked(merged(segments, begin, until))]);
  const [top, below] = [new Map(), (bars) => Math.max(...bars.map((bar) => bar.track)) + 1];
  drawn.reduce((y, [who, bars]) => (top.set(who, y), y + below(bars) * TRACK_PX), 0);
  const tracks = new Map(drawn.flatMap(([, bars]) => bars.map((bar) => [bar.segment, bar.track])));
  const takeovers = (who) =>
    held.takeovers.filter(({ from, to, at }) => from === who && top.has(to) && to !== who && at > begin);
  const marks = decisions.filter(({ createdAt }) => ms(createdAt) > begin && ms(createdAt) <= until);
  const end = live ? 'now' : timeOfDay(until);
  return h`<div class="tl" role="group" aria-label="Timeline of leases by worker. Navigate with the arrow keys.">
<div class="axis"><span></span><div>${ticks(begin, until).map((t) => h`<i
  data-x="${percent(t)}">${timeOfDay(t)}</i>`)}<i data-x="100">${end}</i></div></div>
<div class="marks">${mut('State changes')}<div>${marks.map((event, i) => mark(event, percent, i))}</div></div>
<ol>${drawn.map(
    ([who, bars]) =>
      h`<li data-key="${who}"><span class="id" title="${who}">${who}</span><div class="lane"
        data-d="${below(bars)}">${bars.map(
        (one) => bar(one, percent, latest),
      )}${takeovers(who).map((takeover) => arrow(takeover, top, tracks, percent))}</div></li>`,
  )}</ol>
${hidden > 0 && emptyState(`${pluralize(hidden, 'more worker')} not shown.`)}
${missing && h`<p class="note">${missing}</p>`}
<p class="tip" id="tip" aria-live="polite" data-preserve>Hover over a bar or use the arrow keys for details.</p>
<ul class="legend">${Object.entries(ENDS).map(([c, words]) => h`<li><i class="seg ${c}"></i>${words}</li>`)}<li
  class="takeovers"><i class="takeover-key"></i>takeover</li><li>${icon('mark')}state change</li></ul></div>`;
}

const timeOfDay = (t) => clock(t).replace(/.* /, '');

function ticks(begin, until) {
  const step = (STEPS_S.find((s) => (until - begin) / s / 1000 <= 6) ?? 86400 * 7) * 1000;
  const first = Math.ceil(begin / step) * step;
  return Array.from({ length: 8 }, (_, i) => first + i * step).filter(
    (t) => t > begin + (until - begin) / 12 && t < until - step / 2,
  ); // leave room for the labels at both ends
}

/** Merge consecutive bars narrower than about two pixels, so that a lane with thousands of leases stays readable. */
function merged(segments, begin, until) {
  const least = (until - begin) / 300;
  const found = [];
  for (const segment of segments) {
    const last = found.at(-1);
    const small = segment.to - segment.from < least && segment.end === 'done' && !segment.tookOver;
    if (small && last?.small && segment.from - last.to < least) {
      Object.assign(last, { to: segment.to, count: last.count + 1 });
      last.what = last.label = `${last.count} short leases`;
    } else found.push({ ...segment, segment, small, count: 1 });
  }
  return found;
}

/** Assign each bar to the first free track, so that concurrent leases do not overlap.
 *  A takeover gets an extra track if none is free, so that its arrow never points into another bar. */
function tracked(bars) {
  const ends = [];
  for (const bar of bars) {
    const free = ends.findIndex((end, track) => end <= bar.from && (track < TRACKS_MAX || bar.tookOver));
    bar.track = free >= 0 ? free : bar.tookOver ? ends.length : Math.min(ends.length, TRACKS_MAX - 1);
    ends[bar.track] = Math.max(ends[bar.track] ?? 0, bar.to);
  }
  return bars;
}

function bar(segment, percent, latest) {
  const length = span(segment.to - segment.from);
  const tip = `${segment.what}  ·  ${clock(segment.from)}, ${length}, ${ENDS[segment.end]}`;
  const width = Math.max(0, percent(segment.to) - percent(segment.from)).toFixed(2);
  // About one character fits in a percent of the lane. The end is kept, because that is where URLs and keys differ.
  const [label, room] = [[...segment.label], Math.floor(width) - 1];
  const named = width > NAMED_PERCENT && (label.length > room ? `…${label.slice(1 - room).join('')}` : segment.label);
  return h`<button class="seg ${segment.end}" data-x="${percent(segment.from)}" data-w="${width}"
    data-d="${segment.track}" data-tip="${tip}" aria-label="${
    segment.who
  }: ${tip}" tabindex="${segment.to === latest ? 0 : -1}">${named}</button>`;
}

/** An arrow from the end of the lost lease's bar to the start of the new one. top: the offset of each worker's lane. */
function arrow({ from, to, at, what, lost, gained }, top, tracks, percent) {
  const track = tracks.get(lost) ?? 0;
  const down = top.get(to) - top.get(from) + (tracks.get(gained) - track) * TRACK_PX;
  const start = percent(Math.min(lost?.to ?? at, at));
  return h`<span class="takeover ${down < 0 && 'up'}" role="img" data-x="${start}"
    data-w="${(percent(at) - start).toFixed(2)}" data-d="${track}" data-rise="${Math.abs(down)}px"
    aria-label="Takeover: ${to} from ${from}, ${what}"></span>`;
}

function mark(event, percent, i) {
  const tip = `${clock(Date.parse(event.createdAt))}  ${event.type} ${subject(event)}`;
  return h`<button class="dia" tabindex="${i ? -1 : 0}" data-x="${percent(Date.parse(event.createdAt))}"
    aria-label="${tip}" data-tip="${tip}">${icon('mark')}</button>`;
}
