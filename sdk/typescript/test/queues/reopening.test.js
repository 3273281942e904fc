// One retry of a request reopens the failed and cancelled work that it waits for.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { context, TaskFailedError, use } from 'runstate-cluster-sdk';
import { json, nextRequest } from '../support/proxy.js';
import { deferred, eventually, HANG_MS, HANG_SECONDS, range } from '../support/server.js';
import { start } from './helpers.js';

const failure = (promise) => promise.then(assert.fail, (error) => (assert.ok(error instanceof TaskFailedError), error));

/**
 * Serves steps, one at a time, that fail while they are in `broken`. `succeeded` lists those that have returned, and
 * `request` defines a queue whose handler uses them. `serve` must follow it.
 */
async function startSteps(t, broken) {
  const started = await start(t);
  const [succeeded, calls] = [[], []];
  const handler = (number) => {
    calls.push(number);
    if (broken.has(number)) throw new Error(`step ${number} is broken`);
    return (succeeded.push(number), number);
  };
  const step = started.rs.queue('step', handler, { attempts: 1 });
  const request = (work, name = 'request') => started.rs.queue(name, work, { attempts: 1, concurrency: 4 });
  const settled = () =>
    eventually(async () => !(await started.states()).some((state) => ['PENDING', 'RUNNING'].includes(state)));
  return { ...started, step, succeeded, calls, request, settled };
}

/** Starts a queue without a worker. `take` leases its next jobs, so that the test decides how and when they end. */
async function startParts(t, work) {
  const started = await start(t);
  await started.rs.mailboxes.ensure('part');
  const mailbox = started.rs.scope(await started.rs.runId()).mailbox('part');
  const take = async (count) => {
    const taken = [];
    while (taken.length < count) taken.push(await mailbox.receive({ includeDescendants: true, waitMs: HANG_MS }));
    return taken;
  };
  const part = started.rs.queue('part');
  const job = await started.rs.queue('request', () => work(part), { attempts: 1 }).send(1);
  started.serve();
  const reasons = async () => {
    const { tasks } = await started.server.http('GET', '/tasks?limit=1000');
    return tasks.filter(({ taskKey }) => taskKey.startsWith('part')).map((task) => task.outcomeReason ?? task.state);
  };
  return { ...started, part, job, take, reasons };
}

const echo = (delivery) => delivery.complete({ payload: delivery.data });

