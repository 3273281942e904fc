// How a worker ends: by a signal, with its run, or with an error.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { ConfigError, context, NotFoundError, StoppedError, UnavailableError } from 'runstate-cluster-sdk';
import { startProgram } from '../support/program.js';
import { aborted, BEFORE_EXPIRY_MS, deferred, eventually, HANG_SECONDS } from '../support/server.js';
import { DEFAULTS, useTimings } from '../support/timings.js';
import { forever, start } from './helpers.js';

// The job 'quick' ends at once, and any other on SIGUSR2.
const worker = (options = '{}') => `
  import { once } from 'node:events';
  import runstate from 'runstate-cluster-sdk';
  const handler = async (input) => {
    if (input === 'quick') return 'done';
    const timer = setInterval(() => {}, 1000);
    const signal = runstate.context().signal;
    const released = once(process, 'SIGUSR2', input === 'heeds' ? { signal } : {});
    console.log('started');
    await released.finally(() => clearInterval(timer));
    return 'done';
  };
  runstate.queue('reviews', handler, { attempts: 1, concurrency: 2 });
  const serving = runstate.serve(${options});
  for (const name of ['SIGTERM', 'SIGINT']) process.once(name, () => console.log(name));
  await serving;
  process.emit('SIGTERM');
  process.emit('SIGINT');
  console.log('listeners', process.listenerCount('SIGTERM') + process.listenerCount('SIGINT'));
`;

const STOPPING = "runstate: worker of queue 'reviews' is stopping because";

async function send(program, signal) {
  program.kill(signal);
  await program.printed(signal);
}

describe('a worker process', { concurrency: true }, () => {
  for (const signal of ['SIGTERM', 'SIGINT']) {
    it(`finishes its job after ${signal}, takes no other, and exits without listeners`, async (t) => {
      const { server, rs, serve } = await start(t);
      const review = rs.queue('reviews', () => 'another worker', { attempts: 1 });
      const [current, program] = [await review.send('a.ts'), startProgram(t, worker(), server.env)];
      await program.printed('started');
      await send(program, signal);
      const next = await review.send('quick');
      program.kill('SIGUSR2');
      assert.equal(await program.exited, 0);
      assert.match(program.stdout, /listeners 0/);
      assert.equal(program.stderr, `${STOPPING} it received ${signal}; waiting for 1 running job\n`);
      serve();
      assert.deepEqual([await current.result(), await next.result()], ['done', 'another worker']);
    });
  }

  it('returns its job without using an attempt after a second Ctrl-C, and exits', async (t) => {
    const { server, rs, serve } = await start(t);
    const job = await rs.queue('reviews', () => context().attempt, { attempts: 1 }).send('a.ts');
    const program = startProgram(t, worker(), server.env);
    await program.printed('started');
    await send(program, 'SIGINT');
    program.kill('SIGINT');
    assert.equal(await program.exited, 'SIGINT');
    assert.match(program.stderr, /returning job .* because the worker received a second SIGINT/);
    serve();
    assert.equal(await job.result({ timeout: HANG_SECONDS }), 1);
  });

  it('exits after a third Ctrl-C if the cluster does not respond', async (t) => {
    useTimings({ firstAttemptMs: DEFAULTS.firstAttemptMs });
    const { server, rs, proxied } = await start(t);
    const { proxy } = await proxied();
    await rs.queue('reviews', { attempts: 1 }).send('a.ts');
    const program = startProgram(t, worker(), { ...server.env, RUNSTATE_ENDPOINTS: proxy.url });
    await program.printed('started');
    await send(program, 'SIGINT');
    proxy.fault = () => 'hang';
    program.kill('SIGINT');
    const takeBacks = () => proxy.requests.filter(({ path }) => path.endsWith('/take-back')).length;
    await eventually(takeBacks);
    program.kill('SIGINT');
    assert.equal(await program.exited, 'SIGINT');
    assert.ok(takeBacks() < 4, 'it waited for all retries of the request');
  });

  it("returns its job and aborts the handler's signal after shutdownTimeout", async (t) => {
    const { server, rs, serve } = await start(t);
    const job = await rs.queue('reviews', () => context().attempt, { attempts: 1 }).send('heeds');
    const program = startProgram(t, worker("{ shutdownTimeout: '100ms' }"), server.env);
    await program.printed('started');
    program.kill('SIGTERM');
    assert.equal(await program.exited, 0);
    assert.deepEqual(program.stderr.split('\n').slice(1), [
      `runstate: returning job ${job.id} (heeds) to queue 'reviews', because the shutdown timeout of 0.1 s has passed`,
      '',
    ]);
    serve();
    assert.equal(await job.result({ timeout: HANG_SECONDS }), 1);
  });

  it('stays alive while idle, and exits when another process stops the run', async (t) => {
    const { server, rs } = await start(t);
    const program = startProgram(t, worker(), server.env);
    assert.equal(await rs.queue('reviews', { attempts: 1 })('quick'), 'done');
    await rs.stop();
    assert.equal(await program.exited, 0);
    assert.ok(program.stderr.startsWith(`${STOPPING} the run has ended`), program.stderr);
  });
});

