// Capacity page: the utilization, holders and waiters of pools, quotas, budgets and work limits.
import { at, find, get } from '../lib/api.js';
import { ago, left } from '../lib/clock.js';
import { amountOf, budgetSum, capitalize, num, pluralize } from '../lib/format.js';
import { h } from '../lib/html.js';
import { keyName, loadRuns, runName } from '../lib/names.js';
import { contains } from '../lib/scan.js';
import { keyList, loadKeys } from '../components/limits/budget_keys.js';
import {
  atCapCount, budgetGauge, budgetLimit, debtOf, inCooldown, isIdleCooldown, isSplit, keyCount, largestClause,
  largestGauge, nearlySpent, perPeriod, perWindow, poolGauge, quotaGauge,
} from '../components/limits/gauges.js';
import { limitButtons } from '../components/limits/limit_actions.js';
import { filters, pageOf, textFilter } from '../components/common/lists.js';
import { budgetSpending, loadSpending } from '../components/limits/spending.js';
import { bar, detailList, emptyState, head, link, mut, section, to } from '../components/common/widgets.js';

const WAITERS_SHOWN = 20;
const PAGE = 10; // resources of each kind

/** The page of the resources that match the filter: those with waiters first, then those in use, then the oldest. */
function select(things, query, name, inUse) {
  const rank = (one) => (one.waiting ? 2 : Number(Boolean(inUse(one))));
  const matching = things.filter((one) => one.id === query.find || contains(one.name, query.find ?? ''));
  return pageOf(matching.sort((a, b) => rank(b) - rank(a)), PAGE, query, name);
}
const isReserved = (budget) => Number(budget.reserved ?? budget.reservedMinor) > 0;

async function load(_, query) {
  const [{ permits }, { allowances }, all, { workLimits }, waits, storage] = await Promise.all([
    get('permits'), get('allowances'), get('budgets'), get('work-limits'), get('ops/waits', { limit: 1000 }),
    get('ops/storage'),
  ]);
  const pools = select(permits, query, 'poolPage', (one) => one.unitsInUse || one.keys);
  const listed = allowances.filter((one) => !isIdleCooldown(one) || [one.id, one.name].includes(query.find));
  const quotas = select(listed, query, 'quotaPage', (one) => one.consumed || one.keys || inCooldown(one));
  const budgets = select(all.budgets, query, 'budgetPage', (one) => budgetSum(one, 'spent', 'reserved') > 0);
  const limits = select(workLimits, query, 'limitPage', (one) => one.outstanding);
  const budgetId = budgets.rows.length === 1 ? budgets.rows[0].id : null;
  const ids = [pools, quotas, budgets].flatMap(({ rows }) => rows.map((one) => one.id));
  const [{ uses }, spending, detailed, keys] = await Promise.all([
    ids.length ? get('ops/uses', { ids: ids.join() }) : { uses: {} },
    budgets.rows.length ? loadSpending({ budgetId }) : null,
    Promise.all(budgets.rows.filter(isReserved).map((budget) => find(at`budgets/${budget.id}`))),
    Promise.all(budgets.rows.filter(isSplit).map(async (budget) => [budget.id, await loadKeys(budget, query)])),
    loadRuns([...limits.rows, ...(waits.waitingBudgets ?? []).slice(0, WAITERS_SHOWN)].map((one) => one.scopeId)),
  ]);
  const reservations = new Map(detailed.filter(Boolean).map((budget) => [budget.id, budget.reservations ?? []]));
  return { pools, quotas, budgets, limits, waits, reservations, keys: new Map(keys), spending, storage, uses };
}

const part = (key, name, words, gauge, body, open) =>
  h`<details class="cap" data-key="${key}" ${open && 'open'}><summary><b>${name}</b>${mut(words)}${gauge}</summary>${
    body}</details>`;
