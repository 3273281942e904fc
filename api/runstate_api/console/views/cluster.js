// Cluster: is it healthy, and what can it still lose? As this node sees it, also when it knows no leader.
import { find, session } from '../lib/api.js';
import { listed, many, num } from '../lib/format.js';
import { h } from '../lib/html.js';
import { bar, button, facts, head, id, link, mut, say, section, state } from '../components/widgets.js';
import { memberFacts, operatorPart, operatorView } from './operator.js';

const FAR_BEHIND = 1000; // entries: more than a moment of a busy cluster

async function load() {
  const [cluster, ready, operator] = await Promise.all([find('ops/cluster'), readiness(), operatorView()]);
  return { cluster, ready, operator };
}

/** What `/readyz` says; 503 has the same body. */
async function readiness() {
  const response = await fetch('readyz', { cache: 'no-store' });
  session.heard = Date.now();
  return response.json();
}

const TITLES = { HEALTHY: 'Healthy', DEGRADED: 'It works, but not with all nodes', NO_LEADER: 'There is no leader' };

function survives({ members, mayLose, health }) {
  if (health === 'NO_LEADER')
    return 'Nothing is answered until a majority of the nodes is there. What was answered before is kept.';
  if (members.length === 1) return 'One node, one disk: it survives a kill, not the loss of its disk.';
  return mayLose
    ? `It goes on when ${many(mayLose, 'more node')} ${mayLose === 1 ? 'is' : 'are'} lost.`
    : 'When one more node is lost, nothing is answered until it is back.';
}

function member(one, cluster, operator) {
  const gone = one.state === 'unreachable';
  const behind =
    one.lag == null || gone
      ? '–'
      : one.lag > FAR_BEHIND
        ? h`<b class="warnt">${many(one.lag, 'entry', 'entries')}</b>`
        : many(one.lag, 'entry', 'entries');
  const leads = one.state === 'leader';
  return h`<section class="node ${leads && 'lead'}" data-key="${one.id}"><h2>${one.id} ${
    one.id === cluster.node && mut('serves this page')}</h2>
<p>${leads ? state('ACTIVE', 'Leader') : gone ? state('LOST',
  'Not reached') : state(one.lag > FAR_BEHIND ? 'LATE' : 'COMPLETED',
    one.state === 'candidate' ? 'Candidate' : 'Follower')}</p>${facts(
    [
      ['Behind by', leads ? '–' : behind],
      ['Counts for a majority', one.counts == null ? '–' : one.counts ? 'yes' : h`<b class="warnt">no</b>`],
      ...(memberFacts(operator?.members.get(one.id)) ?? []),
      ['Console', one.url ? link(`${one.url}/console`, id(one.url.replace(/^https?:\/\//, ''))) : '–'],
    ],
  )}</section>`;
}

function show({ cluster, ready, operator }) {
  const title = cluster ? TITLES[cluster.health] : ready.leader ? 'There is a leader' : 'There is no leader';
  const leader = cluster?.leader ?? ready.leader;
  const sub = `${leader ? `${leader} leads, term ${num(ready.term)}.` : `Term ${num(ready.term)}.`} ${
    cluster ? survives(cluster) : ''}`;
  const gone = cluster?.members.filter((one) => one.state === 'unreachable').map((one) => one.id) ?? [];
  const uncounted = cluster?.members.filter((one) => one.counts === false).map((one) => one.id) ?? [];
  const applied = ready.commit ? (ready.applied / ready.commit) * 100 : 100;
  return h`${head(title, sub, operator && cluster?.members.length > 1 && leader && button('handOver',
    'Hand over leadership…', '', [leader]))}
${cluster?.refusesNewWork && say(h`<b>New work is refused</b>, for a disk is nearly full. Renewals and hand-backs
go on.`, 'bad')}
${gone.length > 0 && say(h`<b>${listed(gone)}</b> ${gone.length === 1 ? 'is' : 'are'} not reached. The other ${
  cluster.members.length - gone.length} go on.`)}
${uncounted.length > 0 && say(h`<b>${listed(uncounted)}</b> lost its disk and does not count.
When it has caught up, <code>runstate node admit ${uncounted[0]}</code> makes it count again.`)}
${cluster && h`<div class="nodes">${cluster.members.map((one) => member(one, cluster, operator))}</div>`}
${section(
  'This node',
  facts([
    ['Name', ready.node],
    ['Ready', ready.reason ? h`<b class="warnt">${ready.reason}</b>` : 'yes'],
    ['Committed entry', num(ready.commit)],
    ['Applied entry', h`${num(ready.applied)}${bar(`${applied.toFixed(0)} % applied`, [applied, 'acc'])}`],
  ]),
  null,
  'narrow',
)}
${operatorPart(operator)}`;
}

export const cluster = { title: () => 'Cluster', load, show };
