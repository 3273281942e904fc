// How much is left of what the swarm shares. Pools are slots, quotas a bar a window, budgets spent and reserved: three
// different things look different.
import { left } from '../lib/clock.js';
import { amountOf, budgetShare, many } from '../lib/format.js';
import { h } from '../lib/html.js';
import { bar, link, mut, nothing, slots, to } from './widgets.js';

const windows = { 1: 'second', 60: 'minute', 3600: 'hour', 86400: 'day' };
export const perWindow = (quota) => windows[quota.windowSeconds] ?? `${quota.windowSeconds} s`;
export const cools = (quota) => Boolean(quota.cooldownUntil);
export const nearlySpent = (budget) => budgetShare(budget, 'spent', 'reserved') > 90;

export const poolLevel = (pool) => slots(pool.unitsTotal, pool.unitsInUse, pool.waiting ? 'warn' : 'acc');
export const quotaLevel = (quota) =>
  bar(`${quota.consumed} of ${quota.unitsLimit} used in this window`, [
    (quota.consumed / quota.unitsLimit) * 100,
    cools(quota) || quota.waiting ? 'warn' : 'acc',
  ]);
export function budgetLevel(budget) {
  const of = (field) => amountOf(budget, field);
  const reserved = budgetShare(budget, 'reserved');
  return bar(
    `${of('spent')} spent, ${of('reserved')} reserved, ${of('available')} left of ${of('limit')} ${budget.currency}`,
    [Math.min(budgetShare(budget, 'spent'), 100 - reserved), nearlySpent(budget) ? 'warn' : 'acc'],
    [reserved, 'res'],
  );
}

const waiting = (n) => n > 0 && `, ${many(n, 'waits', 'wait')}`;
const small = (name, words, level) =>
  h`<li data-key="${name}">${link(to('capacity'), name, 'key')}${mut(words)}${level}</li>`;
const MOST = 6;

/** The few of each kind that are nearest to their end. */
export function shortLevels({ permits, allowances, budgets }) {
  const full = (pool) => (pool.waiting ? 2 : 0) + pool.unitsInUse / pool.unitsTotal;
  const used = (quota) => (cools(quota) ? 2 : 0) + (quota.waiting ? 1 : 0) + quota.consumed / quota.unitsLimit;
  const spent = (budget) => budgetShare(budget, 'spent', 'reserved');
  const top = (things, by) => [...things].sort((a, b) => by(b) - by(a) || (a.name < b.name ? -1 : 1)).slice(0, MOST);
  if (!permits.length && !allowances.length && !budgets.length) return nothing('No pools, quotas or budgets yet.');
  return h`<ul class="mini">${top(permits, full).map((pool) =>
    small(pool.name, h`${pool.unitsInUse} of ${pool.unitsTotal} held${waiting(pool.waiting)}`, poolLevel(pool)),
  )}${top(allowances, used).map((quota) =>
    small(
      quota.name,
      cools(quota)
        ? h`cools down ${left(quota.cooldownUntil)}${waiting(quota.waiting)}`
        : h`${quota.consumed} of ${quota.unitsLimit} per ${perWindow(quota)}${waiting(quota.waiting)}`,
      quotaLevel(quota),
    ),
  )}${top(budgets, spent).map((budget) =>
    small(budget.name, `${amountOf(budget, 'available', budget.scale, budget.currency)} left`, budgetLevel(budget)),
  )}</ul>`;
}
