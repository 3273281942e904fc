// Jobs that reach a worker's open long poll while its event loop is blocked.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { start } from '../queues/helpers.js';
import { realTime } from '../support/clocks.js';
import { startProgram } from '../support/program.js';
import { eventually } from '../support/server.js';

// Each queue has a poll open when the worker blocks for longer than the lease.
const WORKER = `
  import { writeSync } from 'node:fs';
  import runstate from 'runstate-cluster-sdk';
  for (const name of ['builds', 'tests']) runstate.queue(name, () => 'blocked worker', { attempts: 1, lease: '5s' });
  process.on('SIGUSR2', () => {
    writeSync(1, 'blocking');
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 7000);
  });
  await runstate.serve();
`;

async function startBlockedWorker(t) {
  await realTime(t, 'the event loop must stay blocked for longer than a real lease');
  const started = await start(t);
  const { proxy } = await started.proxied();
  const sent = (text) => proxy.requests.filter(({ path }) => path.endsWith(text)).length;
  const program = startProgram(t, WORKER, { ...started.server.env, RUNSTATE_ENDPOINTS: proxy.url });
  await eventually(() => sent('/admit') === 2);
  program.kill('SIGUSR2');
  await program.printed('blocking');
  return { ...started, program, sent };
}

describe('a worker whose event loop is blocked', { concurrency: true }, () => {
  it('uses no attempt of the jobs that reach it before and after it withdraws its polls', async (t) => {
    const { rs, program, sent } = await startBlockedWorker(t);
    const early = await rs.queue('builds').send('a.ts');
    await eventually(() => sent('/withdraw') > 0 || sent('/batch') > 0);
    const late = await rs.queue('tests').send('a.ts');
    assert.deepEqual([await early.result(), await late.result()], ['blocked worker', 'blocked worker']);
    assert.equal(program.stderr, '');
  });

  it('leaves such a job to another worker', async (t) => {
    const { rs, serve } = await startBlockedWorker(t);
    const job = await rs.queue('builds', () => 'other worker', { attempts: 1 }).send('a.ts');
    await rs
      .scope(await rs.runId())
      .task(job.id)
      .awaitAdmission();
    serve();
    assert.equal(await job.result(), 'other worker');
  });
});
