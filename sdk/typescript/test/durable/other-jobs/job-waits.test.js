// The long poll of a wait for other jobs.

import assert from 'node:assert/strict';
import { it } from 'node:test';
import { block, withJobWait } from '../../../dist/durable/other-jobs/job-waits.js';

it('returns nothing from a poll that ends just as the pause begins', async () => {
  const wait = { released: new AbortController() };
  const polling = block(wait, [], Promise.resolve('ended'));
  wait.released.abort();
  await assert.rejects(polling, { name: 'AbortError' });
});

it('lets a wait that has lost its caller wake the job only if it has paused', async () => {
  for (const pauses of [['other jobs'], []]) {
    const execution = { job: { delivery: { message: {} } }, jobWaits: new Set(), end: { noteJobEnded() {} } };
    const routine = { execution, state: 'running', isOrphaned: true, pauses };
    await withJobWait(routine, { name: 'result', timeoutMs: Infinity }, async ({ released }) => released.abort());
    assert.equal(execution.jobWaits.size, pauses.length);
  }
});
