// Joining and ending runs, `status`, and the default client.

import assert from 'node:assert/strict';
import { describe, test } from 'node:test';
import { StoppedError } from 'runstate-cluster-sdk';
import { startProgram } from '../support/program.js';
import { deferred, eventually, startServer } from '../support/server.js';
import { useTimings } from '../support/timings.js';
import { startProxied } from './support.js';

const state = async (rs) => (await rs.status()).run.state;

describe('runs', { concurrency: true }, () => {
  test('clients with one run name share the run, which each joins once and on first use', async (t) => {
    const { server, proxy, rs } = await startProxied(t);
    const nightly = rs.run('nightly/eu ü?');
    nightly.child('crawl');
    assert.deepEqual(proxy.requests, []);
    const ids = await Promise.all([nightly.runId(), nightly.runId(), server.client({ run: 'nightly/eu ü?' }).runId()]);
    assert.equal(new Set(ids).size, 1);
    assert.equal(proxy.requests.filter(({ method }) => method !== 'GET').length, 1);
    assert.notEqual(await rs.runId(), ids[0]);
    assert.deepEqual((await nightly.status()).run, {
      id: ids[0],
      name: 'nightly/eu ü?',
      state: 'running',
      deadline: null,
    });
  });

  test('a failed join is tried again by the next call', async (t) => {
    const { proxy, rs } = await startProxied(t);
    proxy.fault = () => ({ status: 403 });
    await assert.rejects(rs.runId(), { name: 'AuthError' });
    proxy.fault = () => undefined;
    assert.equal(await state(rs), 'running');
  });

  for (const [end, ended] of [
    ['stop', 'stopped'],
    ['finish', 'finished'],
  ]) {
    test(`after ${end}, the client stays in the ended run although its name is reused`, async (t) => {
      const rs = (await startServer(t)).client({ run: 'nightly' });
      const id = await rs.runId();
      await Promise.all([rs[end](), rs[end]()]);
      const next = rs.run('nightly');
      assert.notEqual(await next.runId(), id);

      for (const call of [
        () => rs.runId(),
        () => rs.sleep('pause', 1),
        () => rs.together('start', 1),
        () => rs.child().runId(),
      ]) {
        await assert.rejects(call, {
          name: 'StoppedError',
          message: new RegExp(`this client ${ended} it; use runstate.run`),
        });
      }
      await rs.stop();
      assert.deepEqual([await state(rs), await state(next)], [ended, 'running']);
    });
  }

  test('a client learns from a rejected call that another one stopped the run', async (t) => {
    const server = await startServer(t);
    const worker = server.client();
    await worker.runId();
    await server.client().stop();
    await assert.rejects(worker.sleep('pause', 1), StoppedError);
    await eventually(() =>
      worker.runId().then(
        () => false,
        (error) => /it is cancelled/.test(error.message),
      ),
    );
  });

  test('running work sees its signal abort when another client stops the run', async (t) => {
    useTimings({ runPollMs: 100 });
    const server = await startServer(t);
    const [worker, started] = [server.client(), deferred()];
    const crawl = worker.limit(
      'crawl',
      async () => {
        const { signal } = worker.context();
        started.resolve();
        await eventually(() => signal.aborted);
        return signal.reason;
      },
      { max: 10, per: 'minute' },
    );
    const result = crawl();
    await started.promise;
    await server.client().stop();
    assert.ok((await result) instanceof StoppedError);
  });

  test('a StoppedError from another run does not end this one', async (t) => {
    const { proxy, rs } = await startProxied(t);
    const other = rs.run('other');
    await other.stop();
    await assert.rejects(rs.limit('crawl', () => other.runId(), { max: 10, per: 'minute' })(), StoppedError);
    const id = await rs.runId();
    await eventually(() => proxy.requests.some(({ path }) => path.endsWith(`/scopes/${id}`)));
    await rs.together('still-running', 1);
  });

  test('each child is a new run that ends with its parent, but not the reverse', async (t) => {
    const rs = (await startServer(t)).client();
    const [first, second] = [rs.child('crawl'), rs.child('crawl')];
    const grandchild = second.child();
    assert.equal((await rs.scope(await grandchild.runId()).status()).parentId, await second.runId());
    await first.finish();
    assert.deepEqual(await Promise.all([rs, first, second].map(state)), ['running', 'finished', 'running']);
    await rs.stop();
    assert.deepEqual(await Promise.all([first, second, grandchild].map(state)), ['finished', 'stopped', 'stopped']);
    assert.deepEqual([(await second.status()).run.name, (await grandchild.status()).run.name], ['crawl', '']);
  });

  test("a deadline counts from the cluster's time, and applies only to a new run", async (t) => {
    const server = await startServer(t);
    await server.advance(86_400);
    const nightly = server.client().run('nightly', { deadline: '2h' });
    const { deadline } = (await nightly.status()).run;
    assert.ok(Math.abs(deadline - Date.now() - 26 * 3_600_000) < 120_000, `the deadline is ${deadline}`);
    assert.deepEqual((await server.client().run('nightly', { deadline: '1m' }).status()).run.deadline, deadline);

    const child = nightly.child('crawl', { deadline: '10m' });
    await child.runId();
    await server.advance(900);
    assert.deepEqual([await state(nightly), await state(child)], ['running', 'expired']);
    await assert.rejects(child.sleep('pause', 1), { name: 'DeadlineExceededError' });
  });

  test('invalid arguments are rejected without a request', async (t) => {
    const { proxy, rs } = await startProxied(t);
    for (const [call, message] of [
      [() => rs.run(), /^run: must be a name/],
      [() => rs.child({ deadline: '10m' }), /must be a name/],
      [() => rs.run('nightly', new Date()), /expected an object/],
      [() => rs.run('nightly', { deadline: 'soon' }), /^deadline: 'soon' is not a duration/],
      [() => rs.withSpace(''), /^spaceId: /],
      [() => rs.scope(undefined), /expected the ID of a run/],
      [() => rs.queue('reviews', { attempts: 2 }, () => 'reviewed'), /the options must come last/],
    ]) {
      assert.throws(call, { name: 'ConfigError', message });
    }
    assert.deepEqual(proxy.requests, []);
  });
});

