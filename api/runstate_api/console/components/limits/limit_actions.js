// Actions that change or delete a pool, quota or budget, and the buttons that start them.
import { at, change, get } from '../../lib/api.js';
import { amountOf, budgetSum, minor, money, num, pluralize } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { loadBudgets } from '../../lib/names.js';
import { confirmAction } from '../common/dialog.js';
import { budgetLimit, isSplit, perWindow } from './gauges.js';
import { button } from '../common/widgets.js';

const WINDOW_SECONDS_MAX = 86400;
const PERIODS = [['NEVER', 'Never'], ['DAY', 'Every day'], ['WEEK', 'Every week'], ['MONTH', 'Every month']];
const KINDS = {
  pool: { path: 'permits', action: 'changePool', lost: () => 'Its size is deleted.' },
  quota: { path: 'allowances', action: 'changeQuota', lost: () => 'Its settings, usage and cooldown are deleted.' },
  budget: {
    path: 'budgets',
    action: 'changeBudget',
    lost: (one) => `Its limit${isSplit(one) ? ', its keys' : ''} and its record of ${
      amountOf(one, 'spent', one.scale, one.currency)} spent are deleted.`,
  },
};

/** The buttons of a resource. kind: a key of KINDS. uses: what prevents its deletion, from `/ops/uses`. */
export function limitButtons(kind, id, uses = []) {
  const isUsed = uses.length > 0;
  return h`<div class="acts">${button(KINDS[kind].action, 'Change limit…', '', [id], 'resource_config')}${
    !isUsed && button('deleteLimit', 'Delete…', 'danger', [kind, id], 'resource_config')}</div>${
    isUsed && h`<p class="note">Cannot be deleted: ${uses.join('; ')}.</p>`}`;
}

/** The button that gives a key of a split budget its own limit, and the one that removes that. */
export function keyButtons(budgetId, { key, name, overridden }) {
  const args = [budgetId, key, name];
  return h`<div class="acts">${button('changeKeyLimit', 'Set limit…', '', args, 'resource_config')}${
    overridden && button('resetKeyLimit', 'Use default…', '', args, 'resource_config')}</div>`;
}

const EFFECT_ON_PROGRAMS =
  'Workers need no restart. Programs that declare the old limit use the new one and log a warning, ' +
  'unless they call ensure, which fails on any difference.';

const confirmChange = (kind, name, what, fields, run) =>
  confirmAction({
    title: `Change the limit of ${kind} ${name}`,
    what: [...what, EFFECT_ON_PROGRAMS],
    fields,
    verb: 'Change limit',
    keep: 'Cancel',
    safe: true,
    run: async (texts, key) => `Limit of ${name} changed to ${await run(texts, key)}.`,
  });

const count = (text) => Number(minor(text, 0));
const countField = (label, value, most = Number.MAX_SAFE_INTEGER) => ({
  label,
  value,
  check: (text) => {
    if (count(text) > most) return `${label}: enter at most ${num(most)}.`;
    return count(text) >= 1 ? null : `${label}: enter a whole number of at least 1.`;
  },
});

async function changePool(poolId) {
  const { name, unitsTotal, unitsInUse } = await get(at`permits/${poolId}`);
  const what = [
    `The pool has ${pluralize(unitsTotal, 'unit')}, with ${num(unitsInUse)} in use.`,
    'If you lower the limit, holders keep their units. Waiters that need more than the new limit are cancelled.',
  ];
  confirmChange('pool', name, what, [countField('Units', unitsTotal)], async ([units], key) => {
    const pool = await change('PATCH', at`permits/${poolId}`, { units: count(units) }, key);
    return pluralize(pool.unitsTotal, 'unit');
  });
}

async function changeQuota(quotaId) {
  const quota = await get(at`allowances/${quotaId}`);
  const rate = (one) => `${num(one.unitsLimit)} per ${perWindow(one)}`;
  const what = [`The current limit is ${rate(quota)}, with ${num(quota.consumed)} used in this window.`];
  const fields = [
    countField('Units per window', quota.unitsLimit),
    countField('Window in seconds', quota.windowSeconds, WINDOW_SECONDS_MAX),
  ];
  confirmChange('quota', quota.name, what, fields, async ([units, seconds], key) => {
    const body = { unitsLimit: count(units), windowSeconds: count(seconds) };
    return rate(await change('PATCH', at`allowances/${quotaId}`, body, key));
  });
}

/** A field for an amount of a budget. `value` and the first argument of `check` are minor units. */
const amountField = ({ scale }, label, value, check = () => null) => ({
  label,
  value: money(value, scale).replaceAll('\u202f', ''),
  check: (text, texts) => {
    if (minor(text, scale) !== null) return check(BigInt(minor(text, scale)), texts);
    return scale ? `Enter an amount with at most ${pluralize(scale, 'decimal place')}.` : 'Enter a whole number.';
  },
});

