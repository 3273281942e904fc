// A run's barriers, task groups, timers, schedules and once keys. The state of each is derived from its latest event.
import { left } from '../../lib/clock.js';
import { h } from '../../lib/html.js';
import { eventLog } from '../../lib/scan.js';
import { subject } from '../common/event_row.js';
import { scheduleObstacle } from '../jobs/schedules.js';
import { emptyState, link, state, table, to } from '../common/widgets.js';

const TYPES = ['barrier', 'group', 'timer', 'once'];
const TITLES = { barrier: 'Barrier', group: 'Group', timer: 'Timer', once: 'Once' };

const DESCRIPTIONS = {
  'barrier.arrived': (p) => `${p.arrived} of ${p.target} arrived. The barrier opens when all have arrived.`,
  'barrier.created': (p) => `0 of ${p.target} arrived.`,
  'barrier.released': () => 'All participants arrived and were released.',
  'group.finalized': (p) => `${String(p.outcome).toLowerCase()}: ${p.reason}`,
  'timer.created': (p) => h`Fires in ${left(p.fireAt)}.`,
  'timer.changed': () => 'Its settings were changed.',
  'timer.fired': (p) => p.taskId && h`Submitted ${link(to('tasks', p.taskId), 'a job')}.`,
  'timer.skipped': () => 'Skipped a firing, because its last job was unfinished.',
  'timer.delayed': (p) => `Cannot submit its job: ${scheduleObstacle(p.errorCode)}. Retrying every minute.`,
  'once.acquired': (p) => `Running on ${p.holder}. All callers will receive the result.`,
  'once.completed': (p) => `Completed by ${p.holder}. All callers receive the stored result.`,
  'once.failed': (p) => `Failed: ${p.error}`,
  'once.released': (p) => `Released by ${p.holder} before it started. The next caller runs it.`,
  'once.lapsed': (p) => `The lease of ${p.holder} expired. The next caller runs it.`,
  'once.forgotten': () => 'The stored outcome was forgotten. The next caller runs it again.',
  'once.exhausted': (p) => `Failed permanently: ${p.error}`,
};
const STATES = {
  acquired: 'RUNNING', arrived: 'WAITING', created: 'WAITING', reset: 'WAITING', finalized: 'DECIDED',
  released: 'RELEASED', completed: 'COMPLETED', cancelled: 'CANCELLED', failed: 'PENDING', lapsed: 'LOST',
  exhausted: 'FAILED',
  fired: 'FIRED', acked: 'ACKED', changed: 'WAITING', skipped: 'WAITING', delayed: 'LATE',
  expired: 'EXPIRED',
};

export async function syncPoints(scopeId) {
  const types = TYPES.map((type) => `${type}.*`).join(',');
  const { events, more } = await eventLog({ scopeId, types }, 500);
  const last = new Map();
  for (const event of events.toReversed()) {
    const key = `${event.aggregate.type}/${event.scopeId}/${event.aggregate.id}`;
    if (!last.has(key)) last.set(key, event);
  }
  if (!last.size) return emptyState('No barriers, groups, timers or once keys in the retained events.');
  const row = ([key, event]) => {
    const verb = event.type.split('.')[1];
    const words = DESCRIPTIONS[event.type]?.(event.payload) ?? verb;
    const queueId = event.aggregate.type === 'timer' && event.payload.mailboxId;
    const title = queueId ? link(to('queues', queueId), 'Schedule') : TITLES[event.aggregate.type];
    return [key, [h`<b>${subject(event)}</b>`, title, state(STATES[verb] ?? 'OPEN'), words]];
  };
  return h`${table(['~Name', 'Type', 'State', '~Details'], [...last].map(row))}${
    more && emptyState('Showing those with the newest events.')}`;
}
