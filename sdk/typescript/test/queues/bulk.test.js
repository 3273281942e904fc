// Jobs that are submitted, admitted and completed together: the number of requests, and failures that hit only some.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { context } from 'runstate-cluster-sdk';
import { json, nextRequest, operations } from '../support/proxy.js';
import { startProgram } from '../support/program.js';
import { deferred, eventually, HANG_SECONDS, range } from '../support/server.js';
import { forever, start } from './helpers.js';

const ADMIT_MANY = 'POST /tasks/admit-many';
const COMPLETE_MANY = 'POST /messages/complete-many';
const COMPLETE = 'POST /messages/*/complete';

/** Sends jobs that have one attempt. The `client` of the result goes through a proxy, and `work` serves with it. */
async function startWithJobs(t, inputs, clientOptions) {
  const started = await start(t);
  const { proxy, client } = await started.proxied(clientOptions);
  const queue = started.rs.queue('echo', { attempts: 1 });
  const jobs = [];
  for (const input of inputs) jobs.push(await queue.send(input));
  return {
    ...started,
    proxy,
    client,
    jobs,
    sent: (route) => operations(proxy).filter((each) => each === route).length,
    results: () => Promise.all(jobs.map((job) => job.result({ timeout: HANG_SECONDS }).catch((error) => error))),
    work(handler, options, worker = client) {
      const queues = [worker.queue('echo', handler, { attempts: 1, concurrency: 32, ...options })];
      return started.serve({ queues }, worker);
    },
    mailbox: client.scope(await started.rs.runId()).mailbox('echo'),
  };
}

const attempt = () => context().attempt;

/** Returns a handler whose first `count` calls end together, however slowly they start. */
function together(count, handler) {
  const all = deferred();
  return async (...args) => {
    if (--count === 0) all.resolve();
    await all.promise;
    return handler(...args);
  };
}

describe('a worker with many slots', { concurrency: true }, () => {
  it('admits and completes the waiting jobs in one request each', async (t) => {
    const { work, results, sent } = await startWithJobs(t, range(20));
    work(together(20, (input) => input));
    assert.deepEqual(await results(), range(20));
    await eventually(() => sent(ADMIT_MANY) === 2); // the second one is the next long poll
    assert.deepEqual([sent(COMPLETE_MANY), sent(COMPLETE)], [1, 0]);
  });

  it('does so in consume with admit', async (t) => {
    const { mailbox, results, sent } = await startWithJobs(t, range(20));
    const controller = new AbortController();
    const handler = together(20, (data, delivery) => delivery.complete({ payload: data }));
    const consuming = mailbox.consume(handler, { admit: true, concurrency: 20, signal: controller.signal });
    assert.deepEqual(await results(), range(20));
    controller.abort();
    await consuming;
    assert.ok(sent(ADMIT_MANY) <= 2);
    assert.deepEqual([sent(COMPLETE_MANY), sent(COMPLETE)], [1, 0]);
  });

  it('takes only as many jobs as it has free slots, and completes a lone one at once', async (t) => {
    const { work, jobs, states, proxy, sent } = await startWithJobs(t, range(12));
    const gates = range(12).map(deferred);
    const handler = t.mock.fn((index) => gates[index].promise);
    const running = async () => (await states()).filter((state) => state === 'RUNNING').length;
    work(handler, { concurrency: 5 });
    await eventually(() => handler.mock.callCount() === 5);
    gates[0].resolve('first');
    assert.equal(await jobs[0].result(), 'first');
    await eventually(() => handler.mock.callCount() === 6);
    assert.deepEqual([await running(), sent(COMPLETE)], [5, 1]);
    gates.slice(1, 4).forEach(({ resolve }) => resolve());
    await eventually(() => handler.mock.callCount() === 9);
    const polls = proxy.requests.filter(({ path }) => path.includes('/admit'));
    assert.deepEqual([await running(), polls.map(({ body }) => JSON.parse(body).maxTasks ?? 1)], [5, [5, 1, 3]]);
  });

  it('fills more slots than one request can', async (t) => {
    const { work, sent } = await startWithJobs(t, range(70));
    const handler = t.mock.fn(forever);
    work(handler, { concurrency: 70 });
    await eventually(() => handler.mock.callCount() === 70);
    assert.equal(sent(ADMIT_MANY), 2);
  });

  it('learns the budgets of its jobs from their admission', async (t) => {
    const { rs, serve, proxied } = await start(t);
    await rs.setup({ budgets: { llm: { limit: 1 } } });
    const { proxy, client } = await proxied();
    const budget = { name: 'llm', reserve: 0.004, cost: () => 0.0004 };
    const ask = client.queue('ask', attempt, { budget, concurrency: 32 });
    await Promise.all(range(8).map(ask.send));
    serve({}, client);
    const llm = rs.scope(await rs.runId()).budget('llm');
    await eventually(async () => Number((await llm.status()).spent) === 0.0032);
    assert.ok(!operations(proxy).includes('GET /tasks/*'));
  });

  it('acknowledges its admissions by the number of jobs that they hold', async (t) => {
    const { rs, work, proxy } = await startWithJobs(t, []);
    work(attempt);
    await rs.queue('echo').gather(range(300));
    const { body } = await eventually(() => proxy.requests.find(({ path }) => path.endsWith('/acknowledge')));
    const first = proxy.requests.find(({ path }) => path.endsWith('/admit-many'));
    assert.ok(JSON.parse(body).keys.includes(first.headers['idempotency-key']));
  });
});