describe('serve', { concurrency: true }, () => {
  it('waits for running handlers after its signal aborts, and does not abort theirs', async (t) => {
    const { rs, serve } = await start(t);
    const [started, gate] = [deferred(), deferred()];
    const handler = async () => {
      started.resolve();
      await gate.promise;
      return context().signal.aborted;
    };
    const job = await rs.queue('reviews', handler).send('a.ts');
    const { stop } = serve({ shutdownTimeout: Infinity });
    await started.promise;
    const stopping = stop();
    await assert.rejects(job.result({ timeout: '50ms' }), { name: 'TimeoutError' });
    gate.resolve();
    await stopping;
    assert.equal(await job.result({ timeout: 0 }), false);
  });

  it("aborts its handlers' signals when the run is stopped, and cannot start again", async (t) => {
    const { rs, serve } = await start(t);
    const started = deferred();
    const handler = () => {
      started.resolve(context().signal);
      return aborted(context().signal);
    };
    await rs.queue('reviews', handler).send('a.ts');
    const { ended } = serve({ shutdownTimeout: Infinity });
    const signal = await started.promise;
    await rs.stop();
    await ended;
    assert.ok(signal.reason instanceof StoppedError);
    await assert.rejects(serve().ended, StoppedError);
  });

  it('ends with its run even if all its handlers ignore their signals', { timeout: BEFORE_EXPIRY_MS }, async (t) => {
    const { rs, serve } = await start(t);
    const handler = t.mock.fn(forever);
    const job = await rs.queue('reviews', handler).send('a.ts');
    const { ended } = serve();
    await eventually(() => handler.mock.callCount() === 1);
    await rs.stop();
    await ended;
    await assert.rejects(job.result({ timeout: 0 }), StoppedError);
  });

  it('serves only the given queues, and continues with those whose run has not ended', async (t) => {
    const { rs, serve } = await start(t);
    const child = rs.child();
    const [review, draft, other] = [rs.queue('reviews', String), child.queue('drafts', String), rs.queue('x', String)];
    serve({ queues: [review, draft] });
    assert.equal(await draft(1), '1');
    await child.stop();
    await assert.rejects(other(2, { timeout: '100ms' }), { name: 'TimeoutError' });
    assert.equal(await review(3), '3');
  });

  it('stops all queues if one cannot be served', async (t) => {
    const { rs, serve } = await start(t);
    rs.queue('reviews', String);
    rs.queue('drafts', String, { budget: { name: 'typo', reserve: 1 } });
    await assert.rejects(serve().ended, NotFoundError);
  });

  it('outlasts an outage, and throws when its client is closed', async (t) => {
    const { rs, serve, proxied, warned } = await start(t);
    const { proxy, client } = await proxied({ retries: 0 });
    proxy.fault = () => (warned('is retried') ? undefined : 'reset');
    client.queue('reviews', String);
    const rejected = assert.rejects(serve({}, client).ended, UnavailableError);
    assert.equal(await rs.queue('reviews')(1), '1');
    await Promise.all([rejected, client.close()]);
  });

  it('rejects invalid options', async (t) => {
    const { rs } = await start(t);
    await assert.rejects(rs.serve(), /no queue has a handler/);
    const review = rs.queue('reviews', String);
    for (const queues of [[], ['reviews'], [rs.queue('drafts')], review, null]) {
      await assert.rejects(rs.serve({ queues }), ConfigError);
    }
    for (const options of [{ concurrency: 0 }, { shutdownTimeout: 'soon' }, { signal: new AbortController() }]) {
      await assert.rejects(rs.serve(options), ConfigError);
    }
  });
});

describe('the reason for a stop', () => {
  for (const [why, printed, stop] of [
    ['its signal was aborted', false, (rs, worker) => worker.stop()],
    ['the run has ended', false, (rs) => rs.finish()],
    ['of UnavailableError', true, (rs) => rs.close()],
  ]) {
    it(`"${why}" goes to the logger, and ${printed ? 'otherwise' : 'never'} to stderr`, async (t) => {
      const { server, serve } = await start(t);
      const [info, warn] = [t.mock.fn(), t.mock.method(console, 'warn', () => {})];
      for (const logger of [{ info, warn() {} }, undefined]) {
        const rs = server.client({ logger });
        const [review, worker] = [rs.queue('reviews', String), serve({}, rs)];
        await review(logger === undefined);
        await Promise.allSettled([stop(rs, worker), worker.ended]);
      }
      const count = ({ mock }) =>
        mock.calls.filter((call) => call.arguments[0].startsWith(`${STOPPING} ${why}`)).length;
      assert.deepEqual([count(info), count(warn)], [1, Number(printed)]);
    });
  }
});

describe('idle workers', () => {
  it('poll for different durations', async (t) => {
    const { proxied, serve } = await start(t);
    const { proxy, client } = await proxied();
    for (const name of ['a', 'b', 'c', 'd', 'e']) client.queue(name, () => name);
    serve({}, client);
    const polls = () => proxy.requests.filter(({ path }) => path.includes('/tasks/admit'));
    await eventually(() => polls().length >= 5);
    const durations = polls().map(({ body }) => JSON.parse(body).waitMs);
    const [shortest, longest] = [Math.min(...durations), Math.max(...durations)];
    assert.ok(20_000 <= shortest && shortest < longest && longest <= 25_000, String(durations));
  });
});
