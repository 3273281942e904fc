// Spending tables: money, calls and tokens by model, run or tag, for a budget or for a run.
import { amountOf, capitalize, joinNames, num, pluralize } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { nameAndKey } from '../../lib/names.js';
import { scan } from '../../lib/scan.js';
import { banner, emptyState, link, mut, table, to } from '../common/widgets.js';

const ROWS_SHOWN = 10;
const MODEL_PAGES_MAX = 3;
const RUNS_MAX = 200; // with more, a summary links to the spending page instead of ranking them
const COUNTS = ['calls', 'inputTokens', 'outputTokens'];
const PLACES = 21; // 12 below the smallest minor unit
const LABELS = {
  PURGED_RUNS: 'Purged runs',
  NO_MODEL: 'No model',
  OTHER_MODELS: 'Other models',
  NO_TAG: 'Without this tag',
  IDLE_TAGS: 'Values not charged recently',
  UNTRACKED: 'Not itemized',
};

const placesOf = (amount) => amount.split('.')[1] ?? '';
const exact = (amount) => BigInt(amount.split('.')[0] + placesOf(amount).padEnd(PLACES, '0'));

/** Add decimal amounts exactly. */
export function add(amounts) {
  const places = Math.max(...amounts.map((amount) => placesOf(amount).length));
  const total = amounts.reduce((all, amount) => all + exact(amount), 0n) / 10n ** BigInt(PLACES - places);
  const digits = String(total < 0 ? -total : total).padStart(places + 1, '0');
  return (total < 0 ? '-' : '') + (places ? `${digits.slice(0, -places)}.${digits.slice(-places)}` : digits);
}
const priceListsOf = (rows) => [...new Set(rows.flatMap((row) => row.priceLists ?? []))].sort();

/** The sum of rows of one budget, with the other fields of the first. One call can be charged to several budgets, so
 *  rows of different budgets are never added. */
function sum(rows) {
  const [amount, estimated] = ['amount', 'estimated'].map((field) => add(rows.map((row) => row[field] ?? '0')));
  const counts = Object.fromEntries(COUNTS.map((name) => [name, rows.reduce((all, row) => all + row[name], 0)]));
  const priceLists = priceListsOf(rows);
  return { ...rows[0], ...counts, amount, estimated: exact(estimated) ? estimated : null, priceLists };
}

const keyOf = (row) => `${row.budgetId}-${row.kind}-${row.scopeId ?? row.name}`;
function groupBy(rows, key) {
  const groups = new Map();
  for (const row of rows) groups.get(key(row))?.push(row) ?? groups.set(key(row), [row]);
  return groups;
}

/** Add up the rows that several pages have for one subject, and sort each budget's by amount. */
export function largestFirst(rows) {
  const merged = [...groupBy(rows, keyOf).values()].map(sum).map((row) => [exact(row.amount), row]);
  return [...groupBy(merged, ([, row]) => row.budgetId).values()]
    .flatMap((some) => some.sort(([a], [b]) => (a < b) - (a > b)).map(([, row]) => row));
}
const byBudget = (rows) => groupBy(largestFirst(rows), (row) => row.budgetId);

/** Fetch spending by model and by run, each by budget ID. `partial` is set if the models are incomplete. There are no
 *  runs if there are too many. query: filters of `GET /spending`. */
export async function loadSpending(query = {}) {
  const [models, runs] = await Promise.all([
    scan('spending', 'spending', { ...query, by: 'model' }, Infinity, { requests: MODEL_PAGES_MAX }),
    scan('spending', 'spending', { ...query, by: 'run' }, RUNS_MAX, { requests: 1 }),
  ]);
  const partial = Boolean(models.cursor);
  return { models: byBudget(models.rows), runs: byBudget(runs.cursor ? [] : runs.rows), partial };
}

export const subjectText = (row) =>
  row.kind === 'RUN' ? [...row.ancestors, nameAndKey(row) || row.scopeId].join(' / ') : (row.name ?? LABELS[row.kind]);

function subject(row, tag) {
  if (row.kind === 'RUN') return link(to('runs', row.scopeId), subjectText(row));
  if (row.kind === 'TAG') return link(to('runs', { tag: `${tag}=${row.name}` }), row.name);
  return row.kind === 'MODEL' ? row.name : mut(LABELS[row.kind] ?? row.name);
}
const spent = (row) => amountOf(row, 'amount', 0, row.currency);
const estimated = (row) => amountOf(row, 'estimated', 0, row.currency);

/** Explain the estimates of these rows, and name their price lists. */
export function pricingNote(rows) {
  const [lists, estimates] = [priceListsOf(rows), rows.some((row) => row.estimated)];
  return (estimates || lists.length > 0) && h`<p class="note">${
    estimates && 'Estimated amounts are part of the spent ones, and may differ from the provider’s bill. '}${
    lists.length > 0 && `Priced with ${joinNames(lists, Infinity)}.`}</p>`;
}

const utc = (time) => time.slice(0, 16).replace('T', ' ').replace(' 00:00', '');

