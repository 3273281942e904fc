// What a handler can still do after its attempt has ended, and what its own `finish` does to the attempt.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { context, Meter, refusalOf, RetryLater, use } from 'runstate-cluster-sdk';
import { operations } from '../support/proxy.js';
import { aborted, BEFORE_EXPIRY_MS, deferred, eventually, HANG_SECONDS } from '../support/server.js';
import { FREQUENT_CHECKS, useTimings } from '../support/timings.js';
import { gated } from '../support/verbs.js';
import { forever, start } from './helpers.js';

const CANCELLED = { name: 'LeaseLostError', message: 'the job was cancelled: the user pressed Stop' };
const TIMED_OUT = { name: 'LeaseLostError', message: 'the attempt exceeded its timeout of 0.5 s' };

/** Sends a job whose handler is `work`. `outcome` settles as the first call of that does. */
async function runJob({ rs, serve }, work, options) {
  const [started, outcome] = [deferred(), deferred()];
  const handler = () => {
    started.resolve(context());
    outcome.resolve(work());
    return outcome.promise;
  };
  const job = await rs.queue('research', handler, { attempts: 1, ...options }).send('tides');
  const worker = serve();
  return { job, worker, outcome: outcome.promise, ...(await started.promise) };
}

describe("the reason of a handler's signal", { concurrency: true }, () => {
  for (const [message, end] of [
    ['the job was cancelled', ({ job }) => job.cancel()],
    ['the job was cancelled: the run has ended', ({ job }) => job.cancel('the run has ended')],
    ['the job was cancelled, because its run has ended', ({ server }) => server.client().stop()],
    ['the attempt was replaced: the lease expired', ({ server }) => server.advance(31)],
    ['the attempt was replaced: the worker shut down, and returned it to its queue', ({ worker }) => worker.stop()],
  ]) {
    it(`is "${message}"`, async (t) => {
      useTimings(FREQUENT_CHECKS);
      const started = await start(t);
      const running = await runJob(started, forever, { attempts: 2 });
      await end({ ...started, ...running });
      const { name, message: found } = await aborted(running.signal);
      assert.deepEqual([name, found], ['LeaseLostError', message]);
      assert.throws(running.throwIfLost, { message });
    });
  }

  it('names the gather that has enough results', async (t) => {
    useTimings(FREQUENT_CHECKS);
    const { rs, serve } = await start(t);
    const slow = gated();
    const handler = (input) => (input === 'slow' ? slow() : slow.started.then(() => input));
    const steps = rs.queue('steps', handler, { concurrency: 2 });
    serve();
    await steps.gather(['slow', 'fast'], { need: 1 });
    const { message } = await aborted((await slow.started).signal);
    assert.equal(message, 'the job was cancelled, because its gather no longer needs it');
  });
});

