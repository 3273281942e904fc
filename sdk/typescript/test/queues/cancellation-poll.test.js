// One long poll replaces the periodic reads of a client's deliveries and runs.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { context } from 'runstate-cluster-sdk';
import { json, operations } from '../support/proxy.js';
import { aborted, eventually } from '../support/server.js';
import { HANG_MS, useTimings } from '../support/timings.js';
import { start } from './helpers.js';

const FREQUENT = { cancellationPollMs: 50, runPollMs: 100, replaceWatchMs: 0 };
const READS = ['POST /messages/cancellations', 'GET /scopes/*'];
const isPoll = ({ path }) => path.endsWith('/work/watch');

/** Serves a queue whose jobs wait for their signals. Numbered jobs are short. */
async function startWorker(t) {
  const { rs, proxied, serve } = await start(t);
  const { proxy, client } = await proxied();
  const reasons = {};
  const handler = async (topic) => {
    if (typeof topic === 'number') return sleep(120);
    reasons[topic] = String(await aborted(context().signal));
  };
  const think = client.queue('think', handler, { lease: '10m', concurrency: 8 });
  serve({}, client);
  const polls = () => proxy.requests.filter(isPoll).map(({ body }) => JSON.parse(body));
  return {
    rs,
    proxy,
    think,
    polls,
    reads: () => operations(proxy).filter((route) => READS.includes(route)),
    polled: (jobs) =>
      eventually(() => polls().at(-1)?.messageIds.length === jobs && polls().at(-1).scopeIds.length > 0),
    reasonOf: (topic) => eventually(() => reasons[topic]),
  };
}

describe('the poll for cancellations', { concurrency: true }, () => {
  it('takes in a later job, and reports a cancellation and a stop', async (t) => {
    useTimings(FREQUENT);
    const { rs, proxy, think, reads, polled, reasonOf } = await startWorker(t);
    await think.send('first');
    await polled(1);
    const later = await think.send('later');
    await polled(2);
    proxy.requests.length = 0;
    await later.cancel('the user left');
    assert.match(await reasonOf('later'), /the user left/);
    await polled(1);
    assert.deepEqual(reads(), []);
    await rs.stop();
    assert.match(await reasonOf('first'), /StoppedError/);
  });

  it('is not restarted by short jobs', async (t) => {
    const timings = { ...FREQUENT };
    useTimings(timings);
    const { proxy, think, polls, polled, reasonOf } = await startWorker(t);
    const job = await think.send('long');
    await polled(1);
    timings.replaceWatchMs = HANG_MS;
    proxy.requests.length = 0;
    await Promise.all(Array.from({ length: 30 }, (_, number) => think(number)));
    assert.deepEqual(polls(), []);
    await job.cancel('the user left');
    assert.match(await reasonOf('long'), /the user left/);
  });

  it('gives way to periodic reads if a node refuses it', async (t) => {
    useTimings(FREQUENT);
    const { proxy, think, polls, reads, reasonOf } = await startWorker(t);
    const full = json(429, { error: { code: 'SERVICE_RATE_LIMITED', message: 'full' } }, { connection: 'close' });
    proxy.fault = (request) => (isPoll(request) ? full : undefined);
    const job = await think.send('long');
    await eventually(() => reads().filter((route) => route === 'GET /scopes/*').length >= 5);
    await job.cancel('the user left');
    assert.match(await reasonOf('long'), /the user left/);
    assert.equal(polls().length, 1);
  });
});
