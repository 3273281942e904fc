// What is around every view: the ways to the others, whether it is live, and what is said when a node does not answer.
import { session } from './lib/api.js';
import { clock } from './lib/clock.js';
import { capital, num } from './lib/format.js';
import { h } from './lib/html.js';
import { button, head, icon, id, link, to } from './components/widgets.js';

/** path, title, icon, and the key behind `g`. */
export const NAV = [
  ['', 'Overview', 'overview', 'o'], ['runs', 'Runs', 'runs', 'r'], ['queues', 'Queues', 'queues', 'q'],
  ['capacity', 'Capacity', 'capacity', 'c'],
  ['events', 'Events', 'events', 'e'], ['cluster', 'Cluster', 'cluster', 'l'],
];

const PARENTS = { tasks: 'runs', claims: 'runs', messages: 'queues' };

/** page: {live, lost, needs, others, shownAt}: whether it goes on, whether the node is gone, how many things need
 *  somebody, the other nodes' addresses, and of when the content is. */
export function frame(content, first, path, { live, lost, needs, others, shownAt }) {
  const current = PARENTS[first] ?? first;
  const badge = needs > 0 && h`<em aria-label="${needs} need attention">${needs}</em>`;
  const nav = NAV.map(
    ([target, title, shape]) =>
      h`<a href="${to(target)}" ${target === current && h`aria-current="page"`}>${icon(shape)}${title}${
        !target && badge}</a>`,
  );
  const elsewhere = others.map((url) => link(`${url}/console`, url.replace(/^https?:\/\//, '')));
  const state = lost
    ? h`${icon('warn')}Not connected`
    : h`${icon(live ? 'pause' : 'play')}${live ? 'Live' : 'Paused'}<span
      class="mut lbl">entry ${num(session.entry)}</span>`;
  return h`<nav class="nav" aria-label="Views"><a class="brand" href="#/"><img src="console/favicon.svg"
    alt=""><span>runstate<small>space ${session.whoami.spaceName}</small></span></a>${nav}<button
      class="btn quiet out" data-act="signOut">Sign out</button></nav>
<div class="top"><button class="btn find" data-act="goTo">${icon('find')}Go to…<kbd>/</kbd></button><button
  class="btn" data-act="live" aria-pressed="${String(!live)}" id="live">${state}</button><button class="btn"
    data-act="theme" aria-label="Light or dark">${icon('theme')}</button></div>
${lost && h`<p class="stale" role="alert"><b>This node does not answer.</b> What you see is from ${
  clock(shownAt)}. It is tried again every few seconds.${elsewhere.length > 0 && h` Or open the console of ${
    elsewhere.map((one, i) => [i > 0 && ' or ', one])}.`}</p>`}
<main id="main" data-key="main-${path}" tabindex="-1" aria-busy="${String(lost)}">${content}</main>`;
}

export const loading = () =>
  h`<div class="skel" role="status"><span class="vh">Loading</span>${[40, 70, 100, 100, 100, 60].map((w) => h`<i
    data-w="${w}"></i>`)}</div>`;

/** What the node said instead of an answer, what that means, and what the page does next. */
export function failed(error) {
  if (error.status === 404) {
    const words = `${capital(error.message)}. It may be past its retention, or of another space.`;
    return h`${head('This is not here', words)}${link('#/', 'To the overview', 'btn')}`;
  }
  if (error.status === 403) {
    return h`${head('This key may not see this', `${capital(error.message)}.`)}${button('signOut', 'Use another key',
      'prim')}`;
  }
  const said = error.status
    ? `The node answered ${error.status} ${error.code}: ${error.message}.`
    : 'The node did not answer.';
  return h`${head('This could not be loaded', `${said} It is tried again every few seconds.`)}
<div class="acts">${button('retry', 'Try now', 'prim')}${link(to('cluster'), 'Look at the cluster', 'btn')}</div>
<p class="note">${error.requestId && h`Request ${
  id(error.requestId)}. `}Agents keep what they hold: leases are extended over the time without a leader.</p>`;
}