describe('status', { concurrency: true }, () => {
  test('it lists the workers and each kind of waiter, also in child runs', async (t) => {
    const server = await startServer(t);
    const rs = server.client({ worker: 'crawler-1' });
    await rs.setup({ slots: { browser: { max: 2 } }, limits: { search: { max: 3, per: 'day' } } });
    const run = rs.scope(await rs.child().runId());
    await Promise.all([
      run.claim('acme').acquire(),
      run.pool('browser').acquire(),
      run.quota('search').take({ units: 3 }),
    ]);
    const [rival, controller] = [server.client().scope(run.id), new AbortController()];
    const wait = { wait: true, signal: controller.signal };
    const waits = Promise.allSettled([
      rival.claim('acme').acquire(wait),
      rival.pool('browser').acquire({ ...wait, units: 2 }),
      rival.quota('search').take({ ...wait, units: 3, timeoutMs: Infinity }),
    ]);
    await eventually(async () => (await rs.status()).waiting.length === 3);

    const { workers, waiting } = await rs.status();
    assert.deepEqual(waiting, [
      { kind: 'slots', name: 'browser', units: 2 },
      { kind: 'limit', name: 'search', units: 3 },
      { kind: 'claim', name: 'acme', units: 1 },
    ]);
    assert.deepEqual(
      workers.map(({ worker, holding }) => [worker, holding]),
      [['crawler-1', 2]],
    );
    assert.ok(workers[0].leaseExpiresAt > new Date());
    controller.abort();
    await waits;
  });

  test('without the read permission, it still has the state', async (t) => {
    const { proxy, rs } = await startProxied(t);
    proxy.fault = ({ path }) => (path.includes('/ops/') ? { status: 403 } : undefined);
    await rs.finish();
    const { run, ...lists } = await rs.status();
    assert.deepEqual([run.state, lists], ['finished', { workers: [], waiting: [] }]);
  });
});

describe('clients', { concurrency: true }, () => {
  test('configure moves a client and its children to another run, and an ended run stays ended', async (t) => {
    const rs = (await startServer(t)).client({ run: 'monday' });
    const [child, named] = [rs.child('crawl'), rs.run('weekly')];
    const [, weekly] = await Promise.all([child.runId(), named.runId()]);
    await rs.stop();
    rs.configure({ run: 'tuesday' });
    assert.equal((await rs.scope(await child.runId()).status()).parentId, await rs.runId());
    assert.equal(await named.runId(), weekly);
    rs.configure({ run: 'monday' });
    await assert.rejects(rs.runId(), StoppedError);
  });

  test('a call that is in progress during configure stays in its run', async (t) => {
    const rs = (await startServer(t)).client({ run: 'monday' });
    const stopping = rs.stop();
    rs.configure({ run: 'tuesday' });
    await stopping;
    assert.equal((await rs.scope(await rs.runId()).status()).effective, 'ACTIVE');
    rs.configure({ run: 'monday' });
    const { name, state } = (await rs.status()).run;
    assert.deepEqual([name, state], ['monday', 'stopped']);
  });

  test('withSpace addresses another space as the same worker', async (t) => {
    const { server, proxy, rs } = await startProxied(t);
    const other = rs.withSpace('spc_other');
    assert.deepEqual([other.spaceId, other.holder, rs.spaceId], ['spc_other', rs.holder, server.env.RUNSTATE_SPACE_ID]);
    await assert.rejects(other.run('nightly').runId(), { name: 'AuthError' });
    assert.equal(proxy.requests.at(-1).path, '/v1/spaces/spc_other/runs/nightly');
    assert.equal(await other.withSpace(rs.spaceId).runId(), await rs.runId());
  });

  test('only the original client closes the connections', async (t) => {
    const rs = (await startServer(t)).client();
    const nightly = rs.run('nightly');
    await Promise.all([nightly, rs.child(), rs.withSpace(rs.spaceId)].map((view) => view.close()));
    await nightly.runId();
    await rs[Symbol.asyncDispose]();
    await assert.rejects(nightly.status(), { name: 'UnavailableError', message: /closed/ });
  });

  test('the named exports are the default client, which can be configured after they are used to define work', async (t) => {
    const server = await startServer(t);
    const { RUNSTATE_API_KEY: apiKey, RUNSTATE_SPACE_ID: spaceId } = server.env;
    const source = `
      import runstate, { configure, events, finish, once, runId, status } from 'runstate-cluster-sdk';
      const research = once((company) => ({ company, run: runstate.context().run.name }), { name: 'research' });
      console.log(await runId().catch((error) => error.name));
      configure(${JSON.stringify({ apiKey, spaceId, run: 'nightly' })});
      console.log((await research('acme')).run, (await runId()) === (await runstate.runId()));
      await finish();
      console.log((await status()).run.state, (await events.list()).events.length > 0);`;
    const program = startProgram(t, source, { RUNSTATE_ENDPOINTS: server.url });
    assert.deepEqual(
      [await program.exited, program.stderr, program.stdout],
      [0, '', 'ConfigError\nnightly true\nfinished true\n'],
    );
  });
});