describe('a retried request', { concurrency: true }, () => {
  for (const order of ['request', 'step, request', 'request, step']) {
    for (const need of [40, 'all']) {
      it(`finishes a named gather that needs ${need} after a retry of: ${order}`, async (t) => {
        const broken = new Set([1, 2]);
        const { step, request, succeeded, serve, server, settled } = await startSteps(t, broken);
        const research = request(async () => {
          const results = await step.gather(range(40), { name: 'steps', need, returnExceptions: need === 'all' });
          return results.map((result) => (result instanceof Error ? assert.fail(result) : result));
        });
        serve();
        const { job } = await failure(research('tides'));
        await settled();
        broken.clear();
        for (const name of order.split(', ')) await { step, request: research }[name].retryFailed();
        assert.deepEqual(await job.result(), range(40));
        assert.deepEqual(new Set(succeeded).size, succeeded.length);
        assert.deepEqual([await step.failed(), server.warnings.filter((text) => !text.includes('broken'))], [[], []]);
      });
    }
  }

  it('runs a broken step once for each retry, and stops its other steps again', async (t) => {
    const work = (part) => part.gather(['a', 'b', 'c'], { name: 'parts', need: 3 });
    const { job, take, reasons } = await startParts(t, work);
    await (await take(1))[0].reject();
    await failure(job.result());
    await job.retry();
    await eventually(async () => (await reasons()).length === 6);
    const [first, second] = await take(2);
    await Promise.all([echo(first), second.reject()]);
    await failure(job.result());
    assert.equal((await reasons()).filter((reason) => reason === 'group_finalized').length, 3);
    await job.retry();
    await Promise.all((await take(2)).map(echo));
    assert.deepEqual([await job.result(), (await reasons()).length], [['a', 'b', 'c'], 8]);
  });

  it('leaves a step that a person cancelled, and so resends no other', async (t) => {
    const work = (part) => part.gather(['a', 'b'], { name: 'parts', need: 2 });
    const { part, job, take, reasons } = await startParts(t, work);
    await part.job((await take(1))[0].taskId).cancel('too expensive');
    await failure(job.result());
    assert.match((await failure((await job.retry()).result())).message, /is CANCELLED: too expensive/);
    assert.deepEqual((await reasons()).sort(), ['group_finalized', 'too expensive']);
  });

  it('resends nothing if the results that it has are enough', async (t) => {
    const work = async (part) => assert.fail(`got ${await part.gather(['a', 'b', 'c'], { name: 'parts', need: 1 })}`);
    const { job, take, reasons } = await startParts(t, work);
    const [a, b] = await take(2);
    await a.reject();
    await echo(b);
    await failure(job.result());
    assert.match((await failure((await job.retry()).result())).message, /got b/);
    assert.equal((await reasons()).length, 3);
  });

  it('cancels the resent steps that it does not need', async (t) => {
    const work = (part) => part.gather(['a', 'b'], { name: 'parts', need: 1 });
    const { job, take, reasons } = await startParts(t, work);
    await Promise.all((await take(2)).map((delivery) => delivery.reject()));
    await failure(job.result());
    await job.retry();
    await eventually(async () => (await reasons()).length === 4);
    await echo(...(await take(1)));
    assert.equal((await job.result()).length, 1);
    assert.deepEqual((await reasons()).slice(2).sort(), ['SUCCEEDED', 'group_finalized']);
  });

  it('cancels and resends the other steps if a repeated input fails', async (t) => {
    const work = (part) => part.gather(['a', 'a', 'b', 'c'], { name: 'parts', need: 3 });
    const { job, take, reasons } = await startParts(t, work);
    await (await take(1))[0].reject();
    await failure(job.result());
    assert.deepEqual((await reasons()).slice(1), ['group_finalized', 'group_finalized']);
    await job.retry();
    await Promise.all((await take(3)).filter(({ data }) => data !== 'c').map(echo));
    assert.deepEqual(await job.result(), ['a', 'a', 'b']);
  });

  it('reaches any depth, also through jobs that it sends for the first time', async (t) => {
    const broken = new Set([2]);
    const { step, request, calls, serve, settled } = await startSteps(t, broken);
    const section = request((number) => step(number), 'section');
    const unnamed = request(async (number) => (await section.gather([number], { need: 1 }))[0], 'unnamed');
    const chapter = request((number) => unnamed(number), 'chapter');
    const book = request(async () => [await chapter.gather([1, 2], { name: 'chapters', need: 2 }), await step(3)]);
    serve();
    const { job } = await failure(book('tides'));
    await settled();
    await failure((await job.retry()).result());
    await settled();
    broken.clear();
    assert.deepEqual(await (await job.retry()).result(), [[1, 2], 3]);
    assert.deepEqual(calls.sort(), [1, 2, 2, 2, 3]);
  });

  it('vacates its slot for a resent step that calls its queue', async (t) => {
    const { rs, serve } = await start(t);
    let broken = true;
    const step = rs.queue('step', () => (broken ? assert.fail('a bad deploy') : outer('inner')), { attempts: 1 });
    const work = (input) => (input === 'inner' ? input : step.gather([1], { name: 'steps', need: 1 }));
    const outer = rs.queue('request', work, { attempts: 1 });
    serve();
    const { job } = await failure(outer('tides'));
    broken = false;
    assert.deepEqual(await (await job.retry()).result({ timeout: HANG_SECONDS }), ['inner']);
  });

  it('passes its retry on with a job that it sends', async (t) => {
    const broken = new Set([1]);
    const { step, request, serve } = await startSteps(t, broken);
    const wrapper = request(() => step(1), 'wrapper');
    const outer = request(() => wrapper(context().jobId));
    serve();
    const { job } = await failure(outer('tides'));
    broken.clear();
    assert.equal(await (await job.retry()).result(), 1);
  });

  it('reopens no cancelled job of a queue call, and none without a retry', async (t) => {
    const { rs, step, request, calls, serve } = await startSteps(t, new Set([1]));
    await (await step.send(2)).cancel('not this one');
    const [again, outer] = [rs.queue('again', (n) => step(n), { attempts: 3, backoff: 0 }), request((n) => step(n))];
    serve();
    await failure(again(1));
    const { job } = await failure(outer(2));
    assert.match((await failure((await job.retry()).result())).message, /not this one/);
    assert.deepEqual(calls, [1]);
  });

  for (const [call, work] of [
    ['queue call', (step) => step(1)],
    ['gather', (step) => step.gather([1], { name: 'steps', need: 1 })],
  ]) {
    it(`keeps the failure of a ${call} that cannot be reopened, but outlasts a full backlog`, async (t) => {
      const broken = new Set([1]);
      const { proxied, request, serve } = await startSteps(t, broken);
      const { proxy, client } = await proxied();
      const outer = request(() => work(client.queue('step')));
      serve();
      const { job } = await failure(outer('tides'));
      broken.clear();
      const refuse = (code) => (proxy.fault = nextRequest('/reopen', json(409, { error: { code, message: 'no' } })));
      refuse('CONFLICT');
      assert.match((await failure((await job.retry()).result())).message, /step 1 is broken/);
      refuse('BACKLOG_FULL');
      assert.equal(String(await (await job.retry()).result()), '1');
    });
  }

  it('finishes with an API key that cannot read events', async (t) => {
    const broken = new Set([0]);
    const { server, step, request, serve, settled } = await startSteps(t, broken);
    const restricted = server.client({ apiKey: (await server.http('POST', '/keys', { permissions: ['work'] })).key });
    const outer = request(() => restricted.queue('step').gather(range(3), { name: 'steps', need: 3 }));
    await step.send(9); // the key cannot create the queue
    serve();
    const { job } = await failure(outer('tides'));
    await settled();
    broken.clear();
    assert.deepEqual(await (await job.retry()).result(), range(3));
  });

  it('gives its events and its result to a handle of the first job', async (t) => {
    const { rs, request, serve } = await startSteps(t, new Set());
    const [release, runs] = [deferred(), []];
    const outer = request(async () => {
      await rs.emit('progress', { run: runs.push(1) });
      return runs.length === 1 ? assert.fail('a bad deploy') : release.promise;
    });
    serve();
    const { jobId } = await failure(outer('tides'));
    await outer.retryFailed();
    const seen = [];
    for await (const { data } of outer.job(jobId).events()) release.resolve(seen.push(data) && 'done');
    assert.deepEqual([seen, await outer.job(jobId).result()], [[{ run: 2 }], 'done']);
  });
});

