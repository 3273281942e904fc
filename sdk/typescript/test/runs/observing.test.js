// Run handles, the event log and diagnostics.

import assert from 'node:assert/strict';
import { describe, test } from 'node:test';
import { startProgram } from '../support/program.js';
import { json, requested } from '../support/proxy.js';
import { eventually, startServer } from '../support/server.js';
import { startProxied } from './support.js';

const LONG_POLL = /\/watch\?.*cursor=/;

async function first(count, events) {
  const found = [];
  for await (const event of events) if (found.push(event) === count) break;
  return found;
}

/** Returns the cursor after the events so far. */
const present = async (rs) => (await rs.events.list({ limit: 1000 })).nextCursor;

async function acquireAll(run, keys) {
  for (const key of keys) await (await run.claim(key).acquire()).release();
}

describe('run handles', { concurrency: true }, () => {
  test('create always makes a new run, and join finds the active one with the name', async (t) => {
    const rs = (await startServer(t)).client();
    const [created, joined] = [await rs.scopes.create({ name: 'nightly' }), await rs.scopes.join('nightly')];
    assert.notEqual(joined.id, created.id);
    assert.equal(await rs.run('nightly').runId(), joined.id);
    assert.equal((await joined.complete()).effective, 'COMPLETED');
    assert.notEqual((await rs.scopes.join('nightly')).id, joined.id);
  });

  test('a run limits its children, and ends them when it ends', async (t) => {
    const rs = (await startServer(t)).client();
    const parent = await rs.scopes.create({ childLimit: 1, deadline: undefined });
    const child = await parent.child({ name: 'crawl' });
    await assert.rejects(parent.child(), { name: 'ConflictError', message: /childLimit is 1/ });
    await parent.cancel();
    const { name, parentId, effective } = await rs.scope(child.id).status();
    assert.deepEqual([name, parentId, effective], ['crawl', parent.id, 'CANCELLED']);
    await assert.rejects(child.child(), { name: 'ScopeCancelledError' });
  });

  test('a deadline is a Date or a string with an offset', async (t) => {
    const { scopes } = (await startServer(t)).client();
    const deadline = new Date(Date.now() + 3_600_000);
    for (const run of [
      await scopes.create({ deadline }),
      await scopes.join('nightly', { deadline: deadline.toISOString() }),
    ]) {
      assert.deepEqual(new Date((await run.status()).deadline), deadline);
    }
    await assert.rejects(scopes.create({ deadline: '2h' }), { name: 'ValidationError', message: /deadline/ });
  });

  test('an unknown or missing ID is a rejection', async (t) => {
    const rs = (await startServer(t)).client();
    await assert.rejects(rs.scope('scp_missing').status(), { name: 'NotFoundError', status: 404, requestId: /./ });
    await assert.rejects(rs.scopes.join(), { name: 'ValidationError', message: /^name: / });
    await assert.rejects(rs.diagnostics.explain(undefined), { name: 'ValidationError', message: /^id: / });
  });
});

