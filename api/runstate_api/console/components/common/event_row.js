// One row of an event feed: the event's type, subject and summary, with its meaning and JSON in an expandable
// section. The node serves `event_types.json` from the declarations of the types.
import MEANINGS from '../../event_types.json' with { type: 'json' };
import { span, time } from '../../lib/clock.js';
import { amountOf, capitalize, money, num, pluralize, shorten } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { budgetOf, keyName, nameAndKey, nearestRunName, runOf, shortId, taskName } from '../../lib/names.js';
import { budgetUrl } from '../limits/budget_keys.js';
import { perPeriod } from '../limits/gauges.js';
import { scheduleObstacle } from '../jobs/schedules.js';
import { icon, id, link, to, withCode } from './widgets.js';

const ERROR_LENGTH = 200; // characters; the event's JSON has the whole error
const DATA_LENGTH = 200; // characters of an application event's data
const BEGUN = /^(claim\.acquired|once\.acquired|task\.started|message\.delivered)$/;
const LOST = /\.(lapsed|dead|exhausted)$|^task\.(failed|expired)$|^once\.failed$|^claim\.revoked$|^hold\.expired$/;
const CHANGED = /\.(finalized|paused|resumed|changed|resized|deleted|requeued|discarded|resubmitted|forgotten)$/;
const DECIDED = /^scope\.(?!created)|^barrier\.released$|^task\.cancelled$|^budget\.key-(limit-changed|refused)$/;
export const tookOver = ({ type, payload }) =>
  BEGUN.test(type) && payload.previousHolder != null && /LAPSED|REVOKED|undefined/.test(payload.previousEnd);

/** Classify an event: "take" (takeover), "bad" (failure), "dec" (state change), "" (routine), or "app" if an
 *  application emitted it. Only the cluster's types have a dot. */
export function kindOf(event) {
  if (!event.type.includes('.')) return 'app';
  if (tookOver(event)) return 'take';
  return LOST.test(event.type) ? 'bad' : DECIDED.test(event.type) || CHANGED.test(event.type) ? 'dec' : '';
}

/** The URL of the event's subject, or null if it has no page. */
function urlOf({ aggregate: { type, id }, scopeId, payload }) {
  if (type === 'timer' && payload.mailboxId) return to('queues', payload.mailboxId); // a schedule
  switch (type) {
    case 'claim':
      return to('claims', scopeId, id);
    case 'task':
      return to('tasks', id);
    case 'message':
      return to('messages', id);
    case 'scope':
      return to('runs', id);
    case 'mailbox':
      return to('queues', id);
    case 'budget':
      return budgetUrl(id, payload.key);
    case 'permit':
    case 'grant':
    case 'allowance':
    case 'hold':
    case 'work-limit':
      return to('capacity');
    case 'group':
    case 'barrier':
    case 'timer':
    case 'once':
      return scopeId && `${to('runs', scopeId)}?tab=meeting`;
  }
  return payload.mailboxId ? to('queues', payload.mailboxId) : null;
}

/** The name of what the event is about. A work key in a budget's or group's event is that of a request or member. */
export function subject({ aggregate, payload }) {
  if (aggregate.type === 'scope') return nameAndKey(runOf(aggregate.id) ?? payload) || shortId(aggregate.id);
  if (payload.key != null && (aggregate.type === 'budget' || payload.budgetId != null))
    return `${payload.name}[${keyName(payload.key)}]`;
  return (/^(budget|group)$/.test(aggregate.type) ? payload.name : taskName(payload)) || shortId(aggregate.id);
}

/** An amount of a budget's event, in its currency. An old stored event has only minor units, without their scale. */
function amountIn({ aggregate, payload }, field) {
  const { scale, currency } = budgetOf(aggregate.id) ?? payload;
  if (scale == null && payload[field] == null) return `${payload[`${field}Minor`]} minor units`;
  return amountOf(payload, field, scale, currency);
}

