import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { context, NonRetryableError, Runstate, StoppedError, TaskFailedError } from 'runstate-cluster-sdk';
import { RetryPolicy } from '../../dist/queues/options.js';
import { deferred, eventually, HANG_SECONDS, range } from '../support/server.js';
import { forever, start } from './helpers.js';

const failure = (promise) => promise.then(assert.fail, (error) => error);
const fails = () => {
  throw new Error('no such page');
};

/** Starts a worker behind a proxy. `nack()` waits for the body of its first nack. */
async function observed(t) {
  const started = await start(t);
  const { proxy, client } = await started.proxied();
  const nack = async () =>
    JSON.parse((await eventually(() => proxy.requests.find(({ path }) => /nack$/.test(path)))).body);
  return { ...started, client, nack };
}

describe('backoff', () => {
  it('doubles from one second to five minutes, shortened by jitter', () => {
    const policy = new RetryPolicy({});
    for (const [attempt, ms] of [
      [1, 1000],
      [4, 8000],
      [100, 300_000],
    ]) {
      const delays = range(50).map(() => policy.delayMs(attempt, false));
      assert.ok(delays.every((delay) => delay >= ms / 2 && delay <= ms) && new Set(delays).size > 1);
    }
  });

  it('can be configured', () => {
    const delays = (backoff) => [1, 2, 3, 5000].map((attempt) => new RetryPolicy({ backoff }).delayMs(attempt, true));
    assert.deepEqual(delays({ initial: '5s', factor: 3, max: 20, jitter: false }), [5000, 15_000, 20_000, 20_000]);
    assert.deepEqual(delays({ initial: '1h', jitter: false }), Array(4).fill(3_600_000));
    assert.deepEqual(delays(0), [0, 0, 0, 0]);
  });

  it('delays the next attempt by default', async (t) => {
    const { client, serve, nack, warned } = await observed(t);
    const job = await client.queue('pages', () => (context().attempt > 1 ? 'ok' : fails())).send('a.html');
    serve({}, client);
    const { delayMs, delaySeconds } = await nack();
    assert.ok((delayMs >= 500 && delayMs <= 1000) || delaySeconds === 1);
    assert.equal(await job.result(), 'ok');
    assert.equal(warned(`(a.html) of queue 'pages' failed in attempt 1 and will be retried: Error: no such page`), 1);
  });

  it("yields to the queue's own retry delay by default", async (t) => {
    const { client, serve, nack } = await observed(t);
    await client.mailboxes.ensure('pages', { retryDelaySeconds: 60 });
    await client.queue('pages', fails).send('a.html');
    serve({}, client);
    assert.deepEqual(Object.keys(await nack()).sort(), ['error', 'retry', 'token', 'traceback']);
  });
});

it('whatever a handler throws by itself is a failed attempt with its cause', async (t) => {
  const { rs, serve } = await start(t);
  const thrown = {
    undefined: undefined,
    'AbortError: This operation was aborted': AbortSignal.abort().reason,
    'StoppedError: another run has ended': new StoppedError('another run has ended'),
    'a value that cannot be printed was thrown': Object.assign(new Error(), { message: Object.create(null) }),
  };
  const pages = rs.queue('pages', (cause) => Promise.reject(thrown[cause]), { attempts: 2, backoff: 0 });
  serve();
  for (const cause of Object.keys(thrown)) await assert.rejects(pages(cause), { message: cause, attempts: 2 });
});

describe('a final error', () => {
  class Gone extends NonRetryableError {}
  for (const [name, error, nonRetryable, attempts] of [
    ['a NonRetryableError', new Gone('gone'), undefined, 1],
    ['a listed class', new TypeError('bad'), [RangeError, TypeError], 1],
    ['another class', new Error('bad'), [TypeError], 2],
    ['what a predicate accepts', { status: 404 }, ({ status }) => status === 404, 1],
    ['what makes the predicate throw', null, ({ status }) => status === 404, 2],
  ]) {
    it(`${attempts === 1 ? 'is' : 'is not'} ${name}`, async (t) => {
      const { rs, serve } = await start(t);
      const pages = rs.queue('pages', () => Promise.reject(error), { nonRetryable, attempts: 2, backoff: 0 });
      serve();
      assert.equal((await failure(pages('a.html'))).attempts, attempts);
    });
  }

  it('passes through once', async (t) => {
    const { rs, serve } = await start(t);
    const pages = rs.queue(
      'pages',
      rs.once(() => Promise.reject(new Gone('gone')), { name: 'fetch' }),
    );
    serve();
    assert.equal((await failure(pages('a.html'))).attempts, 1);
  });
});

