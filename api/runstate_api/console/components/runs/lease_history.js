// Reconstructs lease intervals for the timeline from start and end events. Leases older than the oldest event are
// taken from the list of current holders, and from the tasks' records of their last attempts.
import { ms, now } from '../../lib/clock.js';
import { pluralize } from '../../lib/format.js';
import { kindName, taskName } from '../../lib/names.js';
import { tookOver } from '../common/event_row.js';
import { DELIVERY_BEGINS, DELIVERY_ENDS } from '../jobs/attempts.js';

const BEGINS = ['claim.acquired', 'once.acquired', 'grant.acquired', ...DELIVERY_BEGINS];
const END_OF_STATE = { SUCCEEDED: 'done', LOST: 'lost', POSTPONED: 'postponed' };
const ENDS = {
  'claim.released': 'done', 'claim.lapsed': 'lost', 'claim.revoked': 'lost',
  'once.completed': 'done', 'once.failed': 'aborted', 'once.released': 'aborted', 'once.lapsed': 'lost',
  'grant.released': 'done', 'grant.lapsed': 'lost',
  ...Object.fromEntries(
    Object.entries(DELIVERY_ENDS).map(([type, [state]]) => [type, END_OF_STATE[state] ?? 'aborted']),
  ),
};
export const LEASE_EVENT_TYPES = [...BEGINS, ...Object.keys(ENDS)].join(',');

const thing = ({ aggregate, scopeId }) => `${aggregate.type}/${scopeId}/${aggregate.id}`;
const describe = ({ type, payload: p }) => {
  const kind = type.split('.')[0];
  if (kind === 'grant') return `${pluralize(p.units, 'unit')} of pool ${p.name}`;
  const which = p.generation ? `, generation ${p.generation}` : p.attempt > 1 ? `, attempt ${p.attempt}` : '';
  return `${kindName(kind)} ${taskName(p)}${which}`;
};
/** Describe a current lease from `/ops/runs`. */
export const describeHold = (hold) =>
  hold.kind === 'permit'
    ? `${pluralize(hold.units, 'unit')} of pool ${hold.name}`
    : `${kindName(hold.kind)} ${taskName(hold)}`;

/** events: oldest first. held: `workers` from `/ops/runs`. stuck: IDs of tasks with a STUCK alert.
 *  tasks: tasks whose events may be missing.
 *  Returns {segments, takeovers}: a segment is {who, what, name, label, from, to, end, tookOver}. A takeover is
 *  {from, to, at, what, lost, gained}; the last two are segments, and `lost` is absent if it predates the events. */
export function leaseHistory(events, held, stuck, tasks) {
  const [open, latest, segments, takeovers] = [new Map(), new Map(), [], []];
  for (const event of events) {
    const [key, t, { payload }] = [thing(event), ms(event.createdAt), event];
    if (BEGINS.includes(event.type)) {
      const name = payload.key ?? payload.taskKey ?? payload.workKey ?? payload.name;
      const segment = {
        who: payload.holder,
        what: describe(event),
        name,
        label: taskName(payload),
        tookOver: tookOver(event),
        id: event.aggregate.id,
        from: t,
        to: null,
        end: 'held',
      };
      open.set(key, segment);
      segments.push(segment);
      if (segment.tookOver) {
        const [from, lost] = [payload.previousHolder, latest.get(key)];
        takeovers.push({ from, to: payload.holder, at: t, what: segment.what, lost, gained: segment });
      }
      latest.set(key, segment);
    } else if (ENDS[event.type] && open.has(key)) {
      Object.assign(open.get(key), { to: t, end: ENDS[event.type] });
      open.delete(key);
    }
  }
  const known = new Set([...open.values()].map((segment) => `${segment.who}/${segment.name}`));
  for (const worker of held) {
    for (const hold of worker.holds ?? []) {
      if (known.has(`${worker.holder}/${hold.name}`)) continue;
      segments.push({
        who: worker.holder,
        what: describeHold(hold),
        name: hold.name,
        label: taskName(hold),
        id: hold.id,
        from: ms(hold.since),
        to: null,
        end: 'held',
      });
    }
  }
  const drawn = new Set(segments.map((segment) => segment.id));
  for (const task of tasks.filter(({ id, startedAt, endedAt }) => startedAt && endedAt && !drawn.has(id))) {
    segments.push({
      who: task.lastHolder,
      what: describe({ type: 'task', payload: { ...task, generation: null } }),
      label: taskName(task),
      id: task.id,
      from: ms(task.startedAt),
      to: ms(task.endedAt),
      end: task.state === 'SUCCEEDED' ? 'done' : 'aborted',
    });
  }
  for (const segment of segments) {
    if (!segment.to && stuck.has(segment.id)) segment.end = 'stuck';
    segment.to ??= now();
  }
  return { segments, takeovers };
}

/** Group segments into one lane per worker, placing a worker that took over next to the previous holder.
 *  With more than `most` workers, those with expired leases, stuck tasks or takeovers are kept first. */
export function lanes({ segments, takeovers }, most) {
  const byWorker = new Map();
  for (const segment of segments.sort((a, b) => a.from - b.from)) {
    if (!byWorker.has(segment.who)) byWorker.set(segment.who, []);
    byWorker.get(segment.who).push(segment);
  }
  const hasProblem = (who) => byWorker.get(who).some(({ end }) => end === 'lost' || end === 'stuck');
  const inTakeover = new Set(takeovers.flatMap((takeover) => [takeover.from, takeover.to]));
  let names = [...byWorker.keys()];
  if (names.length > most) {
    const weight = (who) => (hasProblem(who) ? 2 : 0) + (inTakeover.has(who) ? 1 : 0);
    names = names.sort((a, b) => weight(b) - weight(a)).slice(0, most);
  }
  const placed = new Set();
  const place = (who) => {
    if (placed.has(who) || !names.includes(who)) return;
    placed.add(who);
    takeovers.filter((takeover) => takeover.from === who).forEach((takeover) => place(takeover.to));
  };
  names.forEach(place);
  return { rows: [...placed].map((who) => [who, byWorker.get(who)]), hidden: byWorker.size - placed.size };
}
