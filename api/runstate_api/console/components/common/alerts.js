// Active alerts from `/ops/attention`, as rows that link to the affected resource.
import { get } from '../../lib/api.js';
import { ago, left } from '../../lib/clock.js';
import { amountOf, budgetShare, capitalize, joinNames, pluralize, shorten } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { kindName, taskName } from '../../lib/names.js';
import { icon, link, to, withCode } from './widgets.js';

const FRESH_MS = 1500;
const ERROR_LENGTH = 200;
let [fetchedAt, response] = [0, null];

/** Fetch the active alerts. Calls within FRESH_MS share one request. */
export function fetchAlerts() {
  if (Date.now() - fetchedAt > FRESH_MS) [fetchedAt, response] = [Date.now(), get('ops/attention')];
  return response;
}
/** Make the next call fetch the alerts again, after the user has changed something. */
export const expireAlerts = () => (fetchedAt = 0);
export const countAlerts = (report) => Object.values(report.counts).reduce((all, some) => all + some, 0);

const TITLES = {
  DISK: () => 'Low disk space: new work is rejected',
  MEMORY: (n) => (n.severity === 'bad' ? 'Low memory: new work is rejected' : `Node ${n.name} is low on memory`),
  NODE: (n) => `Node ${n.name} is unreachable or not voting`,
  STORAGE: (n) => (n.severity === 'bad' ? 'The space is full: new work is rejected' : 'The space is filling up'),
  RETENTION: () => 'Low memory: ended runs are purged early',
  FAILED: (n) => `Queue ${n.name} has ${pluralize(n.count, 'failed job')} to retry`,
  DECLINED: (n) => `Queue ${n.name} has ${pluralize(n.count, 'declined job')}`,
  STUCK: (n) => `${taskName(n)} may be stuck`,
  LOST: (n) => `Lease expired for worker ${n.name || n.id}`,
  STARVED: (n) =>
    n.id.startsWith('mbx_')
      ? `Queue ${n.name} is blocked`
      : `${pluralize(n.waiting ?? 1, 'waiter')} blocked on ${n.name}`,
  NO_WORKER: (n) => `Queue ${n.name} has no workers${n.missingFormat ? ' for some durable jobs' : ''}`,
  BUDGET: (n) => `Budget ${n.name} is ${Math.floor(budgetShare(n, 'spent', 'reserved'))}% spent or reserved`,
  DEAD: (n) => `Queue ${n.name} has ${pluralize(n.count, 'dead letter')}`,
  COOLDOWN: (n) =>
    `Quota ${n.name} is in cooldown${n.count > 1 ? `, with ${pluralize(n.count - 1, 'other key')}` : ''}`,
  BARRIER: (n) => `Barrier ${n.name || n.id} is waiting for ${pluralize(n.target - n.arrived, 'more participant')}`,
};

/** Detail lines that avoid repeating the title. Other kinds show the server's message, which is self-contained. */
const DETAILS = {
  LOST: ({ lost }) => {
    const successors = [...new Set(lost.map((one) => one.takenBy).filter(Boolean))];
    const things = joinNames(
      lost.map((one) => `${kindName(one.kind)} ${taskName(one)}`),
      2,
    );
    const takeover = successors.length ? `; ${joinNames(successors, 2)} took over` : '';
    return `It held ${things}${takeover}. Late results from this worker are rejected.`;
  },
  BUDGET: (n) => {
    const amount = (field, currency) => amountOf(n, field, n.scale, currency);
    return `${amount('spent')} spent and ${amount('reserved')} reserved of ${amount('limit', n.currency)}.`;
  },
  STORAGE: (n) => withCode(`${capitalize(n.message)}.`),
  NO_WORKER: (n) => withCode(n.message),
  DECLINED: (n) => withCode(n.message),
  RETENTION: (n) => `${capitalize(n.message)}.`,
  FAILED: (n) => `Latest failure: ${shorten(n.reason, ERROR_LENGTH)}`,
  DEAD: (n) => n.reason && `Latest failure: ${n.reason}`,
  COOLDOWN: (n) =>
    h`Ends in ${left(n.until)}${n.reason && `: “${n.reason}”`}. ${pluralize(n.waiting ?? 0, 'waiter')}.`,
};

function urlOf(alert) {
  const lost = alert.lost?.[0];
  if (['NODE', 'DISK', 'MEMORY'].includes(alert.kind)) return to('cluster');
  if (['STORAGE', 'RETENTION'].includes(alert.kind)) return to('storage');
  switch (alert.id.split('_')[0]) {
    case 'tsk':
      return to('tasks', alert.id);
    case 'msg':
      return to('messages', alert.id);
    case 'mbx':
      return to('queues', alert.id, { state: alert.kind === 'DECLINED' && 'DECLINED' });
    case 'bar':
      return `${to('runs', alert.scopeId)}?tab=meeting`;
    case 'bdg':
    case 'alw':
      return to('capacity', { find: alert.id });
  }
  if (alert.kind === 'LOST' && lost?.kind === 'task') return to('tasks', lost.id);
  if (alert.kind === 'LOST' && lost?.kind === 'claim' && alert.scopeId) return to('claims', alert.scopeId, lost.name);
  return alert.scopeId && alert.kind !== 'STARVED' ? to('runs', alert.scopeId) : to('capacity');
}

export const alertTitle = (alert) => TITLES[alert.kind]?.(alert) ?? alert.name;
export const alertRow = (alert) =>
  h`<li class="row alert ${alert.severity}" data-key="${alert.kind}-${alert.id}"><span
    class="g">${icon('warn')}</span><p>${link(
    urlOf(alert),
    alertTitle(alert),
    'key',
  )}<span>${DETAILS[alert.kind]?.(alert) || alert.message}</span></p><span
    class="when">${alert.since && ago(alert.since)}</span>${icon('go')}</li>`;