const waiting = (n) => n > 0 && h`, <b class="warnt">${pluralize(n, 'waiter')}</b>`;
const waiterItem = (waiter) =>
  h`<li data-key="${waiter.waiterId}"><b class="id">${waiter.holder}${
    waiter.key && mut(` for ${keyName(waiter.key)}`)}</b><span>${waiter.units ?? amountOf(waiter, 'amount')}</span>${
    mut(ago(waiter.since))}</li>`;
/** The waiters of a resource and of its keys. A hold is listed only at the resource that blocks it. */
function waiterList(one, waiters) {
  const more = (one.waiting ?? 0) - Math.min(waiters.length, WAITERS_SHOWN);
  if (!waiters.length)
    return emptyState(more ? `${pluralize(more, 'waiter')} also queued for another resource.` : 'No waiters.');
  return h`<ol class="clients num">${waiters.slice(0, WAITERS_SHOWN).map(waiterItem)}</ol>${
    more > 0 && emptyState(`and ${more} more`)}`;
}
const keysNote = (one) =>
  one.keys > 0 && h`<p class="note">Each key has its own limit of this size. The usage shown excludes keys.</p>`;

function pool(one, { waits, uses }) {
  const all = waits.waiting.filter((waiter) => waiter.permitId === one.id);
  const waiters = all.filter((waiter) => waiter.key == null);
  const held = one.grants.map(
    (grant) =>
      h`<li data-key="${grant.id}"><b class="id">${grant.holder}</b><span>${grant.units}</span>${
        mut(h`lease expires in ${left(grant.leaseExpiresAt)}`)}</li>`,
  );
  const blocking =
    waiters[0]?.units > one.unitsAvailable && waiters.some((waiter) => waiter.units <= one.unitsAvailable);
  const body = h`<div class="two"><div><h3>Holders</h3>${held.length ? h`<ol
    class="clients">${held}</ol>` : emptyState('No holders.')}${
    one.grantCount > held.length && emptyState(`and ${one.grantCount - held.length} more`)
  }${keysNote(one)}</div><div><h3>Waiters</h3>${waiterList(one, all)}${blocking && h`<p
    class="note">The first waiter, ${waiters[0].holder}, needs ${
      pluralize(waiters[0].units, 'unit')}. Later waiters are blocked until it is served.</p>`}</div></div>${
    limitButtons('pool', one.id, uses[one.id])}`;
  return part(
    one.id,
    one.name,
    h`${one.unitsInUse} of ${one.unitsTotal} in use${keyCount(one)}${waiting(one.waiting)}`,
    poolGauge(one),
    body,
    one.waiting > 0,
  );
}

function quota(one, { waits, uses }) {
  const waiters = waits.waitingAllowances.filter((waiter) => waiter.allowanceId === one.id);
  const words = inCooldown(one)
    ? h`<p>No units are granted until the cooldown ends in <b>${left(one.cooldownUntil)}</b>.</p>`
    : h`<p>${pluralize(one.remaining, 'unit')} remaining in this window.${
      debtOf(one) > 0 && ` A debt of ${num(debtOf(one))} is repaid before more are granted.`}</p>`;
  const body = h`<div class="two"><div>${words}${keysNote(one)}</div><div><h3>Waiters</h3>${
    waiterList(one, waiters)}</div></div>${limitButtons('quota', one.id, uses[one.id])}`;
  return part(
    one.id,
    one.name,
    h`${inCooldown(one) ? h`cooldown ends in ${left(one.cooldownUntil)}` : `${one.consumed} of ${one.unitsLimit} per ${
      perWindow(one)}`}${keyCount(one)}${waiting(one.waiting)}`,
    quotaGauge(one),
    body,
    inCooldown(one) || one.waiting > 0,
  );
}

