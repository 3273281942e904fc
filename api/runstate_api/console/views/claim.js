// A claim: who owns the key, who did, who is next?
import { at, find, get, may } from '../lib/api.js';
import { ago, left } from '../lib/clock.js';
import { h } from '../lib/html.js';
import { above, learnRuns, runName } from '../lib/names.js';
import { button, crumbs, facts, head, id, ladder, link, mut, nothing, section, to } from '../components/widgets.js';
import { lasted } from './task.js';

const ENDS = {
  released: ['COMPLETED', 'released', () => 'Handed back on its own.'],
  lapsed: ['LOST', 'lease lost', () => 'It did not renew in time. From then on its token is refused.'],
  revoked: ['REVOKED', 'taken away', (p) => p.reason ?? 'Released by force.'],
};

async function load([scopeId, key]) {
  const [{ claims }, view, past] = await Promise.all([
    get('claims', { scopeId, key }),
    get(at`ops/runs/${scopeId}`),
    find('events', { aggregate: `claim:${key}`, scopeId, order: 'newest', limit: 200 }),
    learnRuns([scopeId]),
  ]);
  const inLine = view.waitingClaims.filter((place) => place.key === key && place.scopeId === scopeId);
  const events = (past?.events ?? []).filter((event) => event.scopeId === scopeId).toReversed();
  return { claim: claims[0], inLine, events };
}

function owners(events, claim) {
  const found = [];
  for (const { type, payload, createdAt } of events) {
    const happened = type.split('.')[1];
    if (happened === 'acquired')
      found.push({ number: payload.generation, who: payload.holder, from: createdAt, state: 'HELD', word: 'owns it' });
    else if (ENDS[happened] && found.length && found.at(-1).number === payload.generation) {
      const [state, word, why] = ENDS[happened];
      Object.assign(found.at(-1), { to: createdAt, state, word, why: why(payload) });
    }
  }
  const current = found.at(-1);
  if (current && !current.to && claim)
    current.why = h`Its lease ends in ${left(claim.leaseExpiresAt)} unless it renews.`;
  return found.reverse();
}

function show({ claim, inLine, events }, [scopeId, key]) {
  const rungs = owners(events, claim);
  const held = claim?.leaseExpiresAt != null;
  const sub = held
    ? h`Held by <b class="id">${claim.holder}</b> for ${ago(claim.acquiredAt)}. Fencing generation <b>${
      claim.generation}</b>.`
    : h`Free: the next who asks becomes its owner${claim && h`, with generation <b>${claim.generation + 1}</b>`}.`;
  const force =
    held &&
    button(
      'forceRelease',
      'Release by force…',
      'danger',
      [scopeId, key, claim.generation, claim.holder, inLine[0]?.holder ?? ''],
      !may('admin') && 'admin',
    );
  const line = inLine.map(
    (place) => h`<li data-key="${place.waiterId}"><b class="id">${place.holder}</b>${mut(ago(place.since))}</li>`,
  );
  return h`${crumbs(...[...above(scopeId), { id: scopeId }].map((run) => link(to('runs', run.id), runName(run.id))))}
${head(h`<span class="kind">Claim</span> ${key}`, sub, force)}
<div class="split"><div>${section('Who owned it', rungs.length ? ladder('Generation', rungs,
  lasted) : nothing('Nobody, as far as events are kept.'), rungs.length > 1 && mut('newest first'))}</div>
<div class="side">${section('Waiting for it', line.length ? h`<ol
  class="line">${line}</ol>` : nothing('Nobody.'))}${section(
    'Facts',
    facts([
      ['Run', link(to('runs', scopeId), runName(scopeId))],
      claim && ['Generation', claim.generation],
      held && ['Lease ends', h`in ${left(claim.leaseExpiresAt)}`],
      claim && ['Identifier', id(claim.claimId)],
    ]),
  )}<p class="note">An outside system is safe when it remembers the highest generation it has seen and
refuses a lower one.</p></div></div>`;
}

export const claim = { title: ([, key]) => key, load, show };