describe('an interrupted attempt', { concurrency: true }, () => {
  for (const stacked of [false, true]) {
    it(`leaves no reservation of a ${stacked ? 'stacked ' : ''}budget call to block the next one`, async (t) => {
      const { rs, server, serve } = await start(t);
      const work = gated();
      const pay = rs.budget('llm', (blocks) => (blocks ? work() : null), {
        reserve: 0.4,
        limit: 0.5,
        cost: () => 0.01,
        onExpiry: 'release',
      });
      const step = stacked ? rs.once(pay, { name: 'step' }) : pay;
      await step(false); // a stack begins with one request once it knows the budget
      const handler = () => (context().attempt === 1 ? step(true) : pay(false).then(() => 'report'));
      const job = await rs.queue('research', handler, { concurrency: 2, attempts: 2 }).send('tides');
      serve();
      await work.started;
      await server.advance(60);
      assert.equal(await job.result({ timeout: HANG_SECONDS }), 'report');
      work.resolve();
    });
  }

  it('starts no paid call, but can clean up', async (t) => {
    useTimings(FREQUENT_CHECKS);
    const started = await start(t);
    const { rs, server } = started;
    const provider = t.mock.fn(async () => Response.json({}));
    const meter = new Meter('llm', { rpm: 100, fetch: provider, runstate: rs });
    const body = JSON.stringify({ model: 'small', messages: [] });
    const plan = rs.once(() => 'stored', { name: 'plan', key: () => 'plan' });
    await plan();
    const work = async () => {
      await aborted(context().signal);
      for (const path of ['chat/completions', 'images/generations']) {
        const response = await meter.fetch(`${server.url}/v1/${path}`, { method: 'POST', body });
        assert.equal(refusalOf(response).message, CANCELLED.message);
      }
      await assert.rejects(meter.call('small', provider, { inputTokens: 1 }), CANCELLED);
      await assert.rejects(rs.budget('llm', provider, { reserve: 1, limit: 5 })(), CANCELLED);
      await assert.rejects(rs.once(provider, { name: 'write' })(), CANCELLED);
      assert.equal(await plan(), 'stored');
      return (await (await rs.queue('cleanup').send('tides')).status()).state;
    };
    const { job, outcome } = await runJob(started, work);
    await job.cancel('the user pressed Stop');
    assert.equal(await outcome, 'waiting');
    assert.equal(provider.mock.callCount(), 0);
  });

  it('ends its waits, and is refused new ones', async (t) => {
    const started = await start(t);
    const { rs, server } = started;
    await rs.setup({ limits: { search: { max: 1, per: 'hour' } }, slots: { browser: { max: 1 } } });
    const [run, holder] = [rs.scope(await rs.runId()), gated()];
    const holding = rs.once(holder, { name: 'plan', key: () => 'plan' })();
    await Promise.all([holder.started, rs.take('search'), run.pool('browser').acquire(), run.claim('a').acquire()]);
    const pending = await rs.queue('unserved').send('tides');
    const waits = [
      rs.once(assert.fail, { name: 'plan', key: () => 'plan' }),
      rs.slots('browser', assert.fail),
      () => rs.take('search'),
      () => run.quota('search').take(),
      () => run.claim('a').acquire({ wait: true }),
      () => run.task(pending.id).result(),
      () => rs.sleep('nap', '1h'),
      () => rs.together('start', 2),
      () => rs.events({ types: 'never' }).next(),
    ];
    const allEnd = () => Promise.all(waits.map((wait) => assert.rejects(wait(), TIMED_OUT, String(wait))));
    const { outcome, signal } = await runJob(started, () => allEnd().then(allEnd), { timeout: 0.5 });
    await outcome;
    assert.equal(signal.reason.name, 'TimeoutError');
    await eventually(
      async () => (await server.http('GET', '/ops/waits')).waitingAllowances.length === 0,
      BEFORE_EXPIRY_MS,
    );
    holder.resolve();
    await holding;
  });

  it('releases the key of a function that swallowed a refusal', async (t) => {
    const started = await start(t);
    const { rs } = started;
    const draft = rs.once(() => rs.sleep('nap', '1h').catch(() => 'half a draft'), {
      name: 'draft',
      key: () => 'draft',
      attempts: 1,
    });
    const { outcome } = await runJob(started, draft, { timeout: 0.5 });
    await assert.rejects(outcome, /exceeded its timeout/);
    assert.equal(await rs.once(() => context().attempt, { name: 'draft', key: () => 'draft' })(), 1);
  });

  it('of consume is refused too', async (t) => {
    useTimings(FREQUENT_CHECKS);
    const { rs } = await start(t);
    await rs.mailboxes.ensure('reviews');
    const queue = rs.scope(await rs.runId()).mailbox('reviews');
    const [ticket, outcome, stop] = [await queue.submit('a.ts', { key: 'a' }), deferred(), new AbortController()];
    const handler = async () => {
      await ticket.cancel('the user pressed Stop');
      await rs.sleep('nap', '1h').catch(outcome.reject);
    };
    const consuming = queue.consume(handler, { signal: stop.signal });
    await assert.rejects(outcome.promise, CANCELLED);
    stop.abort();
    await consuming;
  });
});