describe('jobs that were admitted together', { concurrency: true }, () => {
  it('keep their attempts if the worker stops before it reads the response', async (t) => {
    const { rs, work, proxy, states, results } = await startWithJobs(t, range(5));
    proxy.fault = nextRequest('/admit-many', 'hold-response');
    const worker = work(assert.fail);
    await eventually(async () => (await states()).every((state) => state === 'RUNNING'));
    await worker.stop();
    work(attempt, {}, rs);
    assert.deepEqual(await results(), [1, 1, 1, 1, 1]);
  });

  for (const retries of [0, 3]) {
    it(`run once if the response is lost, with ${retries} retries`, async (t) => {
      const { work, proxy, results, sent } = await startWithJobs(t, range(5), { retries });
      proxy.fault = nextRequest('/admit-many', 'lose-response');
      const handler = t.mock.fn(attempt);
      work(handler);
      assert.deepEqual(await results(), [1, 1, 1, 1, 1]);
      assert.deepEqual([handler.mock.callCount(), sent('POST /messages/withdraw')], [5, retries === 0 ? 1 : 0]);
    });
  }

  it('keep their attempts at a shutdown', async (t) => {
    const { rs, work, results } = await startWithJobs(t, range(5));
    const handler = t.mock.fn(forever);
    const worker = work(handler);
    await eventually(() => handler.mock.callCount() === 5);
    await worker.stop();
    work(attempt, {}, rs);
    assert.deepEqual(await results(), [1, 1, 1, 1, 1]);
  });

  it('keep their attempts if a wrapper rejects them, after which the worker takes one at a time', async (t) => {
    const { rs, client, work, results, sent, warned } = await startWithJobs(t, range(5));
    await rs.setup({ budgets: { llm: { limit: 1 } } });
    const llm = rs.scope(await rs.runId()).budget('llm');
    const money = await llm.reserve({ amount: 1 });
    work(client.budget('llm', attempt, { reserve: 0.1 }));
    await eventually(() => warned('again within 1 s'));
    assert.ok(sent(ADMIT_MANY) <= 2 && sent('POST /tasks/admit') > 0);
    await money.void({ usageKey: 'free' });
    assert.deepEqual(await results(), [1, 1, 1, 1, 1]);
  });

  it('record each result before the next handler blocks the event loop', async (t) => {
    const { server, jobs } = await startWithJobs(t, [200, 3_600_000]);
    const source = `
      import runstate from 'runstate-cluster-sdk';
      const build = (ms) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
      runstate.queue('echo', build, { attempts: 1, concurrency: 2 });
      await runstate.serve();
    `;
    const program = startProgram(t, source, server.env);
    assert.equal(await jobs[0].result({ timeout: HANG_SECONDS }), 'timed-out');
    program.kill('SIGKILL');
  });
});

