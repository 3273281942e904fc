// Runs the same calls through merged and unmerged stacks, and compares their outcomes and effects.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { context, NonRetryableError, reportCost } from 'runstate-cluster-sdk';
import { json, operations } from '../support/proxy.js';
import { BEGIN, END, FOUR, RESULT, startStack } from '../support/stacks.js';

const BEHAVIOURS = {
  throws: () => assert.fail('a bad answer'),
  'throws for good': () => Promise.reject(new NonRetryableError('no such company')),
  'reports a cost and throws': () => (reportCost(0.0007), assert.fail('a bad answer')),
  'has no cost': () => ({}),
  'costs nothing': () => ({ usd: 0, tokens: 0 }),
  'costs more': () => ({ usd: 0.3, tokens: 45 }),
  'returns a map': () => ({ ...RESULT, pages: new Map() }),
  'returns too much': () => ({ ...RESULT, page: 'x'.repeat(70_000) }),
  'returns a stream': () => new ReadableStream(),
};

/** Runs every scenario through a stack. Returns what the caller and the function saw, and the state after each call. */
async function observe(t, verbs, { unmerged, fault = () => {} } = {}) {
  const log = [];
  let during;
  const { server, rs, run, proxy, wrapper, impatient } = await startStack(
    t,
    verbs,
    async (name) => {
      log.push({ name, attempt: context().attempt, key: context().key, state: await state() });
      await during?.();
      return (BEHAVIOURS[name] ?? (() => RESULT))();
    },
    { unmerged },
  );
  proxy.fault = fault;

  async function state() {
    const [{ permits }, { allowances }, { budgets }, { runningOnce }] = await Promise.all(
      ['/permits', '/allowances', '/budgets', '/ops/waits'].map((path) => server.http('GET', path)),
    );
    const used = ({ name }) => run.quota(name).status();
    const money = ({ name }) => run.budget(name).status();
    return {
      slots: permits.map(({ unitsInUse }) => unitsInUse),
      units: (await Promise.all(allowances.map(used))).map(({ remaining }) => remaining),
      money: (await Promise.all(budgets.map(money))).map(({ spent, reserved }) => [spent, reserved]),
      keys: runningOnce.length,
    };
  }

  async function call(name, { through = wrapper, rest = [] } = {}) {
    const outcome = await through(name, ...rest).then(
      (value) => JSON.stringify(value).slice(0, 100),
      (error) => `${error.name}: ${error.message}`.replace(/\b[a-z]+_[0-9a-z]{8,}\b/g, 'ID'),
    );
    log.push({ name, outcome, state: await state() });
  }

  for (const name of ['returns', 'returns', 'throws', 'throws', 'bad key', ...Object.keys(BEHAVIOURS)])
    await call(name);

  const controller = new AbortController();
  during = () => controller.abort(new Error('the user left'));
  await call('is aborted', { rest: [controller.signal] });
  during = undefined;
  await call('is aborted');

  if (verbs.includes('slots')) {
    const slot = await run.pool('browser').acquire();
    await call('finds no slot', { through: impatient });
    await slot.release();
    await call('finds no slot');
  }
  if (verbs.includes('budget')) {
    const { available } = await run.budget('llm').status();
    const money = await run.budget('llm').reserve({ amount: available });
    await call('finds no money');
    await money.void({ usageKey: 'free' });
    await call('finds no money');
    during = () => server.advance(7200);
    await call('outlasts its leases');
    during = undefined;
  }
  if (verbs.includes('limit')) {
    await rs.take('search', { units: (await run.quota('search').status()).remaining });
    await call('finds no units', { through: impatient });
  }
  await rs.stop();
  await call('starts after the run');
  return { log, warnings: server.warnings, sent: operations(proxy) };
}

function rejectMerged({ path }) {
  return path.includes('/calls/') ? json(404, { error: { code: 'NOT_FOUND', message: 'no such route' } }) : undefined;
}

async function compare(t, verbs, fault) {
  const [merged, unmerged] = await Promise.all([observe(t, verbs, { fault }), observe(t, verbs, { unmerged: true })]);
  assert.deepEqual(merged.log, unmerged.log);
  assert.deepEqual(merged.warnings, unmerged.warnings);
  for (const route of [BEGIN, END]) assert.ok(merged.sent.includes(route) && !unmerged.sent.includes(route));
}

describe('a merged stack behaves like an unmerged one', () => {
  for (const verbs of [
    FOUR,
    FOUR.toReversed(),
    ['budget', 'once', 'slots', 'limit'],
    ['once', 'tokens', 'held', 'slots', 'budget'],
    ['held', 'limit', 'tenant', 'budget', 'tokens'],
    ['once', 'slots', 'inner', 'budget'],
  ]) {
    it(`with ${verbs.join(' > ')}`, (t) => compare(t, verbs));
  }

  it('if the cluster rejects the merged requests', (t) => compare(t, FOUR, rejectMerged));
});