for (const [how, end] of Object.entries({
  succeeded: () => 'done',
  failed: () => Promise.reject(new Error('busy')),
  'was postponed': () => Promise.reject(new RetryLater('1h')),
})) {
  it(`work that outlives an attempt which ${how} is not refused`, async (t) => {
    const started = await start(t);
    const [{ rs }, ended, later] = [started, deferred(), deferred()];
    const work = async () => {
      later.resolve(ended.promise.then(rs.budget('llm', () => 'paid', { reserve: 1, limit: 5 })));
      return end();
    };
    const { job, worker } = await runJob(started, work);
    await eventually(async () => (await job.status()).state !== 'running');
    await worker.stop();
    ended.resolve();
    assert.equal(await later.promise, 'paid');
  });
}

describe('finish in a handler', { concurrency: true }, () => {
  const FINISH = 'POST /scopes/*/complete';
  const outcomes = (proxy) => operations(proxy).filter((route) => /(complete|nack|postpone)$/.test(route));

  for (const own of ['its request', "the worker's run"]) {
    it(`keeps the lease and the result for ${own}`, async (t) => {
      useTimings(FREQUENT_CHECKS);
      const { server, rs, serve, proxied } = await start(t);
      const [{ proxy, client }, work] = [await proxied(), gated()];
      client.queue('research', () => client.finish().then(work));
      serve({ shutdownTimeout: HANG_SECONDS }, client);
      const run = own === 'its request' ? rs.child('request') : rs;
      const send = () => rs.queue('research').send('tides');
      const job = await (run === rs ? send() : use(run, send));
      assert.equal((await work.started).signal.reason.name, 'StoppedError');
      await eventually(() => operations(proxy).includes('POST /messages/*/renew'));
      assert.equal((await run.status()).run.state, 'running');
      work.resolve('report');
      assert.equal(await job.result(), 'report');
      await eventually(async () => outcomes(proxy).length === 2 && (await run.status()).run.state === 'finished');
      assert.deepEqual(outcomes(proxy), ['POST /messages/*/complete', FINISH]);
      const { finishScopeId } = JSON.parse(proxy.requests.find(({ body }) => body.includes('report')).body);
      assert.equal(finishScopeId, await run.runId());
      assert.deepEqual(server.warnings, []);
    });
  }

  for (const [outcome, error] of Object.entries({ nack: new Error('busy'), postpone: new RetryLater('1h') })) {
    it(`is sent before a ${outcome}`, async (t) => {
      const { rs, serve, proxied } = await start(t);
      const { proxy, client } = await proxied();
      client.queue('research', () => client.finish().then(() => Promise.reject(error)));
      serve({}, client);
      const job = await use(rs.child('request'), () => rs.queue('research').send('tides'));
      await assert.rejects(job.result(), { name: 'StoppedError' });
      assert.deepEqual(outcomes(proxy), [FINISH, `POST /messages/*/${outcome}`]);
    });
  }

  it('is left to the next attempt if the worker shuts down', async (t) => {
    const { rs, server, serve } = await start(t);
    const [leaving, work, stop] = [server.client(), gated(), new AbortController()];
    leaving.queue('research', () => leaving.finish().then(work));
    const serving = leaving.serve({ signal: stop.signal, shutdownTimeout: 0 });
    const job = await use(rs.child('request'), () => rs.queue('research').send('tides'));
    await work.started;
    stop.abort();
    await serving;
    rs.queue('research', () => 'report');
    serve();
    assert.equal(await job.result(), 'report');
  });

  it('is sent at once for another run, and after the attempt has ended', async (t) => {
    const started = await start(t);
    const [{ rs }, other] = [started, started.rs.run('other')];
    const work = async () => {
      await other.finish();
      const first = (await other.status()).run.state;
      await aborted(context().signal);
      await rs.finish();
      return [first, (await rs.status()).run.state];
    };
    assert.deepEqual(await (await runJob(started, work, { timeout: 0.5 })).outcome, ['finished', 'finished']);
  });
});
