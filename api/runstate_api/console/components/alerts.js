// What needs a person: the answer of `/ops/attention` as rows, each a way to where it can be helped.
import { find } from '../lib/api.js';
import { ago, left } from '../lib/clock.js';
import { amountOf, budgetShare, listed, many } from '../lib/format.js';
import { h } from '../lib/html.js';
import { icon, link, to } from './widgets.js';

const FRESH_MS = 1500;
let [asked, answer] = [0, null];

/** What needs a person now; null of a node that cannot say. Views that ask at the same time share one answer. */
export function attention() {
  if (Date.now() - asked > FRESH_MS) [asked, answer] = [Date.now(), find('ops/attention')];
  return answer;
}
export const countNeeds = (told) => Object.values(told?.counts ?? {}).reduce((all, some) => all + some, 0);

const TITLES = {
  DISK: () => 'New work is refused',
  NODE: (n) => `Node ${n.name} is missing`,
  STUCK: (n) => `${n.name} seems stuck`,
  LOST: (n) => `${n.name || n.id} stopped renewing`,
  STARVED: (n) =>
    n.id.startsWith('mbx_')
      ? `Nothing starts in queue ${n.name}`
      : `${many(n.waiting ?? 1, 'wait', 'wait')} for ${n.name}`,
  NO_WORKER: (n) => `Nobody works for queue ${n.name}`,
  BUDGET: (n) => `Budget ${n.name} is ${Math.floor(budgetShare(n, 'spent', 'reserved'))} % committed`,
  DEAD: (n) => `${many(n.count, 'message')} of queue ${n.name} ${n.count === 1 ? 'is' : 'are'} dead`,
  COOLDOWN: (n) => `Quota ${n.name} is cooling down`,
  BARRIER: (n) => `Barrier ${n.name || n.id} misses ${many(n.target - n.arrived, 'arrival')}`,
};

/** What the title leaves open. The node's own sentence says it all, for those who read that alone. */
const DETAILS = {
  LOST: ({ lost }) => {
    const heirs = [...new Set(lost.map((one) => one.takenBy).filter(Boolean))];
    const things = listed(
      lost.map((one) => `${one.kind} ${one.name}`),
      2,
    );
    return `It held ${things}${heirs.length ? `; ${listed(heirs,
      2)} took over` : ''}. A late result from it is refused.`;
  },
  BUDGET: (n) => {
    const amount = (field, currency) => amountOf(n, field, n.scale, currency);
    return `${amount('spent')} spent and ${amount('reserved')} reserved of ${amount('limit', n.currency)}.`;
  },
  DEAD: (n) => n.reason && `The newest died of: ${n.reason}`,
  COOLDOWN: (n) =>
    h`For another ${left(n.until)}${n.reason && `: “${n.reason}”`}. ${n.waiting ? `${many(n.waiting, 'waits',
      'wait')} for it.` : 'Nobody waits for it.'}`,
};

function placeOf(need) {
  const lost = need.lost?.[0];
  if (need.kind === 'NODE' || need.kind === 'DISK') return to('cluster');
  switch (need.id.split('_')[0]) {
    case 'tsk':
      return to('tasks', need.id);
    case 'msg':
      return to('messages', need.id);
    case 'mbx':
      return to('queues', need.id);
    case 'bar':
      return `${to('runs', need.scopeId)}?tab=meeting`;
    case 'bdg':
    case 'alw':
      return to('capacity');
  }
  if (need.kind === 'LOST' && lost?.kind === 'task') return to('tasks', lost.id);
  if (need.kind === 'LOST' && lost?.kind === 'claim' && need.scopeId) return to('claims', need.scopeId, lost.name);
  return need.scopeId && need.kind !== 'STARVED' ? to('runs', need.scopeId) : to('capacity');
}

export const needTitle = (need) => TITLES[need.kind]?.(need) ?? need.name;
export const needRow = (need) =>
  h`<li class="row need ${need.severity}" data-key="${need.kind}-${need.id}"><span
    class="g">${icon('warn')}</span><p>${link(
    placeOf(need),
    needTitle(need),
    'key',
  )}<span>${DETAILS[need.kind]?.(need) || need.message}</span></p><span
    class="when">${need.since && ago(need.since)}</span>${icon('go')}</li>`;
