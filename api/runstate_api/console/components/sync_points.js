// Where the workers of a run meet: barriers, groups, timers and once keys, each as its last event left it.
import { find } from '../lib/api.js';
import { left } from '../lib/clock.js';
import { h } from '../lib/html.js';
import { subject } from './event_row.js';
import { nothing, state, table } from './widgets.js';

const TYPES = ['barrier', 'group', 'timer', 'once'];
const TITLES = { barrier: 'Barrier', group: 'Task group', timer: 'Timer', once: 'Once' };

const WORDS = {
  'barrier.arrived': (p) => `${p.arrived} of ${p.target} arrived. The last one releases all.`,
  'barrier.created': (p) => `Nobody of ${p.target} arrived yet.`,
  'barrier.released': () => 'All arrived and went on.',
  'group.finalized': (p) => `${String(p.outcome).toLowerCase()}: ${p.reason}`,
  'timer.created': (p) => h`Fires in ${left(p.fireAt)}.`,
  'once.acquired': (p) => `${p.holder} runs it; whoever asks gets the result.`,
  'once.completed': (p) => `Ran once, by ${p.holder}; everybody gets its result.`,
  'once.failed': (p) => `Failed: ${p.error}`,
  'once.released': (p) => `${p.holder} did not start it; the next caller runs it.`,
  'once.lapsed': (p) => `${p.holder} did not renew; the next who asks runs it.`,
  'once.exhausted': (p) => `Failed for good: ${p.error}`,
};
const STATES = {
  acquired: 'RUNNING', arrived: 'WAITING', created: 'WAITING', reset: 'WAITING', finalized: 'DECIDED',
  released: 'RELEASED', completed: 'COMPLETED', cancelled: 'CANCELLED', failed: 'PENDING', lapsed: 'LOST',
  exhausted: 'FAILED',
  fired: 'FIRED', acked: 'ACKED',
  expired: 'EXPIRED',
};

export async function meetingPoints(scopeId) {
  const types = TYPES.map((type) => `${type}.*`).join(',');
  const page = await find('events', { scopeId, types, order: 'newest', limit: 500 });
  const last = new Map();
  for (const event of page?.events ?? []) {
    const key = `${event.aggregate.type}/${event.scopeId}/${event.aggregate.id}`;
    if (!last.has(key)) last.set(key, event);
  }
  if (!last.size) return nothing('No barriers, groups, timers or once keys.');
  const row = ([key, event]) => {
    const happened = event.type.split('.')[1];
    const words = WORDS[event.type]?.(event.payload) ?? happened;
    return [key, [h`<b>${subject(event)}</b>`, TITLES[event.aggregate.type], state(STATES[happened] ?? 'OPEN'), words]];
  };
  return table(['Name', 'Kind', 'State', '~In words'], [...last].map(row));
}
