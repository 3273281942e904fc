// Claim page: the current holder, previous holders and waiters.
import { at, get } from '../lib/api.js';
import { ago, left } from '../lib/clock.js';
import { h } from '../lib/html.js';
import { ancestors, loadRuns, runName } from '../lib/names.js';
import { eventLog } from '../lib/scan.js';
import {
  button, crumbs, detailList, emptyState, head, historyList, id, link, mut, section, to,
} from '../components/common/widgets.js';
import { entryTimes } from './task.js';

const ENDS = {
  released: ['COMPLETED', 'released', () => 'Released by the holder.'],
  lapsed: ['LOST', 'lease expired', () => 'The holder did not renew its lease in time. Its token is now rejected.'],
  revoked: ['REVOKED', 'revoked', (p) => p.reason ?? 'Force released.'],
};

async function load([scopeId, key]) {
  const [{ claims }, view, past] = await Promise.all([
    get('claims', { scopeId, key }),
    get(at`ops/runs/${scopeId}`),
    eventLog({ aggregate: `claim:${key}`, scopeId }, 200),
    loadRuns([scopeId]),
  ]);
  const waiters = view.waitingClaims.filter((waiter) => waiter.key === key && waiter.scopeId === scopeId);
  const events = past.events.filter((event) => event.scopeId === scopeId);
  return { claim: claims[0], waiters, events };
}

function owners(events, claim) {
  const found = [];
  for (const { type, payload, createdAt } of events) {
    const verb = type.split('.')[1];
    if (verb === 'acquired')
      found.push({ number: payload.generation, who: payload.holder, from: createdAt, state: 'HELD', word: 'held' });
    else if (ENDS[verb] && found.length && found.at(-1).number === payload.generation) {
      const [state, word, why] = ENDS[verb];
      Object.assign(found.at(-1), { to: createdAt, state, word, why: why(payload) });
    }
  }
  const current = found.at(-1);
  if (current && !current.to && claim)
    current.why = h`Lease expires in ${left(claim.leaseExpiresAt)} unless renewed.`;
  return found.reverse();
}

function show({ claim, waiters, events }, [scopeId, key]) {
  const entries = owners(events, claim);
  const held = claim?.leaseExpiresAt != null;
  const sub = held
    ? h`Held by <b class="id">${claim.holder}</b> for ${ago(claim.acquiredAt)}. Fencing generation <b>${
      claim.generation}</b>.`
    : h`Not held. The next client to request it acquires it${
      claim && h` with generation <b>${claim.generation + 1}</b>`}.`;
  const force =
    held &&
    button(
      'forceRelease',
      'Force release…',
      'danger',
      [scopeId, key, claim.generation, claim.holder, waiters[0]?.holder ?? ''],
      'admin',
    );
  const waiterItems = waiters.map(
    (waiter) => h`<li data-key="${waiter.waiterId}"><b class="id">${waiter.holder}</b>${mut(ago(waiter.since))}</li>`,
  );
  return h`${crumbs(...[...ancestors(scopeId), { id: scopeId }].map((run) =>
    link(to('runs', run.id), runName(run.id))))}
${head(h`<span class="kind">Claim</span> ${key}`, sub, force)}
<div class="split"><div>${section('Holder history', entries.length ? historyList('Generation', entries,
  entryTimes) : emptyState('No holders in the retention period.'), entries.length > 1 && mut('newest first'))}</div>
<div class="side">${section('Waiters', waiterItems.length ? h`<ol
  class="clients">${waiterItems}</ol>` : emptyState('No waiters.'))}${section(
    'Details',
    detailList([
      ['Run', link(to('runs', scopeId), runName(scopeId))],
      claim && ['Generation', claim.generation],
      held && ['Lease expires', h`in ${left(claim.leaseExpiresAt)}`],
      claim && ['ID', id(claim.claimId)],
    ]),
  )}<p class="note">Use the generation for fencing: an external system should store the highest generation it
has seen and reject writes with a lower one.</p></div></div>`;
}

export const claim = { title: ([, key]) => key, load, show };
