// The layout around every view: navigation, the connection status, and the loading and error pages.
import { hasPermission, session } from './lib/api.js';
import { clock } from './lib/clock.js';
import { capitalize, num, pluralize } from './lib/format.js';
import { h } from './lib/html.js';
import { button, head, icon, id, link, to } from './components/common/widgets.js';

/** Navigation entries: [path, title, icon, shortcut key after `g`]. */
export const NAV = [
  ['', 'Overview', 'overview', 'o'], ['runs', 'Runs', 'runs', 'r'], ['queues', 'Queues', 'queues', 'q'],
  ['capacity', 'Capacity', 'capacity', 'c'],
  ['events', 'Events', 'events', 'e'], ['cluster', 'Cluster', 'cluster', 'l'],
];

const PARENTS = { tasks: 'runs', claims: 'runs', messages: 'queues', spending: 'capacity', storage: 'capacity' };

/** The style sheet shows a notice only on a page with a button that needs its permission. */
const permissionNotices = () =>
  ['work', 'content', 'resource_config', 'admin'].filter((name) => !hasPermission(name)).map((name) =>
    h`<p class="lacks" data-lacks="${name}">Some actions on this page are disabled, because this API key lacks the
      <code>${name}</code> permission. ${button('signOut', 'Use another key', 'quiet')}</p>`);

/** Wrap a view's content. live: auto-refresh is on. lost: the node is unreachable. alerts: the number of alerts.
 *  others: the URLs of the other nodes. shownAt: when the content was loaded. */
export function layout(content, first, path, { live, lost, alerts, others, shownAt }) {
  const current = PARENTS[first] ?? first;
  const badge = alerts > 0 && h`<em aria-label="${pluralize(alerts, 'alert')}">${alerts}</em>`;
  const nav = NAV.map(
    ([target, title, shape]) =>
      h`<a href="${to(target)}" ${target === current && h`aria-current="page"`}>${icon(shape)}<span>${title}</span>${
        !target && badge}</a>`,
  );
  const elsewhere = others.map((url) => link(`${url}/console`, url.replace(/^https?:\/\//, '')));
  const state = lost
    ? h`${icon('warn')}Disconnected`
    : h`${icon(live ? 'pause' : 'play')}${live ? 'Live' : 'Paused'}<span
      class="mut lbl">index ${num(session.entry)}</span>`;
  return h`<nav class="nav" aria-label="Main"><a class="brand" href="#/"><img src="console/favicon.svg"
    alt=""><span>runstate<small>space ${session.whoami.spaceName}</small></span></a>${nav}<button
      class="btn quiet out" data-act="signOut">Sign out</button></nav>
<div class="top"><button class="btn find" data-act="goTo">${icon('find')}Go to…<kbd>/</kbd></button><button
  class="btn" data-act="live" aria-pressed="${String(!live)}" id="live">${state}</button><button class="btn"
    data-act="theme" aria-label="Toggle dark mode">${icon('theme')}</button></div>
${lost && h`<p class="stale" role="alert"><b>This node is not responding.</b> Showing data from ${
  clock(shownAt)}. Retrying every few seconds.${elsewhere.length > 0 && h` You can also open the console on ${
    elsewhere.map((one, i) => [i > 0 && ' or ', one])}.`}</p>`}
<div class="notices">${permissionNotices()}</div>
<main id="main" data-key="main-${path}" tabindex="-1" aria-busy="${String(lost)}">${content}</main>`;
}

export const loading = () =>
  h`<div class="skel" role="status"><span class="vh">Loading</span>${[40, 70, 100, 100, 100, 60].map((w) => h`<i
    data-w="${w}"></i>`)}</div>`;

/** The error page for a view that failed to load. */
export function failed(error) {
  if (error.status === 404) {
    const text = `${capitalize(error.message)}. It may be past its retention period or belong to another space.`;
    return h`${head('Not found', text)}${link('#/', 'Go to overview', 'btn')}`;
  }
  if (error.status === 400) {
    return h`${head('Invalid address', `${capitalize(error.message)}.`)}${link('#/', 'Go to overview', 'btn')}`;
  }
  if (error.status === 403) {
    return h`${head('Permission denied', `${capitalize(error.message)}.`)}${button('signOut', 'Use another key',
      'prim')}`;
  }
  const cause = error.status
    ? `The node returned ${error.status} ${error.code}: ${error.message}.`
    : 'The node did not respond.';
  return h`${head('Failed to load this page', `${cause} Retrying every few seconds.`)}
<div class="acts">${button('retry', 'Retry now', 'prim')}${link(to('cluster'), 'View cluster status', 'btn')}</div>
<p class="note">${error.requestId && h`Request ID ${
  id(error.requestId)}. `}If the cluster has no leader, workers keep their leases: the outage does not count.</p>`;
}