describe('timeout', () => {
  it('ends a hung attempt, charges it, frees its slot and discards its late result', async (t) => {
    const { rs, serve, warned } = await start(t);
    await rs.budgets.ensure('llm', { limit: 10 });
    const [late, seen] = [deferred(), []];
    const handler = () => (seen.push(context()) === 1 ? late.promise : (late.resolve('late'), 'second'));
    const pages = rs.queue('pages', handler, { timeout: '50ms', backoff: 0, budget: { name: 'llm', reserve: 1 } });
    serve();
    assert.equal(await pages('a.html'), 'second');
    assert.equal(seen[0].signal.reason.name, 'TimeoutError');
    assert.throws(seen[0].throwIfLost, { name: 'LeaseLostError' });
    const budget = rs.scope(await rs.runId()).budget('llm');
    await eventually(async () => Number((await budget.status()).spent) === 2);
    assert.equal(warned('exceeded its timeout of 0.05 s'), 1);
  });

  it('uses the attempts of a handler that always hangs', async (t) => {
    const { rs, serve } = await start(t);
    const pages = rs.queue('pages', forever, { timeout: '20ms', backoff: 0, attempts: 2 });
    serve();
    await assert.rejects(pages('a.html'), { attempts: 2, message: /^TimeoutError: the attempt exceeded/ });
  });

  it('does not count the wait in a wrapper', async (t) => {
    const { rs, serve, states } = await start(t);
    await rs.pools.ensure('browser', { capacity: 1 });
    const held = await rs
      .scope(await rs.runId())
      .pool('browser')
      .acquire();
    const job = await rs
      .queue(
        'pages',
        rs.slots('browser', () => 'ok'),
        { timeout: '50ms', attempts: 1 },
      )
      .send('a');
    serve();
    await eventually(async () => (await states())[0] === 'RUNNING');
    await sleep(150);
    await held.release();
    assert.equal(await job.result(), 'ok');
  });
});

it('send takes a priority and a delay', async (t) => {
  const { server, rs, serve } = await start(t);
  const order = [];
  const pages = rs.queue('pages', (page) => order.push(page));
  const later = await pages.send('later', { priority: 9, delay: '600500ms' });
  const plain = await pages.send('plain');
  await pages.send('urgent', { priority: 1 });
  serve();
  await plain.result();
  assert.deepEqual(order, ['urgent', 'plain']);
  await server.advance(601);
  assert.equal(await later.result(), 3);
});

it('label names the jobs of send and gather', async (t) => {
  const { rs, serve } = await start(t);
  const pages = rs.queue('pages', fails, { attempts: 1, label: ({ url }) => url });
  serve();
  const input = { url: 'a'.repeat(300), token: 'secret' };
  const errors = [await failure(pages(input)), ...(await pages.gather([input], { returnExceptions: true }))];
  for (const { label } of errors) assert.equal(label, `${'a'.repeat(117)}...`);
  await assert.rejects(pages.send({}), /label: must return a non-empty string/);
});

it('invalid retry options are rejected when the queue is defined', async () => {
  const rs = new Runstate({ apiKey: 'key', spaceId: 'space' });
  for (const [options, message] of [
    [{ backoff: 'soon' }, /^backoff: 'soon' is not a duration/],
    [{ backoff: { type: 'exponential' } }, /^backoff: unknown option 'type'/],
    [{ backoff: { factor: 0.5 } }, /^backoff.factor:/],
    [{ backoff: { initial: 10, max: 5 } }, /^backoff.max: 5 is shorter/],
    [{ backoff: '400d' }, /at most 365 days/],
    [{ timeout: 0 }, /^timeout: must be more than 0/],
    [{ nonRetryable: TypeError }, /^nonRetryable: must be an array/],
    [{ nonRetryable: ['TypeError'] }, /^nonRetryable: must be an array/],
  ]) {
    assert.throws(() => rs.queue('pages', fails, options), { name: 'ConfigError', message });
  }
});

