// Sending jobs to a queue, and the outcomes of their attempts.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { ConfigError, context, ResultTooLargeError, StoppedError, TaskFailedError } from 'runstate-cluster-sdk';
import { realTime } from '../support/clocks.js';
import { deferred, eventually, range } from '../support/server.js';
import { start } from './helpers.js';

describe('a queue call', { concurrency: true }, () => {
  it('returns the result of a worker in another client, which sees the run, attempt and key', async (t) => {
    const { server, rs, serve } = await start(t);
    rs.queue('reviews/ü', (path) => [path, context().run.id, context().attempt, context().key]);
    serve();
    const result = await server.client().queue('reviews/ü')('acme');
    assert.deepEqual(result, ['acme', await rs.runId(), 1, 'reviews/ü:07fad54f7446269afc481e306a48f046']);
  });

  it('runs one job for equal inputs in a run, and another in a new run', async (t) => {
    const { server, rs, serve } = await start(t);
    let calls = 0;
    const review = rs.queue('reviews', () => ++calls);
    const jobs = [
      await review.send({ path: 'a.ts', deep: true }),
      await server.client().queue('reviews').send({ deep: true, path: 'a.ts' }),
    ];
    assert.equal(jobs[0].id, jobs[1].id);
    serve();
    assert.deepEqual(await Promise.all(jobs.map((job) => job.result())), [1, 1]);
    assert.equal(await review({ path: 'a.ts', deep: true }), 1);
    assert.equal(await rs.child().queue('reviews')({ path: 'a.ts', deep: true }), 2);
  });

  it('deduplicates by key, and rejects a key that is not a string', async (t) => {
    const { rs, serve } = await start(t);
    const review = rs.queue('reviews', ({ note }) => [note, context().key], { key: ({ id }) => id });
    serve();
    assert.deepEqual(await review({ id: 'pr-7', note: 'first' }), ['first', 'reviews:pr-7']);
    assert.deepEqual(await review({ id: 'pr-7', note: 'second' }), ['first', 'reviews:pr-7']);
    await assert.rejects(review({ note: 'no ID' }), ConfigError);
  });

  it('can be passed to map, as can send', async (t) => {
    const { rs, serve } = await start(t);
    const double = rs.queue('double', (number) => 2 * number);
    serve();
    assert.deepEqual(await Promise.all([1, 2, 3].map(double)), [2, 4, 6]);
    const jobs = await Promise.all([4, 5].map(double.send));
    assert.deepEqual(await Promise.all(jobs.map((job) => job.result())), [8, 10]);
  });

  it('keeps 64-bit IDs, 60 KB inputs and falsy values exact', async (t) => {
    const { rs, serve } = await start(t);
    const echo = rs.queue('echo', (input) => input);
    serve();
    const inputs = [{ id: 1234567890123456789n }, { id: 1234567890123456790n }, 'é'.repeat(30_000), 0, '', false, null];
    assert.deepEqual(await Promise.all(inputs.map(echo)), inputs);
    assert.equal(await echo(), null);
  });

  it('sends the input as it was at the time of the call', async (t) => {
    const { rs, serve } = await start(t);
    const input = { page: 1 };
    const result = rs.queue('echo', (given) => given)(input);
    input.page = 2;
    serve();
    assert.deepEqual(await result, { page: 1 });
  });

  it('sends nothing if the input or an option is invalid', async (t) => {
    const { rs, states } = await start(t);
    const review = rs.queue('reviews');
    await assert.rejects(review('x'.repeat(70_000)), ResultTooLargeError);
    await assert.rejects(review({ at: new Date() }), ConfigError);
    await assert.rejects(review(1, { timeout: 'soon' }), ConfigError);
    await assert.rejects(review(1, { timeoutMs: 5 }), /unknown option 'timeoutMs'/);
    await assert.rejects(review(1, { signal: AbortSignal.abort() }), { name: 'AbortError' });
    assert.deepEqual(await states(), []);
  });

  it('leaves the job in the queue after a timeout or an abort', async (t) => {
    const { rs, serve } = await start(t);
    const review = rs.queue('reviews', () => 'approved');
    const job = await review.send('a.ts');
    await assert.rejects(review('a.ts', { timeout: '50ms' }), /has not ended within 0.05 s and was not cancelled/);
    const signal = AbortSignal.timeout(50);
    await assert.rejects(job.result({ signal }), (error) => error === signal.reason);
    serve();
    assert.equal(await job.result(), 'approved');
  });

  it('throws StoppedError if the run ends, and TaskFailedError if the job is cancelled', async (t) => {
    const { server, rs } = await start(t);
    const review = rs.queue('reviews');
    const [cancelled, pending] = [await review.send('a.ts'), await review.send('b.ts')];
    await rs
      .scope(await rs.runId())
      .task(cancelled.id)
      .cancel('superseded');
    await assert.rejects(cancelled.result(), { name: 'TaskFailedError', message: /CANCELLED: superseded/ });
    await Promise.all([assert.rejects(pending.result(), StoppedError), server.client().stop()]);
    await assert.rejects(review('c.ts'), StoppedError);
  });

  it("waits while the backlog is full, for up to the client's timeout", async (t) => {
    await realTime(t, 'the short timeout also limits each request');
    const { server, rs, serve, proxied } = await start(t);
    await rs.mailboxes.ensure('reviews', { backlogLimit: 1 });
    await rs.queue('reviews', (path) => path).send('a.ts');
    const impatient = server.client({ timeout: 1 }).queue('reviews');
    await assert.rejects(impatient.send('b.ts'), { name: 'TimeoutError', message: /too busy.*backlog/i });
    const { proxy, client } = await proxied();
    const waiting = client.queue('reviews')('c.ts');
    await eventually(() => proxy.requests.filter(({ path }) => path.endsWith('/tasks')).length > 1);
    serve();
    assert.equal(await waiting, 'c.ts');
  });
});