describe('events', { concurrency: true }, () => {
  test('the verb yields the later events of the run and its children, of the given types', async (t) => {
    const { proxy, rs } = await startProxied(t);
    const [run, other] = [rs.scope(await rs.runId()), await rs.scopes.create()];
    await acquireAll(run, ['before']);
    const reading = first(2, rs.events({ types: ['claim.acquired'] }));
    await requested(proxy, LONG_POLL);
    await acquireAll(other, ['elsewhere']);
    await acquireAll(run, ['acme']);
    await acquireAll(await run.child(), ['globex']);

    const events = await reading;
    assert.deepEqual(
      events.map(({ type, data }) => [type, data.key]),
      [
        ['claim.acquired', 'acme'],
        ['claim.acquired', 'globex'],
      ],
    );
    assert.ok(Math.abs(events[0].at - Date.now()) < 120_000 && events[0].id < events[1].id);
  });

  test('a reader from the start warns once if its run has lost events, and no other reader does', async (t) => {
    const server = await startServer(t);
    const rs = server.client();
    const read = async (run, count, after = 'start') =>
      (await first(count, run.events({ types: 'text', after }))).map(({ data }) => data.text).join('');
    const turn = rs.child('turn');
    await turn.emit('text', { text: 'Do not ' });
    assert.equal(await read(turn, 1), 'Do not ');
    await server.advance(8 * 86_400);
    const later = rs.child('later');
    await later.emit('text', { text: 'Hello.' });
    assert.equal(await read(later, 1), 'Hello.');
    const cursor = await turn.emit('text', { text: 'send ' });
    await turn.emit('text', { text: 'the money.' });
    assert.equal(await read(turn, 1, cursor), 'the money.');
    assert.deepEqual([(await rs.events.list()).incomplete, server.warnings], [true, []]);

    assert.deepEqual([await read(turn, 2), server.warnings.length], ['send the money.', 1]);
    assert.match(server.warnings[0], new RegExp(`events of run ${await turn.runId()}.*job.stream.*eventCount`));
  });

  test('list pages through the log', async (t) => {
    const rs = (await startServer(t)).client();
    await acquireAll(await rs.scopes.create(), ['acme', 'globex']);
    const { events } = await rs.events.list();
    const page = await rs.events.list({ limit: 2 });
    assert.deepEqual([...page.events, ...(await rs.events.list({ cursor: page.nextCursor })).events], events);
    assert.deepEqual([page.events.length, page.more], [2, true]);
  });

  test("watch resumes after any event's cursor, and filters by type or object", async (t) => {
    const rs = (await startServer(t)).client();
    const cursor = await present(rs);
    await acquireAll(await rs.scopes.create(), ['a', 'b', 'c', 'd']);
    const keys = (events) => events.map(({ payload }) => payload.key);
    const events = await first(4, rs.events.watch({ cursor, types: 'claim.acquired', limit: 2 }));
    assert.deepEqual(keys(events), ['a', 'b', 'c', 'd']);
    for (const index of [0, 1]) {
      const resumed = rs.events.watch({ cursor: events[index].cursor, types: new Set(['claim.acquired']) });
      assert.deepEqual(await first(1, resumed).then(keys), keys([events[index + 1]]));
    }
    const ofOne = await first(2, rs.events.watch({ cursor, aggregate: { type: 'claim', id: 'c' } }));
    assert.deepEqual(keys(ofOne), ['c', 'c']);
  });

  test('watch continues without a gap after an outage, but fails in one that precedes its first cursor', async (t) => {
    const { server, proxy } = await startProxied(t);
    const [direct, rs] = [server.client(), server.client({ endpoints: proxy.url, retries: 0 })];
    proxy.fault = () => 'reset';
    for (const cursor of [undefined, null]) {
      await assert.rejects(rs.events.watch({ cursor }).next(), { name: 'UnavailableError' });
    }
    const reading = first(2, rs.events.watch({ cursor: await present(direct), types: 'claim.acquired' }));
    await eventually(() => server.warnings.length > 0);
    await acquireAll(await direct.scopes.create(), ['acme', 'globex']);
    proxy.fault = () => undefined;
    assert.deepEqual(
      (await reading).map(({ payload }) => payload.key),
      ['acme', 'globex'],
    );
  });

  test('an expired cursor is an error', async (t) => {
    const { proxy, rs } = await startProxied(t);
    proxy.fault = () => json(410, { error: { code: 'CURSOR_EXPIRED', message: 'the events were deleted' } });
    await assert.rejects(rs.events.watch({ cursor: '1' }).next(), { name: 'CursorExpiredError' });
  });

  test('an abort at each step ends the iteration without an error', async (t) => {
    const { proxy, rs } = await startProxied(t);
    for (const [index, step] of [/\/watch/, LONG_POLL, /\/runs\//].entries()) {
      const controller = new AbortController();
      proxy.fault = ({ path }) => (step.test(path) ? (controller.abort(), 'hang') : undefined);
      assert.deepEqual(await first(1, rs.run(`run-${index}`).events({ signal: controller.signal })), []);
    }
  });

  test('an abort also drops the rest of a page', async (t) => {
    const rs = (await startServer(t)).client();
    const [cursor, controller] = [await present(rs), new AbortController()];
    await acquireAll(await rs.scopes.create(), ['acme']);
    const events = rs.events.watch({ cursor, signal: controller.signal });
    assert.equal((await events.next()).done, false);
    controller.abort();
    assert.equal((await events.next()).done, true);
  });

  test('a reader keeps the process alive until it leaves the loop', async (t) => {
    const { server, proxy, rs } = await startProxied(t);
    const source = `
      import { events } from 'runstate-cluster-sdk';
      for await (const { type } of events()) { console.log(type); break; }`;
    const program = startProgram(t, source, { ...server.env, RUNSTATE_ENDPOINTS: proxy.url });
    await requested(proxy, LONG_POLL);
    await rs.stop();
    assert.deepEqual([await program.exited, program.stdout, program.stderr], [0, 'scope.cancelled\n', '']);
  });

  test('invalid filters are rejected', async (t) => {
    const { events } = (await startServer(t)).client();
    for (const options of [
      { aggregate: { type: 'claim' } },
      { types: { failed: true } },
      { types: [undefined] },
      { waitSeconds: 0 },
      { type: 'task.failed' },
    ]) {
      await assert.rejects(events.watch(options).next(), { name: 'ConfigError' });
    }
    await assert.rejects(events(['task.failed']).next(), { name: 'ConfigError' });
  });
});

describe('diagnostics', { concurrency: true }, () => {
  test('they show who holds a pool, who waits for it, and why a task waits', async (t) => {
    const server = await startServer(t);
    const rs = server.client({ worker: 'crawler-1' });
    const run = await rs.scopes.create();
    await Promise.all([rs.pools.ensure('browser', { capacity: 1 }), rs.mailboxes.ensure('reviews')]);
    const lease = await run.pool('browser').acquire();
    const waiting = server.client().scope(run.id).pool('browser').acquire({ wait: true });
    const waiter = await eventually(async () => (await rs.diagnostics.waits()).waiting[0]);
    assert.deepEqual([waiter.permit, waiter.units], ['browser', 1]);
    assert.deepEqual(
      (await rs.diagnostics.workers(run.id)).map(({ holder }) => holder),
      ['crawler-1'],
    );

    const task = await run.mailbox('reviews').submit('main.ts', { key: 'main.ts' });
    assert.deepEqual(await rs.diagnostics.explain(task.id), await server.http('GET', `/ops/explain/${task.id}`));
    assert.equal((await rs.diagnostics.run(run.id)).tasks.PENDING, 1);
    await lease.release();
    await waiting;
  });

  test('a worker on several pages is reported once, with its earliest expiry', async (t) => {
    const { proxy, rs } = await startProxied(t);
    const page = (key, earliestLeaseExpiry, nextCursor) => ({
      run: { id: 'scp_1' },
      tasks: {},
      workers: [{ holder: 'crawler-1', keys: [key], holds: [{ key }], earliestLeaseExpiry }],
      waiting: [],
      waitingAllowances: [],
      waitingClaims: [{ key }],
      nextCursor,
    });
    const [early, late] = ['2030-01-01T00:00:10.000Z', '2030-01-01T00:00:20.000Z'];
    proxy.fault = ({ path }) => json(200, path.endsWith('cursor=2') ? page('b', early, null) : page('a', late, '2'));
    const both = [{ key: 'a' }, { key: 'b' }];
    assert.deepEqual(await rs.diagnostics.workers('scp_1'), [
      { holder: 'crawler-1', keys: ['a', 'b'], holds: both, earliestLeaseExpiry: early },
    ]);
    assert.deepEqual((await rs.diagnostics.waits()).waitingClaims, both);
  });
});
