// Utilization gauges. Each resource has its own style: slots for a pool, a bar for a quota's current window, and a
// stacked bar of spent and reserved amounts for a budget.
import { left } from '../../lib/clock.js';
import { amountOf, budgetShare, num, pluralize, shorten } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { bar, emptyState, link, mut, slots, to } from '../common/widgets.js';

const windows = { 1: 'second', 60: 'minute', 3600: 'hour', 86400: 'day' };
export const perWindow = (quota) => windows[quota.windowSeconds] ?? `${quota.windowSeconds} s`;
export const inCooldown = (quota) => Boolean(quota.cooldownUntil);
/** A meter without a rate limit has a quota that only carries its pauses after a 429. It matters only during one. */
export const isIdleCooldown = (quota) =>
  quota.name.endsWith(':cooldown') && quota.unitsLimit === 1e6 && !inCooldown(quota) && !quota.waiting;
export const debtOf = (quota) => Math.max(0, quota.consumed - quota.unitsLimit);
/** The number of keys of a pool or quota, as a clause. Their usage is not in its other fields. */
export const keyCount = ({ keys }) => keys > 0 && `, ${pluralize(keys, 'key')}`;
/** The number of a split budget's keys that are at their cap, as a clause. */
export const atCapCount = ({ keysAtCap }) => keysAtCap > 0 && h`, <b class="warnt">${num(keysAtCap)} at cap</b>`;
/** Whether a budget has a total for each run or tag value. Only its keys can then be compared with a limit. */
export const isSplit = (budget) => Boolean(budget.perRun || budget.byTag);
export const nearlySpent = (budget) => !isSplit(budget) && budgetShare(budget, 'spent', 'reserved') > 90;
/** What a budget's limit applies to, as a clause such as " per month by customer". */
export const perPeriod = ({ perRun, resetEvery, byTag }) =>
  (perRun ? ' per run' : resetEvery === 'NEVER' ? '' : ` per ${resetEvery.toLowerCase()}`) +
  (byTag ? ` by ${byTag}` : '');
export const budgetLimit = (budget) => amountOf(budget, 'limit', budget.scale, budget.currency) + perPeriod(budget);

export const poolGauge = (pool) => slots(pool.unitsTotal, pool.unitsInUse, pool.waiting ? 'warn' : 'acc');
export const quotaGauge = (quota) =>
  bar(`${quota.consumed} of ${quota.unitsLimit} used in this window`, [
    Math.min(quota.consumed / quota.unitsLimit, 1) * 100,
    inCooldown(quota) || quota.waiting || debtOf(quota) ? 'warn' : 'acc',
  ]);
/** The gauge of a budget that is not split, or of one key. */
export function budgetGauge(budget) {
  const of = (field) => amountOf(budget, field);
  const reserved = Math.min(budgetShare(budget, 'reserved'), 100);
  return bar(
    `${of('spent')} spent, ${of('reserved')} reserved, ${of('available')} of ${of('limit')} ${
      budget.currency} available`,
    [Math.min(budgetShare(budget, 'spent'), 100 - reserved), nearlySpent(budget) || budget.atCap ? 'warn' : 'acc'],
    [reserved, 'res'],
  );
}
/** A split budget is drawn as its largest key, which a clause names. */
export const largestClause = (key) => (key ? `; ${shorten(key.name, 24)} spent ${amountOf(key, 'spent')}` : '');
export const largestGauge = (key) => (key ? budgetGauge(key) : bar('No key has spent anything'));

const waiting = (n) => n > 0 && `, ${pluralize(n, 'waiter')}`;
const small = (name, words, gauge) =>
  h`<li data-key="${name}">${link(to('capacity', { find: name }), name, 'key')}${mut(words)}${gauge}</li>`;
export const MOST = 6; // gauges of each kind

function budgetWords(budget) {
  const { largest, scale, currency } = budget;
  if (!isSplit(budget)) return `${amountOf(budget, 'available', scale, currency)} available${
    budget.resetsAt ? ` this ${budget.resetEvery.toLowerCase()}` : ''}`;
  return h`${budgetLimit(budget)}${budget.keysAtCap > 0 && keyCount(budget)}${atCapCount(budget)}${
    largestClause(largest)}`;
}

/** The most utilized pools, quotas and budgets, for the overview. A split budget needs `largest`, its largest key. */
export function gaugeSummary({ permits, allowances: all, budgets }) {
  const allowances = all.filter((quota) => !isIdleCooldown(quota));
  const full = (pool) => (pool.waiting ? 2 : 0) + pool.unitsInUse / pool.unitsTotal;
  const used = (quota) => (inCooldown(quota) ? 2 : 0) + (quota.waiting ? 1 : 0) + quota.consumed / quota.unitsLimit;
  const share = (total) => (total ? budgetShare(total, 'spent', 'reserved') : 0);
  const spent = (budget) => share(isSplit(budget) ? budget.largest : budget);
  const top = (things, by) => [...things].sort((a, b) => by(b) - by(a) || (a.name < b.name ? -1 : 1)).slice(0, MOST);
  if (!permits.length && !allowances.length && !budgets.length) return emptyState('No pools, quotas or budgets yet.');
  return h`<ul class="mini">${top(permits, full).map((pool) =>
    small(pool.name, h`${pool.unitsInUse} of ${pool.unitsTotal} in use${keyCount(pool)}${waiting(pool.waiting)}`,
      poolGauge(pool)),
  )}${top(allowances, used).map((quota) =>
    small(
      quota.name,
      inCooldown(quota)
        ? h`cooldown ends in ${left(quota.cooldownUntil)}${waiting(quota.waiting)}`
        : h`${quota.consumed} of ${quota.unitsLimit} per ${perWindow(quota)}${keyCount(quota)}${
          waiting(quota.waiting)}`,
      quotaGauge(quota),
    ),
  )}${top(budgets, spent).map((budget) =>
    small(budget.name, h`${budgetWords(budget)}${waiting(budget.waiting)}`,
      isSplit(budget) ? largestGauge(budget.largest) : budgetGauge(budget)),
  )}</ul>`;
}
