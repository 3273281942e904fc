// Queues with many jobs, and with handlers that outlast their leases.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { forever, start } from '../queues/helpers.js';
import { realTime } from '../support/clocks.js';
import { startProgram } from '../support/program.js';
import { operations } from '../support/proxy.js';
import { eventually, HANG_MS, HANG_SECONDS, range } from '../support/server.js';
import { FREQUENT_CHECKS, useTimings } from '../support/timings.js';

describe('queues', { concurrency: true }, () => {
  it('gather 1,000 results in few requests', async (t) => {
    const { rs, serve, proxied } = await start(t);
    rs.queue('echo', (input) => input, { concurrency: 20 });
    serve();
    const { proxy, client } = await proxied();
    assert.deepEqual(await client.queue('echo').gather(range(1000)), range(1000));
    assert.ok(proxy.requests.length < 30, `${proxy.requests.length} requests`);
    assert.deepEqual(await client.queue('echo').gather(range(250), { need: 250 }), range(250));
  });

  for (const progress of [undefined, () => {}]) {
    it(`need at most 0.3 operations per job to gather 1,000 ${progress ? 'with' : 'without'} progress`, async (t) => {
      const { serve, proxied } = await start(t);
      const { proxy, client } = await proxied();
      const echo = client.queue('echo', (input) => input, { concurrency: 32 });
      serve({}, client);
      assert.deepEqual(await echo.gather(range(1000), { progress }), range(1000));
      // Producer and worker together. No operation takes more than one request or one commit.
      assert.ok(operations(proxy).length <= 300, `${operations(proxy).length} operations`);
    });
  }

  it('return a job at shutdown if it waits for a job that only this worker could start', async (t) => {
    const { rs, serve, states, warned } = await start(t);
    let stopped;
    const count = rs.queue('count', async (depth) => {
      stopped ??= worker.stop();
      return depth && 1 + (await count(depth - 1));
    });
    const worker = serve({ shutdownTimeout: HANG_SECONDS });
    await count.send(1);
    await eventually(() => stopped !== undefined);
    await stopped;
    assert.equal(warned('no worker has taken'), 1);
    assert.deepEqual(await states(), ['PENDING', 'PENDING']);
  });

  it('keep a job whose handler blocks the event loop for longer than its lease', async (t) => {
    await realTime(t, 'the event loop must stay blocked for longer than a real lease');
    const { server, rs } = await start(t);
    const source = `
      import runstate from 'runstate-cluster-sdk';
      const build = (ms) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
      runstate.queue('builds', build, { attempts: 1, lease: '5s' });
      await runstate.serve();
    `;
    const program = startProgram(t, source, server.env);
    assert.equal(await rs.queue('builds', { attempts: 1 })(7000), 'timed-out');
    assert.equal(program.stderr, '');
  });

  it('stop waiting at shutdown for a handler that has lost its lease', { timeout: HANG_MS }, async (t) => {
    useTimings(FREQUENT_CHECKS);
    const { rs, serve, warned } = await start(t);
    const handler = t.mock.fn(forever);
    const job = await rs.queue('builds', handler).send('a.ts');
    const worker = serve({ shutdownTimeout: Infinity });
    await eventually(() => handler.mock.callCount() === 1);
    await rs
      .scope(await rs.runId())
      .task(job.id)
      .cancel();
    await worker.stop();
    assert.equal(warned('was lost'), 1);
  });
});

it('gather submits to a full queue for longer than the timeout of the client, while jobs are accepted', async (t) => {
  await realTime(t, 'the short timeout also limits each request');
  const { server, serve } = await start(t);
  const rs = server.client({ timeout: 2 });
  await rs.mailboxes.ensure('echo', { backlogLimit: 1 });
  const echo = rs.queue('echo', (input) => input);
  serve({}, rs);
  assert.deepEqual(await echo.gather(range(10)), range(10));
});
