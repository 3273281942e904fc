// Rows for waiters on pools, quotas, budgets, claims and barriers: the resource, its holders and the queue position.
import { ago, left } from '../../lib/clock.js';
import { amountOf, joinNames, num, pluralize } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { keyName, runName } from '../../lib/names.js';
import { budgetUrl } from '../limits/budget_keys.js';
import { icon, link, to } from '../common/widgets.js';

const holders = (waiter) =>
  waiter.heldBy?.length
    ? h`, held by ${joinNames(waiter.heldBy.map((held) => held.holder + (held.units > 1 ? ` (${held.units})` : '')))}`
    : '';
const position = (waiter) => (waiter.position ? h`; queue position ${waiter.position}` : '');

const DESCRIPTIONS = {
  pool: (w) => {
    if (w.state === 'SIGNALED')
      return h`has ${pluralize(w.units, 'unit')} of pool ${capacity(w.permit)} reserved but not yet acquired`;
    const full = w.of != null && h`: ${w.free} of ${w.of} available`;
    return h`is waiting for ${pluralize(w.units, 'unit')} of pool ${capacity(w.permit)}${full}${holders(w)}${
      position(w)}`;
  },
  quota: (w) => {
    const cooldown = w.until && h`: cooldown ends in ${left(w.until)}`;
    const short = !w.until && w.of != null && h`: ${w.free} of ${w.of} remaining in this window${
      w.debt && `, and a debt of ${num(w.debt)}`}`;
    return h`is waiting for ${pluralize(w.units, 'unit')} of quota ${capacity(w.allowance)}${
      cooldown || short}${position(w)}`;
  },
  budget: (w) => h`is waiting for ${amountOf(w, 'amount', 0, w.currency)} of budget ${budgetLink(w)}: ${
    amountOf(w, 'available')} available, ${amountOf(w, 'reserved')} reserved${position(w)}`,
  claim: (w) => h`is waiting for claim ${link(to('claims', w.scopeId, w.key), w.key)}${holders(w)}${position(w)}`,
  barrier: (w) => h`at barrier ${w.name ?? w.barrierId}: ${w.arrived} of ${w.target} arrived, ${w.missing} remaining`,
};
const capacity = (name) => link(to('capacity'), name);
const budgetLink = ({ budget, budgetId, key }) =>
  link(budgetUrl(budgetId, key), key ? budget.replace(`[${key}]`, () => `[${keyName(key)}]`) : budget);

/** All waiters in a response from `/ops/waits` or `/ops/runs`, oldest first. */
export function waitersOf(response) {
  const { waiting: pool, waitingAllowances: quota, waitingBudgets: budget, waitingClaims: claim } = response;
  const kinds = { pool, quota, budget, claim };
  const found = Object.entries(kinds).flatMap(([kind, waiters]) =>
    (waiters ?? []).map((waiter) => ({ kind, ...waiter })));
  for (const barrier of response.waitingBarriers ?? []) {
    const who = barrier.arrivalKeys?.length
      ? joinNames(barrier.arrivalKeys)
      : pluralize(barrier.arrived, 'participant');
    const waiterId = barrier.barrierId;
    found.push({
      kind: 'barrier',
      waiterId,
      holder: who,
      since: barrier.lastArrivalAt,
      plural: barrier.arrived > 1,
      ...barrier,
    });
  }
  return found.sort((a, b) => ((a.since ?? '') < (b.since ?? '') ? -1 : 1));
}

export const waiterRow = (w, from) =>
  h`<li class="row" data-key="${w.waiterId}"><span class="g">${icon('wait')}</span><p><b>${w.holder}</b> ${
    w.kind === 'barrier' && (w.plural ? 'are waiting ' : 'is waiting ')
  }${DESCRIPTIONS[w.kind](w)}.${w.scopeId !== from && h` <span class="mut">${runName(w.scopeId)}</span>`}</p><span
    class="when">${ago(
    w.since,
  )}</span></li>`;