/** The units of an event. Those of a budget's waiter are minor units, rounded up. */
function units({ units: n, taken, budgetId }) {
  if (budgetId == null) return pluralize(n, 'unit') + (taken == null ? '' : ` used of ${num(taken)} taken`);
  const budget = budgetOf(budgetId);
  return budget && `up to ${money(n, budget.scale, budget.currency)}`;
}

/** Summarize the payload: holder, attempt, amounts and reason. */
function summary(event) {
  const { type, payload: p } = event;
  const generation = p.generation > 1 && /^(claim|once|task\.(re)?submitted)/.test(type) && `generation ${
    p.generation}`;
  const attempt = p.attempt > 1 ? `attempt ${p.attempt}` : '';
  const amount = ['amount', 'charged', 'released'].find((field) => p[`${field}Minor`] != null);
  const parts = [
    tookOver(event) ? `${p.holder} took over from ${p.previousHolder}` : p.holder,
    type.endsWith('.postponed') ? `for ${span(p.delayMs)}, no attempt used` : generation || attempt,
    type === 'timer.skipped' && 'its last job is unfinished',
    type === 'timer.delayed' && scheduleObstacle(p.errorCode),
    type === 'question.asked' && 'waits for an answer',
    type === 'question.answered' && p.by && `by ${p.by}`,
    p.model,
    p.build && `build ${p.build}`,
    p.units != null && type !== 'permit.created' && units(p),
    amount != null && amountIn(event, amount),
    p.provisional && 'charged at expiry',
    p.replaced != null && `replaces ${amountIn(event, 'replaced')} charged at expiry`,
    type === 'hold.expired' && p.charged && 'its reservation was charged',
    type === 'budget.key-refused' && `needed ${amountIn(event, 'needed')}`,
    /^budget\.(soft-limit-reached|key-refused)$/.test(type) && `spent ${amountIn(event, 'spent')}`,
    (p.limitMinor ?? (type.startsWith('budget.') ? p.limit : null)) != null &&
      `limit ${amountIn(event, 'limit')}${p.resetEvery ? perPeriod(p) : ''}`,
    type === 'budget.key-limit-changed' && p.limit == null && 'default limit',
    p.softLimitMinor != null && `warning level ${amountIn(event, 'softLimit')}`,
    type.startsWith('barrier') && p.target != null && `${p.arrived ?? 0} of ${p.target} arrived`,
    p.outcome && String(p.outcome).toLowerCase(),
    shorten(p.error ?? p.reason ?? '', ERROR_LENGTH),
  ];
  return parts.filter(Boolean).join(', ');
}

/** The type of an application's event, marked so that it cannot pass for one of the cluster's. */
export const applicationType = (type) =>
  h`<span class="tag" title="Emitted by the application">app</span> <code>${type}</code>`;

export const eventRow = (event) => {
  const [kind, url] = [kindOf(event), urlOf(event)];
  const shape = { take: 'swap', dec: 'mark', bad: 'lost', app: 'go' }[kind] ?? 'wait';
  const about = subject(event);
  const [type, details] = kind === 'app'
    ? [applicationType(event.type), id(shorten(JSON.stringify(event.payload.data), DATA_LENGTH))]
    : [h`<code>${event.type}</code>`, summary(event)];
  return h`<li class="ev ${kind}" data-key="${event.eventId}">${time(event.createdAt)}<span class="g">${icon(
    shape,
  )}</span><div>${type} <b>${url ? link(url, about) : about}</b> <span>${details}</span></div>${
    event.scopeId
      ? link(to('runs', event.scopeId), nearestRunName(event.scopeId), 'mut run')
      : h`<span class="run"></span>`
  }<details><summary aria-label="Show event JSON"></summary>${
    kind !== 'app' && h`<p>${withCode(capitalize(MEANINGS[event.type] ?? event.type))}.</p>`}<pre>${
    JSON.stringify(event, null, 1)}</pre></details></li>`;
};
