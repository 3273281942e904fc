// A step does not run if its attempt ends while its start is being recorded.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { test } from 'node:test';
import { context, step } from 'runstate-cluster-sdk';
import { start } from '../../queues/helpers.js';
import { eventually } from '../../support/server.js';

test('a step does not start after its attempt has timed out', async (t) => {
  const { proxy, client } = await (await start(t)).proxied();
  const seats = [];
  let timedOut;
  proxy.fault = async ({ method, path }) => void (method === 'POST' && path.endsWith('/steps') && (await timedOut));
  const reserve = step(() => void seats.push('12A'), { name: 'reserve' });
  const handler = () => {
    timedOut = once(context().signal, 'abort');
    return reserve();
  };
  const book = client.agent('book', handler, { attempts: 1, timeout: 0.05 });
  const job = await book.send('acme');
  const serving = client.serve({ handleSignals: false });
  await eventually(async () => (await job.status()).state === 'failed');
  await client.stop();
  await serving;
  assert.deepEqual(seats, []);
});
