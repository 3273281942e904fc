// Spending page: what budgets were charged, by run, model or tag, with filters and paging.
import { capitalize } from '../lib/format.js';
import { h } from '../lib/html.js';
import { budgetOf, loadBudgets, loadRuns, runName } from '../lib/names.js';
import { contains, scan } from '../lib/scan.js';
import { choiceFilter, filters, orRejected, pageOf, scanned, textFilter } from '../components/common/lists.js';
import {
  largestFirst, OVERLAP, periodNotes, pricingNote, spendingTable, subjectText,
} from '../components/limits/spending.js';
import { banner, button, crumbs, emptyState, head, link, to, withCode } from '../components/common/widgets.js';

const PAGE = 50;
const TOTALS_MAX = 10000; // rows by model or tag that are read, to sort them by amount
const BUDGETS_LISTED = 100;
const TITLES = { run: 'Run', model: 'Model', tag: 'Tag' };

/** Turn the error for a previous period that the cluster does not have into a result. */
function orMissing(error) {
  if (error.code !== 'CONFLICT') throw error;
  return { rows: [], missing: error.message };
}

async function load(_, { by = 'run', tag, budget, run, period, find: text, cursor }) {
  const [budgets] = await Promise.all([loadBudgets(), loadRuns([run])]);
  const query = { by, budgetId: budget, scopeId: run, period, tag: by === 'tag' ? tag : null };
  const read = () =>
    by === 'run'
      ? scan('spending', 'spending', { ...query, cursor }, PAGE, { text, textOf: subjectText })
      : scan('spending', 'spending', query, TOTALS_MAX, { requests: TOTALS_MAX / 1000 });
  const found = by === 'tag' && !tag ? { rows: [] } : await orRejected(read()).catch(orMissing);
  return { by, tag, budgets, found };
}

function list({ by, tag, found }, query) {
  const title = by === 'tag' ? tag : TITLES[by];
  const render = (rows) => h`${spendingTable(title, rows, { budgets: !query.budget, tag })}${pricingNote(rows)}${
    rows.some((row) => row.budgetId !== rows[0].budgetId) && OVERLAP}`;
  if (by === 'tag' && !tag) return emptyState('Enter the name of a tag, such as customer.');
  if (found.missing) return banner(withCode(`${capitalize(found.missing)}.`));
  if (by === 'run' || found.rejected) return scanned(found, query, render, 'No matching charges.');
  const matching = largestFirst(found.rows).filter((row) => contains(subjectText(row), query.find ?? ''));
  const { rows, pager } = pageOf(matching, PAGE, query, 'page');
  return h`${found.cursor && h`<p class="note">These figures are incomplete. Choose a budget, or run
    <code>runstate spending</code> for all of them.</p>`}${
    rows.length ? render(rows) : emptyState('No matching charges.')}${pager}`;
}

function show(data, _, query) {
  const groups = [['', 'Run'], ['model', 'Model'], ...(query.run ? [] : [['tag', 'Tag']])];
  const periods = [['', 'Current'], ['previous', 'Previous'], ['all', 'All']];
  const budgets = new Set([query.budget, ...data.budgets.slice(0, BUDGETS_LISTED).map((budget) => budget.id)]);
  const choices = [...budgets].filter(Boolean).map((id) => [id, budgetOf(id)?.name ?? id]);
  const sub = h`What budgets were charged${query.run && h` in ${link(to('runs', query.run), runName(query.run))}`}, ${
    data.by === 'run' ? 'newest run' : 'largest amount'} first for each budget.`;
  return h`${crumbs(link(to('capacity'), 'Capacity'))}
${head('Spending', sub, query.run && button('query', 'Show all runs', '', ['run', '']))}
${filters(
    'Filter spending',
    choiceFilter('Group by', 'by', query, groups),
    query.by === 'tag' && textFilter('Tag name', 'tag', query, 'customer'),
    choiceFilter('Budget', 'budget', query, [['', 'All'], ...choices]),
    choiceFilter('Period', 'period', query, periods),
    textFilter('Search', 'find', query, 'Name, key or value'),
  )}
${periodNotes(data.found.periods ?? [])}
${list(data, query)}`;
}

export const spending = { title: () => 'Spending', load, show };
