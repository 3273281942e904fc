// Capacity: how much is left of what the swarm shares, who has it, and who waits?
import { at, find, get, may } from '../lib/api.js';
import { ago, left } from '../lib/clock.js';
import { amountOf, many } from '../lib/format.js';
import { h } from '../lib/html.js';
import { learnRuns, runName } from '../lib/names.js';
import { budgetLevel, cools, nearlySpent, perWindow, poolLevel, quotaLevel } from '../components/gauges.js';
import { bar, button, facts, head, link, mut, nothing, section, to } from '../components/widgets.js';

const LINE_SHOWN = 20;

async function load() {
  const [{ permits }, { allowances }, { budgets }, { workLimits }, waits] = await Promise.all([
    get('permits'), get('allowances'), get('budgets'), get('work-limits'), find('ops/waits', { limit: 1000 }),
  ]);
  const reserved = budgets.filter((budget) => Number(budget.reserved ?? budget.reservedMinor) > 0).slice(0, 20);
  const detailed = await Promise.all(reserved.map((budget) => find(at`budgets/${budget.id}`)));
  const reservations = new Map(detailed.filter(Boolean).map((budget) => [budget.id, budget.reservations ?? []]));
  await learnRuns(workLimits.map((limit) => limit.scopeId));
  return { permits, allowances, budgets, workLimits, waits, reservations };
}

const part = (key, name, words, level, body, open) =>
  h`<details class="cap" data-key="${key}" ${open && 'open'}><summary><b>${name}</b>${mut(words)}${level}</summary>${
    body}</details>`;
const waiting = (n) => n > 0 && h`, <b class="warnt">${many(n, 'waits', 'wait')}</b>`;
const line = (places) =>
  places.length
    ? h`<ol class="line num">${places.slice(0, LINE_SHOWN).map((place) => h`<li data-key="${place.waiterId}"><b
      class="id">${place.holder}</b><span>${place.units}</span>${mut(ago(place.since))}</li>`)}</ol>${
        places.length > LINE_SHOWN && nothing(`and ${places.length - LINE_SHOWN} more`)
      }`
    : nothing('Nobody.');

function pool(one, waits) {
  const places = (waits?.waiting ?? []).filter((place) => place.permitId === one.id);
  const held = one.grants.map(
    (grant) =>
      h`<li data-key="${grant.id}"><b class="id">${grant.holder}</b><span>${grant.units}</span>${
        mut(h`lease ends in ${left(grant.leaseExpiresAt)}`)}</li>`,
  );
  const blocking = places[0]?.units > one.unitsAvailable && places.some((place) => place.units <= one.unitsAvailable);
  const body = h`<div class="two"><div><h3>Held by</h3>${held.length ? h`<ol
    class="line">${held}</ol>` : nothing('Nobody.')}${
    one.grantCount > held.length && nothing(`and ${one.grantCount - held.length} more`)
  }</div><div><h3>In line</h3>${line(places)}${blocking && h`<p
    class="note">${places[0].holder} wants ${
      places[0].units}. Until so many are free, those behind it wait as well.</p>`}</div></div>`;
  return part(
    one.id,
    one.name,
    h`${one.unitsInUse} of ${one.unitsTotal} held${waiting(one.waiting)}`,
    poolLevel(one),
    body,
    one.waiting > 0,
  );
}

function quota(one, waits) {
  const places = (waits?.waitingAllowances ?? []).filter((place) => place.allowanceId === one.id);
  const words = cools(one)
    ? h`<p>Nobody may take units for another <b>${left(one.cooldownUntil)}</b>. Then the line is served in order.</p>`
    : h`<p>${many(one.remaining, 'unit is', 'units are')} left in this window.</p>`;
  const body = h`<div class="two"><div>${words}</div><div><h3>In line</h3>${line(places)}</div></div>`;
  return part(
    one.id,
    one.name,
    h`${cools(one) ? h`cools down for ${left(one.cooldownUntil)}` : `${one.consumed} of ${one.unitsLimit} per ${
      perWindow(one)}`}${waiting(one.waiting)}`,
    quotaLevel(one),
    body,
    cools(one) || one.waiting > 0,
  );
}

function budget(one, reservations) {
  const amount = (field, row = one) => amountOf(row, field, one.scale, one.currency);
  const stale = reservations.filter((reservation) => reservation.stale);
  const note = stale.length
    ? h`<p>${many(stale.length, 'reservation')} had no charge for over an hour, the first of ${stale[0].holder}: ${
      amount('reserved', stale[0])}.</p>`
    : nothing('No reservation is stale.');
  const change = button('changeLimit', 'Change the limit…', '', [one.id], !may('resource_config') && 'resource_config');
  const body = h`<div class="two">${facts([
    [h`<i class="sw ${nearlySpent(one) ? 'warn' : 'acc'}"></i>Spent`, amount('spent')],
    [h`<i class="sw res"></i>Reserved, not spent yet`, amount('reserved')],
    [h`<i class="sw"></i>Left`, amount('available')],
    one.resetsAt && ['Starts afresh', h`in ${left(one.resetsAt)}`],
  ])}<div>${note}${change}</div></div>`;
  return part(
    one.id,
    one.name,
    `${amount('available')} left of ${amountOf(one, 'limit')}`,
    budgetLevel(one),
    body,
    nearlySpent(one),
  );
}

function workLimit(one) {
  const full = one.outstanding >= one.maxOutstanding;
  const words = `${one.outstanding} of ${many(one.maxOutstanding, 'task')} unfinished`;
  const body = h`<p>In run ${link(to('runs', one.scopeId), runName(one.scopeId))}.${
    full && ' Nothing more starts that names it until one of them ends.'}</p>`;
  return part(
    one.id,
    one.name,
    words,
    bar(words, [(one.outstanding / one.maxOutstanding) * 100, full ? 'warn' : 'acc']),
    body,
    full,
  );
}

const kind = (title, aside, things, none) => section(title, things.length ? things : nothing(none), mut(aside));
const show = ({
  permits,
  allowances,
  budgets,
  workLimits,
  waits,
  reservations,
}) => h`${head('Capacity', 'What the swarm shares, who has it, and who waits. Waiting is first come, first served.')}
${kind(
  'Pools',
  'slots held while work runs',
  permits.map((one) => pool(one, waits)),
  'None.',
)}
${kind(
  'Quotas',
  'units per window',
  allowances.map((one) => quota(one, waits)),
  'None.',
)}
${kind(
  'Budgets',
  'reserved before, settled after',
  budgets.map((one) => budget(one, reservations.get(one.id) ?? [])),
  'None.',
)}
${kind('Work limits', 'unfinished tasks of a run', workLimits.map(workLimit), 'None.')}`;

export const capacity = { title: () => 'Capacity', load, show };