/** The period and total of each budget that resets, and a warning for each report that lacks something. */
export function periodNotes(ofPages) {
  const budgets = [...groupBy(ofPages, (period) => period.budgetId).values()];
  const periods = budgets.map((pages) => pages.at(-1));
  const changed = budgets.some((pages) => pages.some((page) => page.start !== pages[0].start));
  const dated = periods.filter((period) => period.end);
  const note = (period) => h`<p class="note period"><b>${period.budget}</b>: ${
    period.total && `${amountOf(period, 'total', 0, period.currency)} `}from ${
    period.start ? utc(period.start) : 'an unknown time'} until ${utc(period.end)} UTC.</p>`;
  return h`<div class="periods">${changed && banner('A period ended while this list was read. Reload the page.')}${
    periods.map((period) => period.incomplete && banner(`${capitalize(period.incomplete)}.`))}${
    dated.slice(0, ROWS_SHOWN).map(note)}${
    dated.length > ROWS_SHOWN && h`<p class="note">Choose a budget to see the period of any other.</p>`}</div>`;
}
export const OVERLAP = h`<p class="note">One call can be charged to several budgets, so their amounts can overlap.</p>`;

/** Options: `budgets` adds a column with each row's budget, and `tag` names the tag whose values the rows are.
 *  Estimates have a column only if there are any. Rows name their price lists only if these differ. */
export function spendingTable(title, rows, { budgets, tag } = {}) {
  const listsDiffer = priceListsOf(rows).length > 1;
  const lists = (row) => listsDiffer && row.priceLists?.map((name) => h`<small class="mut">${name}</small>`);
  const count = (name) => (row) => (row[name] ? num(row[name]) : '–');
  const columns = [
    [`~${title}`, (row) => h`${subject(row, tag)}${lists(row)}`],
    budgets && ['Budget', (row) => row.budget],
    ['#Spent', spent],
    rows.some((row) => row.estimated) && ['#Estimated', (row) => (row.estimated ? estimated(row) : '–')],
    ['#Calls', count('calls')],
    ['#Input tokens', count('inputTokens')],
    ['#Output tokens', count('outputTokens')],
  ].filter(Boolean);
  const cells = (row) => [keyOf(row), columns.map(([, cell]) => cell(row))];
  return table(columns.map(([heading]) => heading), rows.map(cells), 'spending');
}

/** The first rows, and the sum of the others. */
function abridged(rows) {
  const rest = rows.slice(ROWS_SHOWN);
  const others = rest.length ? [{ ...sum(rest), kind: 'REST', name: `${num(rest.length)} more` }] : [];
  return [...rows.slice(0, ROWS_SHOWN), ...others];
}

const partialNote = ({ partial }) =>
  partial && h`<p class="note">There is too much spending to add up here, so these figures are incomplete. See ${
    link(to('spending', { by: 'model' }), 'the totals of the space')}, or run <code>runstate spending</code>.</p>`;

/** The tables of one budget, and links to its full lists. A table is omitted if `wanted` rejects its rows. */
function tables(spending, budget, query = {}, wanted = () => true) {
  const shown = Object.entries({ Model: spending.models.get(budget), Run: spending.runs.get(budget) });
  const byTag = !query.run && h` · ${link(to('spending', { budget, by: 'tag' }), 'Spending by tag')}`;
  return h`${shown.map(([title, rows]) => rows && wanted(rows) && spendingTable(title, abridged(rows)))}${
    pricingNote(spending.models.get(budget) ?? [])}<p class="note">${
    link(to('spending', { budget, ...query }), 'Spending by run')}${byTag}</p>`;
}

/** A budget's spending in its current period, for the capacity page. */
export const budgetSpending = (spending, budgetId) =>
  spending && h`<div>${tables(spending, budgetId)}${partialNote(spending)}</div>`;

/** What a run and its descendants were charged, such as "0.39 USD". With several budgets, each total names its own. */
export function runTotals(spending) {
  const totals = [...(spending?.models.values() ?? [])].map(sum);
  return totals.map((total) => spent(total) + (totals.length > 1 ? ` of ${total.budget}` : ''));
}

/** A run's spending in each budget. The table of runs is omitted if it would list only this run. */
export function runSpending(spending, runId) {
  if (!spending.models.size) return partialNote(spending) || emptyState('Nothing was charged to a budget in this run.');
  return h`${[...spending.models].map(([budgetId, rows]) => {
    const total = sum(rows);
    return h`<div class="grp" data-key="${budgetId}"><p>${spending.partial && 'At least '}<b>${spent(total)}</b> of
      budget ${link(to('capacity', { find: total.budget }), total.budget)}, in ${pluralize(total.calls, 'call')}.${
      total.estimated && ` Of that, ${estimated(total)} is estimated.`}</p>${
      tables(spending, budgetId, { run: runId, period: 'all' }, (some) => some.some((row) => row.scopeId !== runId))
    }</div>`;
  })}${spending.models.size > 1 && OVERLAP}${partialNote(spending)}`;
}