describe('jobs that end together', { concurrency: true }, () => {
  it('fail only the one whose result cannot be stored', async (t) => {
    const { work, results } = await startWithJobs(t, range(4));
    work(together(4, (input) => [0, new Map(), 'x'.repeat(70_000), 3][input]));
    const [first, map, large, last] = await results();
    assert.deepEqual([first, map.name, large.name, last], [0, 'TaskFailedError', 'TaskFailedError', 3]);
  });

  it('are sent singly if the cluster rejects one result, which fails only its job', async (t) => {
    const { work, results, proxy, sent } = await startWithJobs(t, ['a', 'invalid', 'c']);
    const rejection = json(400, { error: { code: 'VALIDATION_FAILED', message: 'result.payload: invalid' } });
    proxy.fault = ({ path, body }) =>
      (path + body).includes('/complete') && body.includes('"invalid"') ? rejection : undefined;
    work(together(3, (input) => input));
    const [a, invalid, c] = await results();
    assert.deepEqual([a, c, sent(COMPLETE_MANY)], ['a', 'c', 1]);
    assert.match(invalid.message, /result.payload: invalid/);
  });

  it('report a lost lease only to its holder', async (t) => {
    const { server, mailbox, states, sent } = await startWithJobs(t, range(3));
    const deliveries = [];
    for (const leaseSeconds of [600, 30, 600]) deliveries.push(await mailbox.receive({ leaseSeconds }));
    await server.advance(60);
    const outcomes = await Promise.allSettled(deliveries.map((delivery) => delivery.complete()));
    assert.deepEqual(
      outcomes.map(({ reason }) => reason?.name),
      [undefined, 'LeaseLostError', undefined],
    );
    assert.deepEqual(await states(), ['SUCCEEDED', 'FAILED', 'SUCCEEDED']);
    assert.equal(sent(COMPLETE_MANY), 1);
  });

  for (const fault of ['reset', 'lose-response']) {
    it(`record their results after a ${fault}, without running again`, async (t) => {
      const { work, results, proxy, warned, server } = await startWithJobs(t, range(5), { retries: 0 });
      proxy.fault = nextRequest('/complete-many', fault);
      const handler = t.mock.fn(together(5, attempt));
      work(handler);
      assert.deepEqual(await results(), [1, 1, 1, 1, 1]);
      await eventually(() => operations(proxy).filter((route) => route.includes('/complete')).length > 1);
      assert.deepEqual([handler.mock.callCount(), warned('failed to record'), server.warnings.length], [5, 5, 5]);
    });
  }

  it('split large results into small requests', async (t) => {
    const { work, results, proxy } = await startWithJobs(t, range(20));
    const page = (index) => `${index}${'é'.repeat(30_000)}`;
    work(together(20, page));
    assert.deepEqual(await results(), range(20).map(page));
    assert.ok(proxy.requests.every(({ body }) => Buffer.byteLength(body) <= 128 * 1024));
  });
});

describe('gather in bulk', { concurrency: true }, () => {
  it('submits in one request, and reads no task when it reports progress', async (t) => {
    const { rs, client, work, sent } = await startWithJobs(t, []);
    work((input) => input, {}, rs);
    assert.deepEqual(await client.queue('echo').gather(range(100), { progress() {} }), range(100));
    assert.deepEqual(['POST /task-groups/*/tasks/submit-many', 'GET /tasks', 'GET /tasks/*'].map(sent), [1, 0, 0]);
  });

  it('creates each job once if the response to a submission is lost', async (t) => {
    const { rs, client, work, proxy, states } = await startWithJobs(t, []);
    proxy.fault = nextRequest('/submit-many', 'lose-response');
    work((input) => input, {}, rs);
    assert.deepEqual(await client.queue('echo').gather(range(5)), range(5));
    assert.equal((await states()).length, 5);
  });

  it('gives the cause of its error a stack trace', async (t) => {
    const { rs, client, work } = await startWithJobs(t, []);
    work(() => assert.fail('a bad one'), {}, rs);
    await assert.rejects(client.queue('echo').gather([1, 2], { need: 2 }), ({ cause }) =>
      /a bad one/.test(cause.traceback),
    );
  });

  it('reports progress to an API key that cannot read events, whose worker admits in bulk', async (t) => {
    const { server, rs, proxied, work } = await startWithJobs(t, []);
    await rs.mailboxes.ensure('echo', { maxAttempts: 1 });
    const { key } = await server.http('POST', '/keys', { permissions: ['work'] });
    const { client, proxy } = await proxied({ apiKey: key });
    work((input) => input, {}, client);
    const progress = t.mock.fn();
    assert.deepEqual(await client.queue('echo').gather(range(150), { progress }), range(150));
    assert.equal(progress.mock.callCount(), 150);
    assert.ok(operations(proxy).includes(ADMIT_MANY));
  });
});
