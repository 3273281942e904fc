// The keys of a split budget: its largest keys, those at their cap, the search for one key, and a run's own totals.
// Each key has the budget's limit. The budget's own amounts are sums over its keys, and are never compared with it.
import { at, find, get } from '../../lib/api.js';
import { amountOf, budgetSum, num } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { budgetOf, loadBudgets } from '../../lib/names.js';
import { budgetGauge, isSplit, MOST } from './gauges.js';
import { keyButtons } from './limit_actions.js';
import { filters, orRejected, textFilter } from '../common/lists.js';
import { emptyState, link, mut, table, to } from '../common/widgets.js';

const KEYS_SHOWN = 10;
const AT_CAP_SHOWN = 20;
const RUN_BUDGETS_MAX = 10; // a run's page reads no more totals than this

/** The query parameter with the key that is searched in a budget. */
const searchOf = (budgetId) => `key-${budgetId}`;
/** The URL of a budget on the capacity page, with one of its keys if that is given. */
export const budgetUrl = (budgetId, key) => to('capacity', { find: budgetId, [searchOf(budgetId)]: key });

/** Fetch some of a budget's keys. Each row also gets the budget's currency, so that it can be drawn like a budget. */
async function fetchKeys(budget, query) {
  const page = await find(at`budgets/${budget.id}/keys`, query);
  const rows = (page?.keys ?? []).map((row) => ({ ...row, currency: budget.currency }));
  return { rows, more: Boolean(page?.nextCursor) };
}
const largestKeys = (budget, limit = KEYS_SHOWN) => fetchKeys(budget, { order: 'spent', limit });

/** Prepare budgets for `gaugeSummary`. Of the split ones, it keeps those with the most keys, and adds `largest`. */
export async function withLargestKeys(budgets) {
  const split = budgets.filter(isSplit).sort((a, b) => (b.keys ?? 0) - (a.keys ?? 0)).slice(0, MOST);
  const withKey = async (budget) => ({ ...budget, largest: (await largestKeys(budget, 1)).rows[0] });
  return [...budgets.filter((budget) => !isSplit(budget)), ...(await Promise.all(split.map(withKey)))];
}

/** Fetch the row of one key, which may be unused. Returns null if the budget was deleted. */
async function oneKey(budget, key, name = key) {
  const view = await find(at`budgets/${budget.id}`, { key });
  if (!view) return null;
  const { limit, spent, reserved, available, overridden, atCap, currency } = view;
  return { key, name, limit, spent, reserved, available, overridden, atCap, currency };
}

/** The runs with this ID, key or name that have their own total: those with a key, and top-level ones. */
async function runsFor(text) {
  const newest = async (filter) => (await get('scopes', { ...filter, order: 'newest', limit: KEYS_SHOWN })).scopes;
  const found = text.startsWith('scp_') ? [await find(at`scopes/${text}`)] : await newest({ key: text });
  return (found.length ? found : await newest({ name: text })).filter((run) => run && hasOwnTotal(run));
}
const hasOwnTotal = (run) => run.key != null || !run.parentId;

async function search(budget, text) {
  const keys = budget.perRun ? (await runsFor(text)).map((run) => [run.id, run.key ?? run.name ?? run.id]) : [[text]];
  return { rows: (await Promise.all(keys.map((key) => oneKey(budget, ...key)))).filter(Boolean) };
}

/** Fetch what `keyList` shows, as {largest, capped, found}. `found` is set if the query searches for a key. */
export async function loadKeys(budget, query) {
  const text = query[searchOf(budget.id)];
  const [largest, capped, found] = await Promise.all([
    largestKeys(budget),
    budget.keysAtCap ? fetchKeys(budget, { atCap: true, limit: AT_CAP_SHOWN }) : { rows: [] },
    text && orRejected(search(budget, text)),
  ]);
  return { largest, capped, found };
}

const isUnused = (row) => !row.overridden && !row.atCap && !budgetSum(row, 'spent', 'reserved');

function keyTable(budget, rows) {
  const url = (row) => (budget.perRun ? to('runs', row.key) : to('runs', { tag: `${budget.byTag}=${row.key}` }));
  const cells = (row) => [
    h`${link(url(row), row.name)}${row.overridden && h` <span class="tag">own limit</span>`}${
      row.atCap && h` <span class="tag warnt">at cap</span>`}${isUnused(row) && mut(' unused')}`,
    budgetGauge(row),
    ...['spent', 'reserved', 'available', 'limit'].map((field) => amountOf(row, field)),
    keyButtons(budget.id, row),
  ];
  const columns = [budget.perRun ? '~Run' : '~Key', 'Usage', '#Spent', '#Reserved', '#Available', '#Limit', '!Actions'];
  return table(columns, rows.map((row) => [row.key, cells(row)]), 'budget-keys');
}

/** A split budget's keys at their cap and its largest ones, or the result of the search, with the search field. */
export function keyList(budget, { largest, capped, found }, query) {
  const others = largest.rows.filter((row) => !capped.rows.some(({ key }) => key === row.key));
  const { rows, more, rejected } = found || { rows: [...capped.rows, ...others], more: largest.more };
  const atCap = capped.more ? `${num(capped.rows.length)} of the ${num(budget.keysAtCap)} keys` : 'The keys';
  const shown = `${capped.rows.length ? `${atCap} at their cap, and the` : 'The'} ${KEYS_SHOWN} largest keys.`;
  const none = found
    ? 'No run with this ID, key or name has its own total. Only top-level runs and runs with a key do.'
    : 'No key has spending or its own limit.';
  const hint = budget.perRun ? 'Exact key, name or ID of a run' : `Exact value of the tag ${budget.byTag}`;
  return h`<div>${filters(`Keys of ${budget.name}`, textFilter('Find a key', searchOf(budget.id), query, hint))}${
    rows.length ? keyTable(budget, rows) : emptyState(rejected ? `Invalid key: ${rejected}.` : none)}${
    more && h`<p class="note">${shown} <code>runstate limits keys</code> lists more.</p>`
  }</div>`;
}

/** Fetch a run's own totals, as [budget, row], in those of these budgets that are split by run. */
export async function loadRunKeys(run, budgetIds) {
  if (!hasOwnTotal(run)) return [];
  if (!budgetIds.every(budgetOf)) await loadBudgets();
  const budgets = budgetIds.map(budgetOf).filter((budget) => budget?.perRun).slice(0, RUN_BUDGETS_MAX);
  const totals = await Promise.all(budgets.map(async (budget) => [budget, await oneKey(budget, run.id)]));
  return totals.filter(([, row]) => row && !isUnused(row));
}

/** The result of `loadRunKeys`, as gauges that link to the run's key on the capacity page. */
export const runKeys = (totals) =>
  totals.length > 0 && h`<ul class="mini run-budgets" aria-label="Budgets of this run">${totals.map(([budget, row]) =>
    h`<li data-key="${budget.id}">${link(budgetUrl(budget.id, row.key), budget.name, 'key')}${
      mut(`${amountOf(row, 'spent')} of ${amountOf(row, 'limit', 0, row.currency)} spent in this run`)}${
      budgetGauge(row)}</li>`)}</ul>`;
