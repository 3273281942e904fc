// Small shared widgets. A status always has an icon and a label, so it never depends on colour alone.
import { hasPermission } from '../../lib/api.js';
import { h } from '../../lib/html.js';

export const icon = (name) => h`<svg class="i" aria-hidden="true"><use href="#i-${name}"/></svg>`;

const STATES = {
  ACTIVE: 'run acc', RUNNING: 'run acc', HELD: 'run acc', LEASED: 'run acc',
  PENDING: 'wait', WAITING: 'wait', READY: 'wait', OPEN: 'wait', ARMED: 'wait', SEALED: 'wait', POSTPONED: 'pause',
  SUCCEEDED: 'ok', COMPLETED: 'ok', DONE: 'ok', RELEASED: 'ok', ACKED: 'ok',
  FAILED: 'bad bad', DEAD: 'bad bad', LOST: 'lost bad',
  CANCELLED: 'off', EXPIRED: 'off', REVOKED: 'off bad',
  STUCK: 'warn warn', DECLINED: 'warn warn', LATE: 'warn warn', PAUSED: 'pause warn',
  DECIDED: 'mark', FIRED: 'mark',
};
/** The word for a state. The API calls a paused job POSTPONED, and its PAUSED is the state of a queue. */
export const stateWord = (name) => (name === 'POSTPONED' ? 'paused' : name.toLowerCase());
export const state = (name, word = stateWord(name)) => {
  const [shape, colour] = (STATES[name] ?? 'wait').split(' ');
  return h`<span class="st ${colour}">${icon(shape)}${word}</span>`;
};

