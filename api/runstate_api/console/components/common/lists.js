// Filters and paging for long lists. Both are kept in the URL's query, so that a view can be shared and reloaded.
import { clock } from '../../lib/clock.js';
import { num } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { button, emptyState } from './widgets.js';

/** A form whose fields set the query parameters of the same names. */
export const filters = (label, ...fields) =>
  h`<form class="filters" data-filter role="search" aria-label="${label}">${fields}</form>`;

export const textFilter = (label, name, query, placeholder = '', type = 'search', value = query[name] ?? '') =>
  h`<label class="field" data-key="${name}">${label}<input name="${name}" type="${type}" value="${value}"
    data-value="${value}" placeholder="${placeholder}" autocomplete="off"></label>`;

/** The field shows local time. The URL has UTC. */
export function timeFilter(label, name, query) {
  const t = new Date(query[name] ?? NaN);
  const local = isNaN(t) ? '' : new Date(t - t.getTimezoneOffset() * 60000).toISOString().slice(0, 16);
  return textFilter(label, name, query, '', 'datetime-local', local);
}

/** options: [value, title]. The first is the default, and its value is empty. */
export const choiceFilter = (label, name, query, options) =>
  h`<label class="field" data-key="${name}">${label}<select name="${name}" aria-label="${label}"
    data-value="${query[name] ?? ''}">${options.map(([value, title]) =>
    h`<option value="${value}" ${value === query[name] && 'selected'}>${title}</option>`)}</select></label>`;

/** Turn the rejection of a filter or cursor into an empty result, so that the form stays on the page. */
export const orRejected = (scanning) =>
  scanning.catch((error) => {
    if (error.status !== 400) throw error;
    return { rows: [], rejected: error.message };
  });

/** A result of `scan`, newest first, with its paging buttons. render: draws the rows. none: the text without any. */
export function scanned({ rows, cursor, at, rejected }, query, render, none) {
  const empty = rejected
    ? `Invalid filter: ${rejected}.`
    : cursor ? 'No matches so far. Older records have not been searched.' : query.cursor ? 'No older matches.' : none;
  return h`${rows.length ? render(rows) : emptyState(empty)}<p class="pager" data-key="pager">${
    query.cursor && button('query', 'Newest', '', ['cursor', ''])}${
    cursor && button('query', 'Older', '', ['cursor', cursor])}${
    at && h`<span class="mut">As of ${clock(at)}.</span>${button('retry', 'Search again', 'quiet')}`}</p>`;
}

/** Cut one page out of a list that is loaded. name: the query parameter with the page's number.
 *  partial: whether the list continues beyond `all`. */
export function pageOf(all, size, query, name, partial = false) {
  const last = Math.max(1, Math.ceil(all.length / size));
  const page = Math.min(last, Math.max(1, parseInt(query[name]) || 1));
  const rows = all.slice((page - 1) * size, page * size);
  const pager = last > 1 && h`<p class="pager" data-key="pager">${
    page > 2 && button('query', 'First', '', [name, 1])}${
    page > 1 && button('query', 'Previous', '', [name, page - 1])}${
    page < last && button('query', 'Next', '', [name, page + 1])}${
    page < last - 1 && !partial && button('query', 'Last', '', [name, last])}<span class="mut">${
    num((page - 1) * size + 1)} to ${num((page - 1) * size + rows.length)} of ${num(all.length)}${
    partial && '+'}</span></p>`;
  return { rows, pager };
}