function budget(one, { reservations: all, keys: split, spending, waits, uses }, query) {
  const [reservations, keys] = [all.get(one.id) ?? [], split.get(one.id)];
  const waiters = (waits.waitingBudgets ?? []).filter((waiter) => waiter.budgetId === one.id);
  const amount = (field, row = one) => amountOf(row, field, one.scale, one.currency);
  const stale = reservations.filter((reservation) => reservation.stale);
  const note = stale.length
    ? h`<p>${pluralize(stale.length, 'stale reservation')} (open for over an hour). ${stale[0].holder} holds ${
      amount('reserved', stale[0])}.</p>`
    : emptyState('No stale reservations.');
  const balance = keys
    ? [['Spent by all keys', amount('spent')], ['Reserved by all keys', amount('reserved')]]
    : [
      [h`<i class="sw ${nearlySpent(one) ? 'warn' : 'acc'}"></i>Spent`, amount('spent')],
      [h`<i class="sw res"></i>Reserved`, amount('reserved')],
      [h`<i class="sw"></i>Available`, amount('available')],
    ];
  const body = h`<div class="two">${detailList([
    ...balance,
    one.softLimitMinor && [keys ? 'Warning level of a key' : 'Warning level', amount('softLimit')],
    one.resetsAt && ['Resets', h`in ${left(one.resetsAt)}`],
  ])}<div>${note}${one.waiting > 0 && h`<h3>Waiters</h3>${waiterList(one, waiters)}`}</div></div>${
    keys && keyList(one, keys, query)}${budgetSpending(spending, one.id)}${
    limitButtons('budget', one.id, uses[one.id])}`;
  const words = keys
    ? h`${budgetLimit(one)}${keyCount(one)}${atCapCount(one)}${largestClause(keys.largest.rows[0])}`
    : `${amount('available')} available of ${amountOf(one, 'limit')}${perPeriod(one)}`;
  return part(
    one.id,
    one.name,
    h`${words}${waiting(one.waiting)}`,
    keys ? largestGauge(keys.largest.rows[0]) : budgetGauge(one),
    body,
    nearlySpent(one) || one.waiting > 0 || Boolean(keys?.found),
  );
}

function workLimit(one) {
  const full = one.outstanding >= one.maxOutstanding;
  const words = `${one.outstanding} of ${pluralize(one.maxOutstanding, 'job')} outstanding`;
  const body = h`<p>In run ${link(to('runs', one.scopeId), runName(one.scopeId))}.${
    full && ' The limit is reached. No more jobs that use it can start until one ends.'}</p>`;
  return part(
    one.id,
    one.name,
    words,
    bar(words, [(one.outstanding / one.maxOutstanding) * 100, full ? 'warn' : 'acc']),
    body,
    full,
  );
}

function show(data, _, query) {
  const { pools, quotas, budgets, limits, storage } = data;
  const kind = (title, aside, { rows, pager }, render) => {
    const none = emptyState(`No ${query.find ? 'matching ' : ''}${title.toLowerCase()}.`);
    return section(title, h`${rows.length ? rows.map(render) : none}${pager}`, mut(aside));
  };
  const links = h`<div class="acts">${link(to('spending'), 'Spending', 'btn')}${
    link(to('storage'), 'Storage', 'btn')}</div>`;
  return h`${head('Capacity', 'Usage of shared resources. Waiters are served in FIFO order. ' +
    'Select a resource for its details and settings.', links)}
${filters('Filter resources', textFilter('Search', 'find', query, 'Name or ID'))}
${kind('Pools', 'concurrency limits', pools, (one) => pool(one, data))}
${kind('Quotas', 'rate limits', quotas, (one) => quota(one, data))}
${kind('Budgets', 'spending limits', budgets, (one) => budget(one, data, query))}
${kind('Work limits', 'outstanding jobs per run', limits, workLimit)}
${section('Storage', h`<p>${num(storage.records)} of ${num(storage.maxRecords)} records. ${
    capitalize(storage.forecast)}.</p>`, link(to('storage'), 'Largest consumers', 'more'))}`;
}

export const capacity = { title: () => 'Capacity', load, show };