/** The URL of a view. The last part can be an object with its query, of which empty values are omitted. */
export function to(...parts) {
  const query = Object.entries(typeof parts.at(-1) === 'object' ? parts.pop() : {}).filter(([, value]) => value);
  return `#/${parts.map(encodeURIComponent).join('/')}${query.length ? `?${new URLSearchParams(query)}` : ''}`;
}
export const link = (href, text, cls = '') => h`<a href="${href}" class="${cls}">${text}</a>`;
export const id = (text) => h`<span class="id">${text}</span>`;
export const mut = (text) => h`<span class="mut">${text}</span>`;
/** A quoted name, or a command between backticks. A backtick within quotes belongs to a name. */
const NAME_OR_COMMAND = /((?<!\w)(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")|`(?:'[^']*'|"[^"]*"|[^`'"])*`)/;
/** A message of the server, with its commands as code. */
export const withCode = (text) =>
  text
    .split(NAME_OR_COMMAND)
    .map((part, i) => (i % 2 && part[0] === '`' ? h`<code>${part.slice(1, -1)}</code>` : part));
/** A run's tags, each as a link to the runs that have it. */
export const tagLinks = (tags) =>
  Object.entries(tags).map((tag) => h`${link(to('runs', { tag: tag.join('=') }), tag.join('='), 'tag')} `);

/** A stacked bar. parts: [percent, class]. label: the text alternative. */
export const bar = (label, ...parts) =>
  h`<div class="bar" role="img" aria-label="${label}">${parts.map(([w, c]) => h`<i class="${c}"
    data-w="${w}"></i>`)}</div>`;

const SLOTS_MAX = 40;
/** A pool as a row of used and free slots, or as a bar if the pool is large. */
export const slots = (total, used, cls) => {
  const label = `${used} of ${total} in use`;
  if (total > SLOTS_MAX) return bar(label, [(used / total) * 100, cls]);
  const each = Array.from({ length: total }, (_, i) => h`<i class="${i < used && cls}"></i>`);
  return h`<div class="slots" role="img" aria-label="${label}">${each}</div>`;
};

/** A sparkline of [time, value] points. */
export const spark = (points, label) => {
  if (points.length < 2) return mut('–');
  const [from, last, most] = [points[0][0], points.at(-1)[0], Math.max(1, ...points.map(([, n]) => n))];
  const x = (t) => (((t - from) / (last - from || 1)) * 100).toFixed(1);
  const path = points.map(([t, n]) => `${x(t)} ${(30 - (n / most) * 27).toFixed(1)}`).join('L');
  const words = `${label}: from ${points[0][1]} to ${points.at(-1)[1]}, peak ${most}`;
  return h`<svg class="spark" viewBox="0 0 100 32" preserveAspectRatio="none" role="img" aria-label="${words}"><path
    class="area" d="M${path}L100 32L0 32Z"/><path d="M${path}"/></svg>`;
};

export const head = (title, sub, right) =>
  h`<header class="head"><div><h1 tabindex="-1">${title}</h1><p class="sub">${sub}</p></div>${right}</header>`;
export const section = (title, body, aside, cls = '') =>
  h`<section class="${cls}"><div class="sechead"><h2>${title}</h2>${aside}</div>${body}</section>`;

/** A table. rows: [key, cells]. A column title starts with "#" for numbers, "~" for long text or "!" for buttons.
 *  A row with a title instead of a list of cells spans the table.
 *  ARIA roles are explicit because rows are restyled as cards on a phone. */
export const table = (columns, rows, cls = '') => {
  const n = (column) => ({ '#': 'n', '~': 't', '!': 'do' })[column[0]] ?? '';
  const title = (column) => column.replace(/^[#~!]/, '');
  const cell = (value, i) => h`<td role="cell" data-l="${title(columns[i])}" class="${n(columns[i])}">${value}</td>`;
  const across = (value) => h`<td role="cell" colspan="${columns.length}" class="across">${value}</td>`;
  return h`<table role="table" class="${cls}"><thead><tr role="row">${columns.map(
    (c) => h`<th role="columnheader" scope="col" class="${n(c)}">${title(c)}</th>`,
  )}</tr></thead><tbody>${rows.map(([key, cells]) => h`<tr role="row"
    data-key="${key}">${Array.isArray(cells) ? cells.map(cell) : across(cells)}</tr>`)}</tbody></table>`;
};

/** A button that calls the action named `act` with `args`. It is disabled if the key lacks `permission`. */
export const button = (act, label, cls = '', args = [], permission = null) =>
  h`<button class="btn ${cls}" data-act="${act}" data-args="${JSON.stringify(args)}" ${
    permission && !hasPermission(permission) &&
    h`disabled data-needs="${permission}" title="Requires an API key with the ${permission} permission"`
  }>${label}</button>`;

export const crumbs = (...links) =>
  h`<nav class="crumbs" aria-label="Breadcrumb">${links.map((l) => h`${l}<span aria-hidden="true">/</span>`)}</nav>`;
export const detailList = (rows) =>
  h`<dl class="facts">${rows.map((row) => row && h`<div><dt>${row[0]}</dt><dd>${row[1]}</dd></div>`)}</dl>`;
export const banner = (text, shape = 'warn', action = null) =>
  h`<p class="banner ${shape}">${icon(shape)}<span>${text}</span>${action}</p>`;
export const emptyState = (text) => h`<p class="mut none">${text}</p>`;

/** The attempts of a task or the holders of a claim, newest first.
 *  entries: {number, who, state, word, why, from, to}; the current entry has no `to`. An entry without a number of
 *  its own needs a `key`. */
export const historyList = (label, entries, times) =>
  h`<ol class="history">${entries.map((r) => {
    const tone = r.state === 'HELD' || r.state === 'STUCK' ? 'cur' : /LOST|FAILED|REVOKED/.test(r.state) ? 'bad' : '';
    return h`<li class="entry ${tone}" data-key="${label}-${r.key ?? r.number}"><span class="gen">${
      r.number == null ? icon('pause') : h`<span class="vh">${label} </span>${r.number}`
    }</span><div><p><b class="id">${r.who}</b> ${state(r.state, r.word)}</p><p>${r.why}</p></div><span
      class="when">${times(
      r,
    )}</span></li>`;
  })}</ol>`;
