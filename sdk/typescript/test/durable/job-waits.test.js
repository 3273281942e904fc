// The long poll of a wait for other jobs.

import assert from 'node:assert/strict';
import { it } from 'node:test';
import { block } from '../../dist/operations/durable/other-jobs/job-waits.js';

it('returns nothing from a poll that ends just as the pause begins', async () => {
  const wait = { released: new AbortController() };
  const polling = block(wait, [], Promise.resolve('ended'));
  wait.released.abort();
  await assert.rejects(polling, { name: 'AbortError' });
});
