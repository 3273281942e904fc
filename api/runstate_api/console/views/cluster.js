// Cluster page: health, fault tolerance and members, as seen by this node. It also works without a leader.
import { get, session } from '../lib/api.js';
import { joinNames, num, pluralize } from '../lib/format.js';
import { h } from '../lib/html.js';
import { banner, bar, button, detailList, head, id, link, mut, section, state } from '../components/common/widgets.js';
import { memberDetails, operatorPart, operatorView } from './operator.js';

const FAR_BEHIND = 1000; // log entries; a busy cluster normally lags by fewer

async function load() {
  const [cluster, ready, operator] = await Promise.all([get('ops/cluster'), readiness(), operatorView()]);
  return { cluster, ready, operator };
}

/** Fetch `/readyz`. A 503 response has the same body as a 200. */
async function readiness() {
  const response = await fetch('readyz', { cache: 'no-store' });
  const body = await response.json().catch(() => Promise.reject(new TypeError('a proxy responded instead of a node')));
  session.lastResponseAt = Date.now();
  return body;
}

const TITLES = { HEALTHY: 'Healthy', DEGRADED: 'Degraded', NO_LEADER: 'No leader' };

function faultTolerance({ members, mayLose, health }) {
  if (health === 'NO_LEADER')
    return 'The cluster is unavailable until a quorum of nodes elects a leader. Acknowledged writes are preserved.';
  if (members.length === 1) return 'Single node: data survives a crash, but not the loss of the disk.';
  return mayLose
    ? `The cluster can tolerate ${pluralize(mayLose, 'more node failure')}.`
    : 'If one more node fails, the cluster loses quorum and becomes unavailable.';
}

function member(one, cluster, operator) {
  const unreachable = one.state === 'unreachable';
  const lag =
    one.lag == null || unreachable
      ? '–'
      : one.lag > FAR_BEHIND
        ? h`<b class="warnt">${pluralize(one.lag, 'entry', 'entries')}</b>`
        : pluralize(one.lag, 'entry', 'entries');
  const leads = one.state === 'leader';
  return h`<section class="node ${leads && 'lead'}" data-key="${one.id}"><h2>${one.id} ${
    one.id === cluster.node && mut('this node')}</h2>
<p>${leads ? state('ACTIVE', 'Leader') : unreachable ? state('LOST',
  'Unreachable') : state(one.lag > FAR_BEHIND ? 'LATE' : 'COMPLETED',
    one.state === 'candidate' ? 'Candidate' : 'Follower')}</p>${detailList(
    [
      ['Replication lag', leads ? '–' : lag],
      ['Voter', one.counts == null ? '–' : one.counts ? 'yes' : h`<b class="warnt">no</b>`],
      ...(memberDetails(operator?.members.get(one.id)) ?? []),
      ['Console', one.url ? link(`${one.url}/console`, id(one.url.replace(/^https?:\/\//, ''))) : '–'],
    ],
  )}</section>`;
}

function show({ cluster, ready, operator }) {
  const title = TITLES[cluster.health];
  const leader = cluster.leader ?? ready.leader;
  const sub = `${leader ? `Leader ${leader}, term ${num(ready.term)}.` : `Term ${num(ready.term)}.`} ${
    faultTolerance(cluster)}`;
  const unreachable = cluster.members.filter((one) => one.state === 'unreachable').map((one) => one.id);
  const nonVoters = (membership) =>
    cluster.members.filter((one) => one.counts === false && one.membership === membership).map((one) => one.id);
  const learners = nonVoters('learner');
  const notAdmitted = nonVoters('voter');
  const lowMemory = cluster.members.filter((one) => one.memory && one.memory !== 'OK').map((one) => one.id);
  const applied = ready.commit ? (ready.applied / ready.commit) * 100 : 100;
  return h`${head(title, sub, operator && cluster.members.length > 1 && leader && button('transferLeadership',
    'Transfer leadership…', '', [leader]))}
${cluster.refusesNewWork && banner(h`<b>New work is rejected</b> because ${
  cluster.shortage === 'MEMORY' ? 'memory' : 'a disk'} is nearly full. Workers can still
renew leases, release them and submit results.`, 'bad')}
${lowMemory.length > 0 && banner(h`<b>${joinNames(lowMemory)}</b>: low on memory. Finish or cancel queued jobs, purge
ended runs with <code>runstate purge --all</code>, or raise the memory limit.`)}
${unreachable.length > 0 && banner(h`<b>${joinNames(unreachable)}</b> ${
  unreachable.length === 1 ? 'is' : 'are'} unreachable. ${
  cluster.members.length - unreachable.length} of ${cluster.members.length} nodes are reachable.`)}
${learners.length > 0 && banner(h`<b>${joinNames(learners)}</b>: catching up as a learner, and voting afterwards.`)}
${notAdmitted.length > 0 && banner(h`<b>${joinNames(notAdmitted)}</b>: not voting after losing a data directory.
Once the node has caught up, run <code>runstate node admit ${notAdmitted[0]}</code> to make it a voter again.`)}
<div class="nodes">${cluster.members.map((one) => member(one, cluster, operator))}</div>
${section(
  'This node',
  detailList([
    ['Name', ready.node],
    ['Ready', ready.reason ? h`<b class="warnt">${ready.reason}</b>` : 'yes'],
    ['Commit index', num(ready.commit)],
    ['Applied index', h`${num(ready.applied)}${bar(`${applied.toFixed(0)}% applied`, [applied, 'acc'])}`],
  ]),
  null,
  'narrow',
)}
${operatorPart(operator)}`;
}

export const cluster = { title: () => 'Cluster', load, show };
