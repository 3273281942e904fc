import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { start } from '../queues/helpers.js';
import { eventually } from '../support/server.js';
import { startClient } from '../support/verbs.js';

const ok = () => 'ok';
const declaring = (rs, n) => [
  rs.limit('search', ok, { max: n, per: 'minute' }),
  rs.slots('browser', ok, { max: n }),
  rs.budget('llm', ok, { reserve: 1, limit: n }),
];
const callAll = (functions) => Promise.all(functions.map((fn) => fn()));
const settings = (n) => ({
  limits: { search: { max: n, per: 'minute' } },
  slots: { browser: { max: n } },
  budgets: { llm: { limit: n } },
});

describe('an update', () => {
  it('lets code that declares the earlier values run with one warning each, while ensure stays strict', async (t) => {
    const { server, rs, run } = await startClient(t);
    await rs.setup(settings(1));
    await rs.setup({ ...settings(5), update: true });
    const old = server.client();
    await old.setup(settings(1));
    for (let call = 0; call < 3; call++) await callAll(declaring(old, 1));
    assert.equal(server.warnings.length, 3);
    assert.match(
      server.warnings.join(),
      /limit 'search' was updated to { max: 5 }, but this program declares { max: 1 }/,
    );
    assert.equal((await run.pool('browser').status()).unitsTotal, 5);
    await assert.rejects(old.pools.ensure('browser', { capacity: 1 }), { name: 'ConflictError' });
  });

  it('is the remedy that a conflict names', async (t) => {
    const { rs } = await startClient(t);
    await rs.setup(settings(60));
    await assert.rejects(declaring(rs, 120)[0](), {
      name: 'ConflictError',
      message:
        "limit 'search' already exists with { max: 60 }, not { max: 120 }. To change it, call " +
        "`setup({ limits: { search: { max: 120, per: 'minute' } }, update: true })` or run " +
        '`runstate limits set search --max 120`.',
    });
  });

  it('changes only the given settings through a handle', async (t) => {
    const { rs } = await startClient(t);
    await rs.setup({ ...settings(5), budgets: { llm: { limit: 5, scale: 4 } }, queues: { pages: { attempts: 2 } } });
    const quota = await rs.quotas.update('search', { unitsPerWindow: 9 });
    assert.deepEqual([quota.unitsLimit, quota.windowSeconds], [9, 60]);
    assert.equal((await rs.pools.update('browser', { capacity: 9 })).units, 9);
    assert.equal((await rs.budgets.update('llm', { limit: '9.0004' })).limitMinor, '90004');
    const queue = await rs.mailboxes.update('pages', { backlogLimit: 9 });
    assert.deepEqual([queue.backlogLimit, queue.maxAttempts, queue.paused], [9, 2, false]);
    await assert.rejects(rs.quotas.update('search', {}), /no setting was given/);
    await assert.rejects(rs.mailboxes.update('typo', { backlogLimit: 9 }), { name: 'NotFoundError' });
  });

  it("cannot change a budget's currency, or lower it below its spending", async (t) => {
    const { rs } = await startClient(t);
    await rs.budget('llm', ok, { reserve: 2.5, limit: 5 })();
    await assert.rejects(
      rs.setup({ budgets: { llm: { limit: 9, currency: 'EUR' } }, update: true }),
      /cannot be changed/,
    );
    await assert.rejects(rs.budgets.update('llm', { limit: 2 }), /2.5 is spent or reserved/);
  });

  it("replaces a queue's requirements for a program that declares the earlier ones", async (t) => {
    const { rs, server, serve, warned } = await start(t);
    await rs.setup({ ...settings(5), queues: { pages: { budget: { name: 'llm', reserve: 1 }, slots: 'browser' } } });
    await rs.setup({ queues: { pages: { slots: null } }, update: true });
    await rs
      .scope(await rs.runId())
      .pool('browser')
      .acquire({ units: 5 });
    const old = server.client();
    const pages = old.queue('pages', ok, { budget: { name: 'llm', reserve: 1 }, slots: 'browser' });
    serve({}, old);
    assert.equal(await pages('a.html'), 'ok');
    assert.equal(
      Number(
        (
          await rs
            .scope(await rs.runId())
            .budget('llm')
            .status()
        ).spent,
      ),
      0,
    );
    assert.equal(warned("queue 'pages' was updated to { slots: null, budget: null }"), 1);
  });
});

describe('a deleted resource', () => {
  const deleteAll = (rs) =>
    Promise.all([rs.quotas.delete('search'), rs.pools.delete('browser'), rs.budgets.delete('llm')]);

  it('is declared again by a verb', async (t) => {
    const { server, rs, balance } = await startClient(t);
    const functions = declaring(rs, 1);
    await callAll(functions);
    await deleteAll(server.client());
    assert.deepEqual(await callAll(functions), ['ok', 'ok', 'ok']);
    assert.deepEqual(await balance(), { spent: 1, reserved: 0 });
  });

  it('is not found by a handle, which then follows the name to its successor', async (t) => {
    const { server, rs, run } = await startClient(t);
    const calls = [
      () => run.quota('search').take(),
      () => run.pool('browser').run(ok),
      () => run.budget('llm').status(),
    ];
    const admin = server.client();
    await rs.setup(settings(1));
    await callAll(calls);
    await deleteAll(admin);
    await admin.setup(settings(7));
    const [{ remaining }, result, { limitMinor }] = await callAll(calls);
    assert.deepEqual([remaining, result, limitMinor], [6, 'ok', '700']);
    await deleteAll(admin);
    for (const call of calls) await assert.rejects(call, { name: 'NotFoundError' });
  });

  for (const cost of [0, 2]) {
    it(`is replaced by its successor in a worker's charge of ${cost}`, async (t) => {
      const { rs, server, serve } = await start(t);
      const [admin, budget] = [server.client(), { name: 'llm', reserve: 1 }];
      await admin.setup(settings(5));
      const pages = rs.queue('pages', ok, { budget: { ...budget, cost: () => cost } });
      serve();
      await eventually(async () => (await server.http('GET', '/mailboxes')).mailboxes.length);
      await admin.mailboxes.update('pages', { requirements: {} });
      await admin.budgets.delete('llm');
      await admin.setup({ ...settings(5), queues: { pages: { budget } }, update: true });
      await pages('a.html');
      const successor = admin.scope(await admin.runId()).budget('llm');
      await eventually(async () => Number((await successor.status()).reserved) === 0);
      assert.equal(Number((await successor.status()).spent), cost);
    });
  }
});

it('a paused queue accepts jobs, and delivers them once it is resumed', async (t) => {
  const { rs, run } = await startClient(t);
  await rs.mailboxes.ensure('pages');
  assert.equal((await rs.mailboxes.pause('pages')).paused, true);
  await rs.queue('pages').send('a.html');
  assert.equal(await run.mailbox('pages').receive(), null);
  assert.equal((await rs.mailboxes.resume('pages')).paused, false);
  assert.equal((await run.mailbox('pages').receive()).data, 'a.html');
});
