// Partitions and schedules: what producers send with their jobs.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { context } from 'runstate-cluster-sdk';
import { deferred, eventually, range } from '../support/server.js';
import { start } from './helpers.js';

const tasksOf = async (server) => (await server.http('GET', '/tasks')).tasks;

describe('partitions', { concurrency: true }, () => {
  it('run in parallel, each in order through a retry', async (t) => {
    const { rs, serve } = await start(t);
    const [seen, both] = [{ a: [], b: [] }, deferred()];
    let [active, peak] = [0, 0];
    const deliver = async ({ user, number }) => {
      if ((peak = Math.max(peak, ++active)) === 2) both.resolve();
      await both.promise;
      active--;
      if (user === 'a' && number === 1 && context().attempt === 1) throw new Error('try again');
      seen[user].push(number);
    };
    const options = { concurrency: 8, partition: ({ user }) => user, perPartition: 1, backoff: '100ms' };
    const [queue, jobs] = [rs.queue('messages', deliver, options), []];
    for (const number of range(4)) for (const user of 'ab') jobs.push(await queue.send({ user, number }));
    serve();
    for (const job of jobs) await job.result();
    assert.deepEqual([seen, peak], [{ a: [0, 1, 2, 3], b: [0, 1, 2, 3] }, 2]);
  });

  it('are strings or integers', async (t) => {
    const { rs, server, serve } = await start(t);
    const queue = rs.queue('steps', () => 'done', { partition: ({ id }) => id, perPartition: 2 });
    serve();
    await queue.gather([{ id: 0 }, { id: 2n ** 63n - 1n }]);
    const sent = (await tasksOf(server)).map(({ partition, perPartition }) => `${partition} ${perPartition}`);
    assert.deepEqual([sent.sort(), server.warnings], [['0 2', '9223372036854775807 2'], []]);
    for (const id of [undefined, '', 1.5, true, 'x'.repeat(257)]) {
      await assert.rejects(queue({ id }), /ConfigError: partition: must return/);
    }
    assert.throws(() => rs.queue('steps', { perPartition: 1 }), /ConfigError: perPartition: needs/);
  });
});

describe('schedules', { concurrency: true }, () => {
  it('send the scheduled time, and can be updated and ended', async (t) => {
    const { rs, server, serve } = await start(t);
    const digest = rs.queue('digest', (when) => when, { partition: assert.fail, label: assert.fail });
    await digest.schedule('nightly', { cron: '0 3 * * *', timeZone: 'Europe/Berlin' });
    await digest.schedule('nightly', { every: '1h' });
    const [{ nextFireAt }, ...others] = (await server.http('GET', '/schedules')).schedules;
    await server.advance(3601);
    const { id, partition } = await eventually(async () => (await tasksOf(server))[0]);
    serve();
    assert.deepEqual([await digest.job(id).result(), partition, others], [nextFireAt, 'nightly', []]);
    assert.deepEqual([await digest.unschedule('nightly'), await digest.unschedule('nightly')], [true, false]);
    for (const options of [{}, { every: 1, cron: '* * * * *' }, { every: 1.5 }, { every: 1, timeZone: 'UTC' }]) {
      await assert.rejects(digest.schedule('nightly', options), { name: 'ConfigError' });
    }
  });

  it("give their jobs the input, the queue's options and the current run", async (t) => {
    const { rs, server, serve } = await start(t);
    await rs.setup({ slots: { browser: { max: 1 } } });
    const options = { partition: String, label: (input) => `for ${input}`, ttl: '1d', slots: 'browser' };
    const digest = rs.queue('digest', (input) => [input, context().run.key], options);
    await rs.use(rs.child('customer', { key: 'acme' }), () => digest.schedule('hourly', { every: '1h', input: null }));
    await server.advance(3601);
    const { id, partition, label, ttlMs, requirements } = await eventually(async () => (await tasksOf(server))[0]);
    assert.deepEqual([partition, label, ttlMs, requirements.pools.length], ['null', 'for null', 86_400_000, 1]);
    serve();
    assert.deepEqual(await digest.job(id).result(), [null, 'acme']);
  });

  it('follow their time zone, also with a shorthand, and send the time in it', async (t) => {
    const { rs, server, serve } = await start(t);
    const digest = rs.queue('digest', (when) => when.slice(10));
    await digest.schedule('nightly', { cron: '@daily', timeZone: 'Asia/Tokyo' });
    const [{ nextFireAt }] = (await server.http('GET', '/schedules')).schedules;
    assert.match(nextFireAt, /T15:00:00/);
    await server.advance(86_400);
    const { id } = await eventually(async () => (await tasksOf(server))[0]);
    serve();
    assert.equal(await digest.job(id).result(), 'T00:00:00.000+09:00');
  });

  it('refuse a step that exceeds its field', async (t) => {
    const digest = (await start(t)).rs.queue('digest');
    await assert.rejects(digest.schedule('poll', { cron: '*/90 * * * *' }), {
      name: 'ValidationError',
      message: /`every`/,
    });
  });

  it('of a named timer change with update', async (t) => {
    const { timers } = await (await start(t)).rs.scopes.create();
    const { id } = await timers.create({ name: 'poll', everySeconds: 60 });
    const changed = await timers.create({ name: 'poll', everySeconds: 600, update: true });
    assert.deepEqual([changed.id, (await changed.status()).everySeconds], [id, 600]);
    await assert.rejects(timers.create({ everySeconds: 60, update: true }), /ConfigError: .* needs the name/);
  });
});