describe('an attempt', { concurrency: true }, () => {
  it('is retried after an error, which is logged', async (t) => {
    const { rs, serve, warned } = await start(t);
    const fetchPage = rs.queue(
      'pages',
      () => {
        if (context().attempt < 3) throw new Error('connection reset');
        return context().attempt;
      },
      { backoff: 0 },
    );
    serve();
    assert.equal(await fetchPage('acme.example'), 3);
    assert.equal(warned('Error: connection reset'), 2);
  });

  for (const [thrown, message] of [
    [new RangeError('no such page'), 'RangeError: no such page'],
    ['a string', 'a string'],
    [undefined, 'undefined'],
    [new StoppedError('another run has ended'), 'StoppedError: another run has ended'],
  ]) {
    it(`fails the job, and not the worker, when the last one throws ${message}`, async (t) => {
      const { rs, serve } = await start(t);
      const handler = t.mock.fn((page) => (page === 'bad' ? Promise.reject(thrown) : page));
      const fetchPage = rs.queue('pages', handler, { attempts: 2, backoff: 0 });
      serve();
      const job = await fetchPage.send('bad');
      const expected = { name: 'TaskFailedError', message, jobId: job.id, reason: `handler_error: ${message}` };
      await assert.rejects(job.result(), expected);
      assert.equal(handler.mock.callCount(), 2);
      assert.equal(await fetchPage('good'), 'good');
    });
  }

  for (const [what, result] of Object.entries({
    'too large': 'x'.repeat(70_000),
    'a Map': new Map(),
    'nested too deeply': range(300).reduce((inner) => [inner], []),
  })) {
    it(`is not retried if its result is ${what}`, async (t) => {
      const { rs, serve } = await start(t);
      const handler = t.mock.fn(() => result);
      const render = rs.queue('render', handler);
      serve();
      await assert.rejects(render('acme.example'), TaskFailedError);
      assert.equal(handler.mock.callCount(), 1);
    });
  }

  it('records its result after an outage, without running again', async (t) => {
    const { rs, serve, proxied, warned } = await start(t);
    const { proxy, client } = await proxied({ retries: 0 });
    proxy.fault = ({ path }) => (path.endsWith('/complete') && !warned('failed to record') ? 'reset' : undefined);
    client.queue('reviews', () => context().attempt);
    serve({}, client);
    assert.equal(await rs.queue('reviews')('a.ts'), 1);
    assert.equal(warned('failed to record the completion'), 1);
  });

  it('is not reported as failed if only the response to its completion is lost', async (t) => {
    const { server, rs, serve, proxied, warned } = await start(t);
    const { proxy, client } = await proxied({ retries: 0 });
    proxy.fault = ({ path }) =>
      path.endsWith('/complete') && !warned('failed to record') ? 'lose-response' : undefined;
    client.queue('reviews', () => context().attempt);
    const worker = serve({ shutdownTimeout: Infinity }, client);
    assert.equal(await rs.queue('reviews')('a.ts'), 1);
    await worker.stop();
    assert.equal(server.warnings.length, 1);
  });

  it('cannot record a result after its lease has expired', async (t) => {
    const { server, rs, serve } = await start(t);
    const review = rs.queue('reviews', async () => {
      if (context().attempt === 1) await server.advance(60);
      return context().attempt;
    });
    serve();
    assert.equal(await review('a.ts'), 2);
  });
});

