// Who held what and until when, put together from the events that began and ended it. What began before the oldest
// of them is known from what is held now.
import { ms, now } from '../lib/clock.js';
import { tookOver } from './event_row.js';

const BEGINS = ['claim.acquired', 'once.acquired', 'grant.acquired', 'task.started', 'message.delivered'];
const ENDS = {
  'claim.released': 'done', 'claim.lapsed': 'lost', 'claim.revoked': 'lost',
  'once.completed': 'done', 'once.failed': 'back', 'once.released': 'back', 'once.lapsed': 'lost',
  'grant.released': 'done', 'grant.lapsed': 'lost',
  'task.succeeded': 'done', 'task.failed': 'back', 'task.retried': 'back', 'task.cancelled': 'back',
  'task.expired': 'back',
  'task.lapsed': 'lost',
  'message.completed': 'done', 'message.dead': 'back', 'message.retried': 'back', 'message.cancelled': 'back',
  'message.expired': 'back', 'message.lapsed': 'lost',
};
export const HOLDING_TYPES = [...BEGINS, ...Object.keys(ENDS)].join(',');

const thing = ({ aggregate, scopeId }) => `${aggregate.type}/${scopeId}/${aggregate.id}`;
const words = ({ type, payload: p }) => {
  const kind = type.split('.')[0];
  if (kind === 'grant') return `${p.units} of pool ${p.name}`;
  const which = p.generation ? `, generation ${p.generation}` : p.attempt > 1 ? `, attempt ${p.attempt}` : '';
  return `${kind} ${p.key ?? p.taskKey ?? p.workKey ?? ''}${which}`;
};

/** events: oldest first. held: `workers` of the run's view. stuck: ids of tasks that take far too long.
 *  Returns {segments, hops}: a segment is {who, what, name, from, to, end}, a hop {from, to, at, what}. */
export function holdings(events, held, stuck = new Set()) {
  const [open, segments, hops] = [new Map(), [], []];
  for (const event of events) {
    const [key, t, { payload }] = [thing(event), ms(event.createdAt), event];
    if (BEGINS.includes(event.type)) {
      const name = payload.key ?? payload.taskKey ?? payload.workKey ?? payload.name;
      const segment = {
        who: payload.holder,
        what: words(event),
        name,
        id: event.aggregate.id,
        from: t,
        to: null,
        end: 'held',
      };
      open.set(key, segment);
      segments.push(segment);
      if (tookOver(event)) hops.push({ from: payload.previousHolder, to: payload.holder, at: t, what: words(event) });
    } else if (ENDS[event.type] && open.has(key)) {
      Object.assign(open.get(key), { to: t, end: ENDS[event.type] });
      open.delete(key);
    }
  }
  const known = new Set([...open.values()].map((segment) => `${segment.who}/${segment.name}`));
  for (const worker of held) {
    for (const hold of worker.holds ?? []) {
      if (known.has(`${worker.holder}/${hold.name}`)) continue;
      const what = hold.kind === 'permit' ? `${hold.units} of pool ${hold.name}` : `${hold.kind} ${hold.name}`;
      segments.push({
        who: worker.holder,
        what,
        name: hold.name,
        id: hold.id,
        from: ms(hold.since),
        to: null,
        end: 'held',
      });
    }
  }
  for (const segment of segments) {
    if (!segment.to && stuck.has(segment.id)) segment.end = 'stuck';
    segment.to ??= now();
  }
  return { segments, hops };
}

/** Lanes, one a worker: with trouble first when there are too many, and who took over next to who was lost. */
export function lanes({ segments, hops }, most) {
  const byWorker = new Map();
  for (const segment of segments.sort((a, b) => a.from - b.from)) {
    if (!byWorker.has(segment.who)) byWorker.set(segment.who, []);
    byWorker.get(segment.who).push(segment);
  }
  const trouble = (who) => byWorker.get(who).some(({ end }) => end === 'lost' || end === 'stuck');
  const inHop = new Set(hops.flatMap((hop) => [hop.from, hop.to]));
  let names = [...byWorker.keys()];
  if (names.length > most) {
    const weight = (who) => (trouble(who) ? 2 : 0) + (inHop.has(who) ? 1 : 0);
    names = names.sort((a, b) => weight(b) - weight(a)).slice(0, most);
  }
  const placed = new Set();
  const place = (who) => {
    if (placed.has(who) || !names.includes(who)) return;
    placed.add(who);
    hops.filter((hop) => hop.from === who).forEach((hop) => place(hop.to));
  };
  names.forEach(place);
  return { rows: [...placed].map((who) => [who, byWorker.get(who)]), hidden: byWorker.size - placed.size };
}