describe('a failed job', () => {
  /** Serves a queue that fails for odd pages until `bug.fixed` is set. */
  async function crawler(t) {
    const started = await start(t);
    const bug = { fixed: false };
    function parsePage({ page }) {
      if (page % 2 === 0 || bug.fixed) return page * 10;
      throw Object.assign(new Error('no title', { cause: new RangeError('x'.repeat(20_000)) }), { token: 'secret' });
    }
    const pages = started.rs.queue('pages', parsePage, { attempts: 2, backoff: 0, concurrency: 8 });
    started.serve();
    return { ...started, bug, pages };
  }

  it('reports its input, attempts and stack trace', async (t) => {
    const { pages, server } = await crawler(t);
    const error = await failure(pages({ page: 1 }));
    assert.deepEqual([error.input, error.attempts, error.job.id], [{ page: 1 }, 2, error.jobId]);
    assert.match(error.label, /page.*1/);
    assert.match(error.traceback, /^Error: no title\n +at parsePage .*Caused by: RangeError: x+\n +at parsePage/s);
    assert.doesNotMatch(error.traceback, /secret/);
    assert.match(await eventually(() => server.warnings[1]), /attempt 2 and will not be retried: .*at parsePage/s);
  });

  it('can be retried, and older handles follow it', async (t) => {
    const { pages, bug } = await crawler(t);
    const job = await pages.send({ page: 1 });
    const error = await failure(job.result());
    bug.fixed = true;
    assert.equal(await (await error.job.retry()).result(), 10);
    assert.equal(await job.result(), 10);
    assert.notEqual(job.id, error.jobId);
    await assert.rejects(job.retry(), { name: 'ConflictError' });
  });

  it('keeps its position in an aligned gather, is listed, and is retried with the others', async (t) => {
    const { pages, bug } = await crawler(t);
    const inputs = range(70).map((page) => ({ page }));
    const outcomes = await pages.gather(inputs, { returnExceptions: true });
    assert.deepEqual(
      outcomes.map((each) =>
        each instanceof TaskFailedError ? [each.input.page, /parsePage/.test(each.traceback)] : each,
      ),
      range(70).map((page) => (page % 2 ? [page, true] : page * 10)),
    );
    const failed = (await pages.failed()).map(({ input }) => input.page).sort((a, b) => a - b);
    assert.deepEqual(
      failed,
      range(35).map((index) => 2 * index + 1),
    );
    bug.fixed = true;
    assert.equal(await pages.retryFailed(), 35);
    assert.equal(await outcomes[69].job.result(), 690);
    assert.deepEqual(await pages.failed(), []);
  });

  it('is listed with 100 others in two reads', async (t) => {
    const { pages, proxied } = await crawler(t);
    const inputs = range(101).map((index) => ({ page: 2 * index + 1 }));
    await pages.gather(inputs, { returnExceptions: true });
    const { proxy, client } = await proxied();
    const failed = await client.queue('pages').failed();
    assert.equal(failed.filter(({ input, traceback }) => input.page && /parsePage/.test(traceback)).length, 101);
    assert.equal(proxy.requests.filter(({ path }) => path.includes('tasks')).length, 2);
  });

  it('differs from a rejected result in an aligned gather', async (t) => {
    const { pages } = await crawler(t);
    const inputs = [0, 2, 0].map((page) => ({ page }));
    const outcomes = await pages.gather(inputs, { returnExceptions: true, accept: (result) => result > 0 });
    assert.deepEqual(
      outcomes.map((each) => each.reason ?? each),
      ['not_accepted', 20, 'not_accepted'],
    );
    await assert.rejects(pages.gather(inputs, { returnExceptions: true, need: 1 }), /omit need/);
  });

  it('reopens its failed once keys when it is retried, and keeps the results of the others', async (t) => {
    const { rs, serve } = await start(t);
    const calls = [];
    const step = rs.once((name) => (calls.push(name) === 2 ? fails() : name), { name: 'step', attempts: 1 });
    const pages = rs.queue('pages', async () => [await step('fetch'), await step('parse')], {
      attempts: 2,
      backoff: 0,
    });
    serve();
    const { job } = await failure(pages('a.html'));
    assert.deepEqual(await (await job.retry()).result(), ['fetch', 'parse']);
    assert.deepEqual(calls, ['fetch', 'parse', 'parse']);
  });
});

it('gathering pages that link to each other names the cycle', async (t) => {
  const { rs, serve } = await start(t);
  const links = { a: ['b'], b: ['a'] };
  const crawl = rs.queue('crawl', async (page) =>
    (await crawl.gather(links[page], { returnExceptions: true })).map(String),
  );
  serve();
  assert.match((await crawl('a', { timeout: HANG_SECONDS }))[0], /deadlock: job 'a' -> job 'b' -> job 'a'/);
});

it('a handler that waits for its own queue vacates its slot', async (t) => {
  const { rs, serve } = await start(t);
  const sum = rs.queue('sum', async (n) => n && n + (n % 2 ? await sum(n - 1) : (await sum.gather([n - 1]))[0]));
  serve();
  assert.equal(await sum(4, { timeout: HANG_SECONDS }), 10);
});
