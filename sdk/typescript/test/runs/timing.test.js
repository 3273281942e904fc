// `sleep` and `together`, and the timers and barriers behind them.

import assert from 'node:assert/strict';
import { describe, test } from 'node:test';
import { startProgram } from '../support/program.js';
import { requested } from '../support/proxy.js';
import { eventually, startServer } from '../support/server.js';
import { assertAborts, startProxied } from './support.js';

const TIMER_POLL = /\/timers\/[^/]+\?waitMs/;
const BARRIER_POLL = /\/barriers\/[^/]+\?waitMs/;
const bodyOf = (proxy, pattern) => JSON.parse(proxy.requests.findLast(({ path }) => pattern.test(path)).body);

describe('sleep', { concurrency: true }, () => {
  test('after a restart it sleeps only for the remaining time, and later calls return at once', async (t) => {
    const { server, proxy, rs } = await startProxied(t);
    const interrupted = assert.rejects(rs.sleep('cooldown', '1h'), { name: 'UnavailableError' });
    await requested(proxy, TIMER_POLL);
    await rs.close();
    await interrupted;
    await server.advance(3000);

    proxy.requests.length = 0;
    const restarted = server.client({ endpoints: proxy.url });
    let woken = 0;
    const sleeping = [1, 2].map(() => restarted.sleep('cooldown', '1h').then(() => woken++));
    await requested(proxy, TIMER_POLL);
    assert.equal(woken, 0);
    await server.advance(601);
    await Promise.all(sleeping);
    assert.equal(await restarted.sleep('cooldown', '1h'), undefined);
  });

  test('zero and a time in the past do not wait', async (t) => {
    const { proxy, rs } = await startProxied(t);
    await rs.sleep('now', 0);
    await rs.sleep('launch', { until: new Date('2020-01-02T03:04:05Z') });
    assert.equal(bodyOf(proxy, /by-name\/launch/).at, '2020-01-02T03:04:05.000Z');
  });

  test('a fraction rounds up, and the process lives until the timer fires and no longer', async (t) => {
    const { server, proxy } = await startProxied(t);
    const source = `import { sleep } from 'runstate-cluster-sdk'; sleep('pause', '200ms').then(() => console.log('awake'));`;
    const program = startProgram(t, source, { ...server.env, RUNSTATE_ENDPOINTS: proxy.url });
    assert.deepEqual([await program.exited, program.stdout, program.stderr], [0, 'awake\n', '']);
    assert.equal(bodyOf(proxy, /by-name\/pause/).afterSeconds, 1);
  });

  test('the end of the run ends it', async (t) => {
    const { server, proxy, rs } = await startProxied(t);
    const stopped = assert.rejects(rs.sleep('pause', '30d'), { name: 'ScopeCancelledError' });
    const expired = assert.rejects(rs.run('short', { deadline: '10m' }).sleep('pause', '1h'), {
      name: 'DeadlineExceededError',
    });
    await eventually(
      () => new Set(proxy.requests.map(({ path }) => TIMER_POLL.exec(path)?.[0]).filter(Boolean)).size === 2,
    );
    await server.client().stop();
    await server.advance(700);
    await Promise.all([stopped, expired]);
  });

  test('an abort ends it at each step', async (t) => {
    const { proxy, rs } = await startProxied(t);
    for (const step of [/\/timers\/by-name/, TIMER_POLL]) {
      await assertAborts(proxy, step, (signal) => rs.sleep('pause', '1h', { signal }));
    }
    await assertAborts(proxy, /\/runs\//, (signal) => rs.run('new').sleep('launch', { until: new Date(), signal }));
  });

  test('invalid arguments are rejected without a request', async (t) => {
    const { proxy, rs } = await startProxied(t);
    const until = new Date();
    for (const args of [
      [5],
      ['pause'],
      ['pause', {}],
      ['pause', 'soon'],
      ['pause', until],
      ['pause', 1, { until }],
      ['pause', { until }, { signal: AbortSignal.abort() }],
    ]) {
      await assert.rejects(rs.sleep(...args), { name: 'ConfigError' });
    }
    assert.deepEqual(proxy.requests, []);
  });
});

// Not concurrent: runs that different servers create in the same millisecond are indistinguishable.
describe('together', () => {
  test('concurrent calls count separately, and calls after the release return at once', async (t) => {
    const server = await startServer(t);
    const [rs, other] = [server.client({ worker: 'a' }), server.client({ worker: 'b' })];
    const barrier = await rs.scope(await rs.runId()).barriers.create({ name: 'start', target: 3 });
    let released = 0;
    const calls = [1, 2].map(() => rs.together('start', 3).then(() => released++));
    await eventually(async () => (await barrier.status()).arrived === 2);
    assert.equal(released, 0);
    await Promise.all([...calls, other.together('start', 3)]);
    await server.client({ worker: 'late' }).together('start', 3);
    await assert.rejects(other.together('start', 4), { name: 'ConflictError' });
  });

  test('clients of one worker count separately in one cluster, and do not affect another cluster', async (t) => {
    const [{ server, proxy, rs }, elsewhere] = await Promise.all([startProxied(t), startServer(t)]);
    await elsewhere.advance(1);
    const waiting = rs.together('start', 2);
    await requested(proxy, BARRIER_POLL);
    const arriveElsewhere = () => assert.rejects(elsewhere.client().together('start', 2, { timeout: 0 }), /1 of 2/);
    await arriveElsewhere();
    await Promise.all([waiting, server.client().together('start', 2, { timeout: 0 })]);
    await arriveElsewhere();
  });

  test('a worker that times out and retries, or restarts, counts once', async (t) => {
    const server = await startServer(t);
    const rs = server.client({ worker: 'a' });
    for (const [client, timeout] of [
      [rs, '50ms'],
      [rs, 0],
      [server.client({ worker: 'a' }), 0],
    ]) {
      await assert.rejects(client.together('start', 2, { timeout }), {
        name: 'TimeoutError',
        message: /barrier 'start': 1 of 2/,
      });
    }
    await server.client({ worker: 'b' }).together('start', 2, { timeout: 0 });
  });

  test('the end of the run ends it', async (t) => {
    const { server, proxy, rs } = await startProxied(t);
    const rejected = assert.rejects(rs.together('start', 2), { name: 'BarrierCancelledError' });
    await requested(proxy, BARRIER_POLL);
    await server.client().finish();
    await rejected;
  });

  test('an abort ends it at each step, and a retry does not count twice', async (t) => {
    const { proxy, rs } = await startProxied(t);
    for (const step of [/\/barriers\/by-name/, /\/arrive/, BARRIER_POLL]) {
      await assertAborts(proxy, step, (signal) => rs.together('start', 2, { signal }));
    }
    await assert.rejects(rs.together('start', 2, { timeout: 0 }), /1 of 2/);
    await assertAborts(proxy, /\/runs\//, (signal) => rs.run('new').together('start', 2, { signal }));
  });

  test('invalid arguments are rejected without a request', async (t) => {
    const { proxy, rs } = await startProxied(t);
    for (const args of [['start'], ['start', 0], ['', 2], ['start', 2, '10m'], ['start', 2, { timeoutMs: 5 }]]) {
      await assert.rejects(rs.together(...args), { name: 'ConfigError' });
    }
    assert.deepEqual(proxy.requests, []);
  });
});

describe('timers', { concurrency: true }, () => {
  test('a one-off timer wakes every waiter with the same time, also after a timeout', async (t) => {
    const server = await startServer(t);
    const { timers } = await server.client().scopes.create();
    const timer = await timers.create({ afterSeconds: 600 });
    await assert.rejects(timer.wait({ timeoutMs: 20 }), { name: 'TimeoutError', code: 'WAIT_TIMEOUT' });
    const waits = [timer.wait(), timers.get(timer.id).wait()];
    await server.advance(601);
    const [first, second] = await Promise.all(waits);
    assert.ok(first.firedAt >= timer.fireAt);
    assert.deepEqual([second, await timer.wait({ timeoutMs: 0 })], [first, first]);
  });

  test('each wait acknowledges one firing of a recurring timer', async (t) => {
    const server = await startServer(t);
    const { timers } = await server.client().scopes.create();
    const timer = await timers.create({ name: 'report', everySeconds: 600 });
    let previous = new Date(0);
    for (let round = 0; round < 2; round++) {
      await server.advance(601);
      const { firedAt } = await timer.wait();
      assert.ok(firedAt > previous);
      previous = firedAt;
      await assert.rejects(timer.wait({ timeoutMs: 0 }), { name: 'TimeoutError' });
    }
    await assert.rejects(timers.create({ name: 'report', everySeconds: 60 }), { name: 'ConflictError' });
  });

  test('a cron schedule uses its time zone', async (t) => {
    const { timers } = await (await startServer(t)).client().scopes.create();
    const { fireAt } = await timers.create({ cron: '0 9 * * *', timeZone: 'Asia/Kolkata', missed: 'CATCH_UP' });
    assert.match(fireAt.toISOString(), /T03:30:00/);
  });

  test('cancelling a timer ends its waits with a conflict', async (t) => {
    const { timers } = await (await startServer(t)).client().scopes.create();
    const timer = await timers.create({ at: new Date(Date.now() + 3_600_000) });
    const rejected = assert.rejects(timer.wait(), { name: 'ConflictError', message: /was cancelled/ });
    assert.equal((await timer.cancel()).state, 'CANCELLED');
    await rejected;
  });

  test('an abort during the acknowledgement does not lose the firing', async (t) => {
    const { server, proxy, rs } = await startProxied(t);
    const timer = await (await rs.scopes.create()).timers.create({ everySeconds: 600 });
    await server.advance(601);
    const controller = new AbortController();
    proxy.fault = ({ path }) => void (path.endsWith('/ack') && controller.abort());
    assert.ok((await timer.wait({ signal: controller.signal })).firedAt >= timer.fireAt);
    assert.ok(controller.signal.aborted);
  });

  test('an unnamed timer whose creation was aborted is cancelled', async (t) => {
    const { proxy, rs } = await startProxied(t);
    const [{ timers }, controller] = [await rs.scopes.create(), new AbortController()];
    proxy.fault = () => (controller.signal.aborted ? undefined : (controller.abort(), 'hold-response'));
    await assert.rejects(timers.create({ everySeconds: 60, signal: controller.signal }), { name: 'AbortError' });
    const id = await eventually(() =>
      proxy.requests.map(({ path }) => /timers\/(.+)\/cancel/.exec(path)?.[1]).find(Boolean),
    );
    await eventually(async () => (await timers.get(id).status()).state === 'CANCELLED');
  });
});

describe('barriers', { concurrency: true }, () => {
  test('a key counts once, and a new key after the release is rejected', async (t) => {
    const { barriers } = await (await startServer(t)).client().scopes.create();
    const barrier = await barriers.create({ target: 2 });
    await barrier.arrive({ key: 'a' });
    assert.equal((await barrier.arrive({ key: 'a' })).arrived, 1);
    await assert.rejects(barrier.wait({ timeoutMs: 20 }), {
      code: 'WAIT_TIMEOUT',
      message: new RegExp(`${barrier.id}: 1 of 2`),
    });
    await assert.rejects(barrier.reset(), { name: 'ConflictError' });
    const [{ state }] = await Promise.all([barriers.get(barrier.id).wait(), barrier.arrive({ key: 'b' })]);
    assert.equal(state, 'RELEASED');
    await assert.rejects(barrier.arrive({ key: 'c' }), { name: 'ConflictError', code: 'BARRIER_RELEASED' });
  });

  test('a wait for a released epoch succeeds after a reset, and after the end of the run', async (t) => {
    const run = await (await startServer(t)).client().scopes.create();
    const barrier = await run.barriers.create({ target: 1, name: 'round' });
    const { epoch } = await barrier.arrive({ key: 'a' });
    await Promise.all([barrier.reset({ epoch }), barrier.reset({ epoch })]);
    assert.equal((await barrier.wait({ epoch })).epoch, epoch + 1);
    await assert.rejects(barrier.wait({ timeoutMs: 0 }), { name: 'TimeoutError' });
    await run.cancel();
    await barrier.wait({ epoch });
    await assert.rejects(barrier.wait(), { name: 'BarrierCancelledError' });
  });

  test('an abort ends a wait that is reading the current epoch', async (t) => {
    const { proxy, rs } = await startProxied(t);
    const barrier = await (await rs.scopes.create()).barriers.create({ target: 2 });
    await assertAborts(proxy, /\/barriers\//, (signal) => barrier.wait({ signal }));
  });
});