describe("a customer's cap", { concurrency: true }, () => {
  it('is the cause of the errors of its jobs and gathers, which are listed and retried by tag', async (t) => {
    const { rs, serve } = await start(t);
    await rs.setup({ budgets: { llm: { limit: 0.01, by: 'customer' } } });
    const as = (customer, work) => use(rs.child('request', { key: customer, tags: { customer } }), work);
    const ask = rs.queue(
      'ask',
      rs.budget('llm', (input) => input, { reserve: 0.5, cost: () => 0.0004 }),
    );
    serve();
    const cause = ({ code, causeCode, budget, key, details }) => [code, causeCode, budget, key, details.exhausted];
    const errors = [
      await failure(as('acme', () => ask(1))),
      await failure(as('acme', () => ask.gather([2], { need: 1 }))),
      ...(await as('acme', () => ask.gather([3], { returnExceptions: true }))),
    ];
    await failure(as('globex', () => ask(1)));
    errors.push(...(await ask.failed({ tag: 'customer=acme' })));
    assert.deepEqual(errors.map(cause), Array(6).fill(['TASK_FAILED', 'INSUFFICIENT_BUDGET', 'llm', 'acme', true]));
    await rs.budgets.update('llm', { key: 'acme', limit: 5 });
    assert.equal(await ask.retryFailed({ tag: 'customer=acme' }), 3);
    assert.equal(await errors[0].job.result(), 1);
    assert.deepEqual(
      (await ask.failed()).map(({ key }) => key),
      ['globex'],
    );
    for (const tag of ['acme', { customer: 'acme' }]) {
      await assert.rejects(ask.retryFailed({ tag }), /ConfigError: retryFailed: tag must have the form 'name=value'/);
    }
  });

  it('is named by a gather in which another job failed first', async (t) => {
    const { rs, server } = await start(t);
    const { id } = await rs.mailboxes.ensure('part');
    const missed = failure(rs.queue('part').gather(['a', 'b', 'c'], { need: 2 }));
    const worker = {
      scopeId: await rs.runId(),
      holder: 'w',
      holderSession: 's',
      includeDescendants: true,
      waitMs: 30_000,
    };
    for (const cause of [undefined, { code: 'INSUFFICIENT_BUDGET', budget: 'llm' }]) {
      const { message, token } = await server.http('POST', `/mailboxes/${id}/recv`, worker);
      await server.http('POST', `/messages/${message.id}/nack`, {
        token,
        retry: false,
        error: cause ? 'no money' : 'a bug',
        cause,
      });
    }
    const { message, budget, key } = await missed;
    assert.deepEqual([message.endsWith('no money'), budget, key], [true, 'llm', undefined]);
  });
});