async function changeBudget(budgetId) {
  const budget = await get(at`budgets/${budgetId}`);
  const { name, scale, currency } = budget;
  const amount = (value) => money(value, scale, currency);
  const unit = 10n ** BigInt(12 - scale);
  const committed = (budgetSum(budget, 'spent', 'reserved') + unit - 1n) / unit;
  const tooLow = (value) => !isSplit(budget) && value < committed && value < BigInt(budget.limitMinor);
  const what = [
    `The current limit is ${budgetLimit(budget)}.`,
    isSplit(budget)
      ? 'The new limit applies to each key that has no limit of its own, even if the key has already spent more.'
      : `A lower limit must cover the ${amount(committed)} already spent or reserved.`,
    'Jobs blocked by this budget start as soon as enough is available.',
    'Spending that reaches the warning level emits an event, and blocks nothing.',
  ];
  const fields = [
    amountField(budget, `New limit in ${currency}`, budget.limitMinor, (value) =>
      tooLow(value) ? `Enter at least the ${amount(committed)} already spent or reserved.` : null),
    amountField(budget, `Warning level in ${currency} (0 for none)`, budget.softLimitMinor ?? 0, (value, [limit]) =>
      value > BigInt(minor(limit, scale)) ? 'The warning level must not exceed the limit.' : null),
    !budget.perRun && { label: 'Reset spending (UTC)', value: budget.resetEvery, options: PERIODS },
  ];
  confirmChange('budget', name, what, fields.filter(Boolean), async ([limit, soft, resetEvery], key) => {
    const body = { limitMinor: minor(limit, scale), softLimitMinor: minor(soft, scale), resetEvery };
    return budgetLimit(await change('PATCH', at`budgets/${budgetId}`, body, key));
  });
}

/** Confirm a new limit for one key. view: the budget as that key sees it. limitOf(texts): minor units, or null. */
function confirmKeyLimit(view, name, dialog, limitOf) {
  const amount = (row, field) => amountOf(row, field, view.scale, view.currency);
  confirmAction({
    ...dialog,
    what: [
      `${name} has spent ${amount(view, 'spent')} and reserved ${amount(view, 'reserved')} of ${
        view.overridden ? 'its own' : 'the default'} limit of ${amount(view, 'limit')}.`,
      dialog.what,
      'If the key has already spent its new limit, its further calls are refused.',
    ],
    keep: 'Cancel',
    safe: true,
    run: async (texts, key) => {
      const body = { key: view.key, limitMinor: limitOf(texts) };
      const row = await change('POST', at`budgets/${view.id}/key-limit`, body, key);
      return `Limit of ${name} in ${view.name} changed to ${amount(row, 'limit')}.`;
    },
  });
}

async function changeKeyLimit(budgetId, key, name) {
  const view = await get(at`budgets/${budgetId}`, { key });
  const dialog = {
    title: `Set the limit of ${name} in budget ${view.name}`,
    what: `The key keeps this limit when the budget’s limit changes.${
      view.softLimitMinor ? ' Its warning level keeps its proportion to the limit.' : ''}`,
    fields: [amountField(view, `New limit in ${view.currency}`, minor(view.limit, view.scale))],
    verb: 'Set limit',
  };
  confirmKeyLimit(view, name, dialog, ([limit]) => minor(limit, view.scale));
}

async function resetKeyLimit(budgetId, key, name) {
  const [view, budgets] = await Promise.all([get(at`budgets/${budgetId}`, { key }), loadBudgets()]);
  const dialog = {
    title: `Use the default limit for ${name} in budget ${view.name}?`,
    what: `It gets the default limit of ${budgetLimit(budgets.find((budget) => budget.id === budgetId))}.`,
    verb: 'Use default',
  };
  confirmKeyLimit(view, name, dialog, () => null);
}

async function deleteLimit(kind, id) {
  const path = at`${KINDS[kind].path}/${id}`;
  const resource = await get(path);
  confirmAction({
    title: `Delete ${kind} ${resource.name}?`,
    what: [
      `${KINDS[kind].lost(resource)} This cannot be undone.`,
      `A program that declares the ${kind} with its settings creates it again. One that only names it fails.`,
    ],
    type: resource.name,
    verb: `Delete ${kind}`,
    keep: 'Cancel',
    run: async (_, key) => {
      await change('DELETE', path, undefined, key);
      return `Deleted ${kind} ${resource.name}.`;
    },
  });
}

export const limitActions = { changePool, changeQuota, changeBudget, changeKeyLimit, resetKeyLimit, deleteLimit };
