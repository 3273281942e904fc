// `gather`: which results it returns, and that it leaves no job behind.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { ConfigError, context, StoppedError } from 'runstate-cluster-sdk';
import { aborted, deferred, eventually, range } from '../support/server.js';
import { FREQUENT_CHECKS, useTimings } from '../support/timings.js';
import { forever, start } from './helpers.js';

/** Serves a queue that returns its input, except that the job 'bad' fails and those from 'slow' on never end. */
async function startEcho(t) {
  const started = await start(t);
  const handler = (input) => {
    if (input === 'bad') throw new Error('a bad one');
    return String(input).startsWith('slow') ? forever() : input;
  };
  const echo = started.rs.queue('echo', handler, { attempts: 1, concurrency: 20 });
  started.serve();
  const nothingLeft = async () => {
    const path = `/scopes?parentId=${await started.rs.runId()}&state=ACTIVE`;
    await eventually(async () => (await started.server.http('GET', path)).scopes.length === 0);
    await started.server.advance(60); // a running job is cancelled when its lease is renewed or expires
    await eventually(async () => !(await started.states()).some((state) => ['PENDING', 'RUNNING'].includes(state)));
    assert.equal(started.warned('failed to'), 0);
  };
  return { ...started, echo, nothingLeft };
}

describe('gather', { concurrency: true }, () => {
  it('refuses one value that is no list, and names an input that cannot be sent', async (t) => {
    const echo = (await start(t)).rs.queue('echo');
    for (const inputs of ['summary', { id: 1 }, new Map([['id', 1]])]) {
      await assert.rejects(echo.gather(inputs), /ConfigError: gather: expected an array/);
    }
    for (const bad of [NaN, 'x'.repeat(70_000)]) {
      await assert.rejects(echo.gather(['fine', 'fine', { bad }]), /gather: the input at index 2: /);
    }
  });

  it('returns results in input order, whatever the order in which jobs end', async (t) => {
    const { rs, serve } = await start(t);
    const gates = range(3).map(deferred);
    const wait = rs.queue('wait', (index) => gates[index].promise, { concurrency: 3 });
    serve();
    gates[2].resolve('c');
    const progress = (done) => gates[2 - done]?.resolve('cba'[done]);
    assert.deepEqual(await wait.gather([0, 1, 2], { progress }), ['a', 'b', 'c']);
  });

  it('aborts a job that is no longer needed, without a warning or a truncated once result', async (t) => {
    useTimings(FREQUENT_CHECKS);
    const { rs, server, serve } = await start(t);
    const [started, ended] = [deferred(), deferred()];
    const untilAborted = () => (started.resolve(), aborted(context().signal).then(() => 'half'));
    const ask = rs.once(untilAborted, { name: 'ask' });
    const handler = (input) => (input === 'fast' ? started.promise.then(() => input) : ask().finally(ended.resolve));
    const race = rs.queue('race', handler, { concurrency: 2 });
    serve();
    assert.deepEqual(await race.gather(['slow', 'fast'], { need: 1 }), ['fast']);
    await ended.promise;
    assert.equal(await rs.once(() => 'whole', { name: 'ask' })(), 'whole');
    assert.deepEqual(server.warnings, []);
  });

  it('omits failed jobs, keeps falsy results and accepts any iterable', async (t) => {
    const { echo, nothingLeft } = await startEcho(t);
    assert.deepEqual(await echo.gather(new Set([0, 'bad', null, false, 2n ** 63n]), { need: 'all' }), [
      0,
      null,
      false,
      2n ** 63n,
    ]);
    assert.deepEqual(await echo.gather([]), []);
    for (const need of [0, 1, 3]) assert.deepEqual(await echo.gather([], { name: 'notes', need }), []);
    await nothingLeft();
  });

  it('runs one job for equal inputs, but reuses no result of an earlier call', async (t) => {
    const { rs, serve } = await start(t);
    const handler = t.mock.fn((input) => input);
    const echo = rs.queue('echo', handler);
    serve();
    assert.deepEqual(await echo.gather([3, 1, 3]), [3, 1, 3]);
    assert.deepEqual(await echo.gather([3, 1, 3], { need: 3 }), [3, 1, 3]);
    assert.equal(handler.mock.callCount(), 4);
  });

  it('reaches need with a repeated input after the only other job has failed', async (t) => {
    const { rs, serve } = await start(t);
    const handler = (input) => (input === 'bad' ? Promise.reject(new Error('a bad one')) : 'approved');
    const review = rs.queue('reviews', handler, { attempts: 1 });
    serve();
    const results = review.gather(['bad', 'a.ts', 'a.ts'], { need: 2 });
    assert.deepEqual(await results, ['approved', 'approved']);
  });

  it('returns exactly need results, and cancels the other jobs', async (t) => {
    const { echo, nothingLeft } = await startEcho(t);
    const results = await echo.gather(['slow 1', 'slow 2', ...range(9)], { need: 4 });
    assert.equal(new Set(results).size, 4);
    assert.deepEqual(results, results.toSorted());
    await nothingLeft();
  });

  it('returns the results that accept approves, and reports progress for every job', async (t) => {
    const { echo, nothingLeft } = await startEcho(t);
    const reports = [];
    const results = await echo.gather([...range(14), 'bad'], {
      need: 'all',
      accept: (result, input) => result === input && result % 4 === 0,
      progress: (done, total) => reports.push([done, total]),
    });
    assert.deepEqual(results, [0, 4, 8, 12]);
    assert.deepEqual(
      reports,
      range(15).map((index) => [index + 1, 15]),
    );
    await nothingLeft();
  });

  for (const need of ['all', 4]) {
    it(`calls a slow progress in order, one call at a time, before it returns ${need} results`, async (t) => {
      const { echo, states } = await startEcho(t);
      const written = [];
      const allEnded = async () => (await states()).every((state) => state === 'SUCCEEDED');
      const progress = async (done) => {
        if (done === 1) await eventually(allEnded).then(() => sleep(200));
        written.push(done);
      };
      await echo.gather([1, 2, 3, 4], { need, progress });
      assert.deepEqual(written, [1, 2, 3, 4]);
    });
  }

  it('follows a failed job that is retried while it waits for the others', async (t) => {
    const { rs, serve } = await start(t);
    const [retried, calls] = [deferred(), []];
    const handler = (input) => {
      if (input === 'slow') return retried.promise;
      return calls.push(input) === 1 ? assert.fail('a bad deploy') : input;
    };
    const page = rs.queue('page', handler, { attempts: 1, concurrency: 2 });
    serve();
    const results = page.gather(['flaky', 'slow']);
    await eventually(() => page.retryFailed());
    retried.resolve('slow');
    assert.deepEqual(await results, ['flaky', 'slow']);
  });

  it('does not wait for a slow accept when other results are enough', async (t) => {
    const { echo } = await startEcho(t);
    const accept = async (result) => result > 0 || forever();
    assert.deepEqual(await echo.gather([0, 1, 2], { need: 2, accept }), [1, 2]);
  });

  it('throws as soon as need cannot be reached', async (t) => {
    const { echo, nothingLeft } = await startEcho(t);
    await assert.rejects(echo.gather([1, 'bad', 'slow'], { need: 3 }), {
      name: 'TaskFailedError',
      message: /need 3 .*a bad one/,
      reason: 'handler_error: Error: a bad one',
    });
    await assert.rejects(echo.gather([1, 2, 'slow'], { need: 2, accept: () => false }), /not accepted/);
    await nothingLeft();
  });

  for (const callback of ['accept', 'progress']) {
    it(`throws the error of a synchronous or async ${callback} callback`, async (t) => {
      const { echo, nothingLeft } = await startEcho(t);
      const error = new Error('the judge is down');
      await assert.rejects(echo.gather([1, 'slow'], { [callback]: () => assert.fail(error) }), error);
      await assert.rejects(echo.gather([1, 'slow'], { [callback]: () => Promise.reject(error) }), error);
      await nothingLeft();
    });
  }

  it('cancels its jobs after a timeout', async (t) => {
    const { echo, nothingLeft } = await startEcho(t);
    await assert.rejects(echo.gather([1, 'slow'], { timeout: 0.3 }), { name: 'TimeoutError', message: /within 0.3 s/ });
    await nothingLeft();
  });

  for (const step of ['/task-groups', '/watch', '/submit-many', 'waitSeconds=25']) {
    it(`cancels its jobs if it is aborted during the request for ${step}`, async (t) => {
      const { server, proxied, nothingLeft } = await startEcho(t);
      const [{ proxy, client }, controller] = [await proxied(), new AbortController()];
      proxy.fault = ({ path }) => {
        if (controller.signal.aborted || !path.includes(step)) return undefined;
        controller.abort(new Error('the user left'));
        return 'hold-response';
      };
      const results = client.queue('echo').gather(['slow 1', 'slow 2'], { need: 1, signal: controller.signal });
      await assert.rejects(results, /the user left/);
      await eventually(async () => (await server.http('GET', '/scopes?state=CANCELLED')).scopes.length === 1);
      await nothingLeft();
    });
  }

  for (const need of ['all', 1]) {
    it(`throws StoppedError if the run ends while it needs ${need}`, async (t) => {
      const { server, rs, states } = await start(t);
      const rejected = assert.rejects(rs.queue('echo').gather([1, 2], { need }), StoppedError);
      await eventually(async () => (await states()).length === 2);
      await Promise.all([rejected, server.client().stop()]);
    });

    it(`outlasts an outage while it needs ${need}`, async (t) => {
      const { proxied, warned } = await startEcho(t);
      const { proxy, client } = await proxied({ retries: 0 });
      const isWait = (path) => /waitMs|waitSeconds=25/.test(path);
      proxy.fault = ({ path }) => (isWait(path) && !warned('is retried') ? 'reset' : undefined);
      assert.deepEqual(await client.queue('echo').gather([7], { need }), [7]);
      assert.equal(warned('is retried'), 1);
    });
  }

  it('reads all jobs if its event cursor has expired', async (t) => {
    const { proxied, states } = await startEcho(t);
    const { proxy, client } = await proxied();
    proxy.fault = async ({ path }) => {
      if (!path.includes('cursor=')) return undefined;
      await eventually(async () => (await states()).every((state) => state === 'SUCCEEDED'));
      return { status: 410, body: JSON.stringify({ error: { code: 'CURSOR_EXPIRED', message: 'too old' } }) };
    };
    assert.deepEqual(await client.queue('echo').gather([1, 2], { need: 2 }), [1, 2]);
  });

  it('works with an API key that cannot read events', async (t) => {
    const { server, echo, nothingLeft } = await startEcho(t);
    await echo(0); // the key cannot create the queue
    const { key } = await server.http('POST', '/keys', { permissions: ['work'] });
    const restricted = server.client({ apiKey: key }).queue('echo');
    assert.deepEqual(await restricted.gather([1, 'slow', 3], { need: 2 }), [1, 3]);
    await nothingLeft();
  });

  it('splits inputs that exceed the size of one request', async (t) => {
    const { echo } = await startEcho(t);
    const documents = range(20).map((index) => `${index}${'é'.repeat(30_000)}`);
    assert.deepEqual(await echo.gather(documents), documents);
  });

  it('submits more jobs than the backlog holds', async (t) => {
    const { rs, serve } = await start(t);
    await rs.mailboxes.ensure('echo', { backlogLimit: 2 });
    const echo = rs.queue('echo', (input) => input);
    serve();
    assert.deepEqual(await echo.gather(range(4)), range(4));
  });

  it('sends nothing if an input or option is invalid', async (t) => {
    const { rs, states } = await start(t);
    const echo = rs.queue('echo');
    for (const inputs of ['a.ts', undefined, { length: 1 }, [1, new Map()]]) {
      await assert.rejects(echo.gather(inputs), ConfigError);
    }
    for (const options of [{ need: 0 }, { need: 3 }, { need: 'some' }, { accept: true }, { progress: true }, null]) {
      await assert.rejects(echo.gather([1, 2], options), ConfigError);
    }
    assert.deepEqual(await states(), []);
  });
});
