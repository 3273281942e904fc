// One sentence for every kind of wait: what it needs, who has it, where in line.
import { ago, left } from '../lib/clock.js';
import { listed, many, nth } from '../lib/format.js';
import { h } from '../lib/html.js';
import { runName } from '../lib/names.js';
import { icon, link, to } from './widgets.js';

const holders = (place) =>
  place.heldBy?.length
    ? h`, held by ${listed(place.heldBy.map((held) => held.holder + (held.units > 1 ? ` (${held.units})` : '')))}`
    : '';
const inLine = (place) => (place.position ? h`; ${nth(place.position)} in line` : '');

const WORDS = {
  pool: (w) => {
    if (w.state === 'SIGNALED')
      return h`has ${w.units} of pool ${capacity(w.permit)} set aside, and has yet to take them`;
    const full = w.of != null && h`: ${w.free} of ${w.of} free`;
    return h`waits for ${w.units} of pool ${capacity(w.permit)}${full}${holders(w)}${inLine(w)}`;
  },
  quota: (w) => {
    const cools = w.until && h`: it cools down for another ${left(w.until)}`;
    const short = !w.until && w.of != null && h`: ${w.free} of ${w.of} left in this window`;
    return h`waits for ${many(w.units, 'unit')} of quota ${capacity(w.allowance)}${cools || short}${inLine(w)}`;
  },
  claim: (w) => h`waits for claim ${link(to('claims', w.scopeId, w.key), w.key)}${holders(w)}${inLine(w)}`,
  barrier: (w) => h`at barrier ${w.name ?? w.barrierId}: ${w.arrived} of ${w.target} arrived, ${w.missing} missing`,
};
const capacity = (name) => link(to('capacity'), name);

/** Everything that waits, of an answer of `/ops/waits` or `/ops/runs`, the oldest first. */
export function waitsOf(answer) {
  const kinds = { pool: answer.waiting, quota: answer.waitingAllowances, claim: answer.waitingClaims };
  const found = Object.entries(kinds).flatMap(([kind, places]) => (places ?? []).map((place) => ({ kind, ...place })));
  for (const barrier of answer.waitingBarriers ?? []) {
    const who = barrier.arrivalKeys?.length ? listed(barrier.arrivalKeys) : many(barrier.arrived, 'arrival');
    const waiterId = barrier.barrierId;
    found.push({
      kind: 'barrier',
      waiterId,
      holder: who,
      since: barrier.lastArrivalAt,
      plural: barrier.arrived > 1,
      ...barrier,
    });
  }
  return found.sort((a, b) => ((a.since ?? '') < (b.since ?? '') ? -1 : 1));
}

export const waitRow = (w, from) =>
  h`<li class="row" data-key="${w.waiterId}"><span class="g">${icon('wait')}</span><p><b>${w.holder}</b> ${
    w.kind === 'barrier' && (w.plural ? 'wait ' : 'waits ')
  }${WORDS[w.kind](w)}.${w.scopeId !== from && h` <span class="mut">${runName(w.scopeId)}</span>`}</p><span
    class="when">${ago(
    w.since,
  )}</span></li>`;