describe('a queue definition', { concurrency: true }, () => {
  for (const [own, override, expected] of [
    [undefined, undefined, 1],
    [3, undefined, 3],
    [3, 2, 2],
  ]) {
    it(`with concurrency ${own}, served with ${override}, runs ${expected} at once`, async (t) => {
      const { rs, serve, states } = await start(t);
      const gate = deferred();
      let [running, most] = [0, 0];
      const handler = async () => {
        most = Math.max(most, ++running);
        await gate.promise;
        running--;
      };
      const jobs = await Promise.all(range(6).map(rs.queue('reviews', handler, { concurrency: own }).send));
      serve({ concurrency: override });
      await eventually(() => running === expected);
      assert.equal((await states()).filter((state) => state === 'RUNNING').length, expected);
      gate.resolve();
      await Promise.all(jobs.map((job) => job.result()));
      assert.equal(most, expected);
    });
  }

  it('rejects invalid settings', async (t) => {
    const { rs } = await start(t);
    const invalid = [
      ...[{ attempts: 0 }, { attempts: 101 }, { concurrency: 1.5 }, { lease: '1s' }, { key: 'id' }, { retries: 3 }],
      ...[{ slots: 2 }, { limit: { name: 'search', units: 0 } }, { budget: 'llm' }, { budget: { name: 'llm' } }],
    ];
    for (const options of invalid) assert.throws(() => rs.queue('reviews', String, options), ConfigError);
    assert.throws(() => rs.queue('', String), ConfigError);
    assert.throws(() => rs.queue('reviews', function* () {}), /generator/);
  });

  it('names the option that conflicts with an existing queue', async (t) => {
    const { server, rs } = await start(t);
    await rs.queue('reviews', { attempts: 2 }).send('a.ts');
    const other = server.client().queue('reviews', { attempts: 3 });
    await assert.rejects(other.send('a.ts'), {
      name: 'ConflictError',
      message: /queue 'reviews' already exists with { attempts: 2 }/,
    });
  });

  it('declares no attempts unless it has the option', async (t) => {
    const { rs, server, serve } = await start(t);
    await rs.setup({ queues: { reviews: { attempts: 3 } } });
    const queues = ['reviews', 'drafts'].map((name) => rs.queue(name, String));
    serve();
    for (const queue of queues) assert.equal(await queue(1), '1');
    const { mailboxes } = await server.http('GET', '/mailboxes');
    assert.deepEqual(mailboxes.map(({ name, maxAttempts }) => `${name} ${maxAttempts}`).sort(), [
      'drafts 5',
      'reviews 3',
    ]);
  });
});
