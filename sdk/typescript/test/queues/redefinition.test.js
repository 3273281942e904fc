// A queue that is defined again, as when a development server reloads its module.

import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { describe, it } from 'node:test';
import { eventually } from '../support/server.js';
import { start } from './helpers.js';

const returning = (value) => () => value;

describe('a queue that is defined again', { concurrency: true }, () => {
  it('replaces the earlier one before a worker starts, with one warning', async (t) => {
    const { rs, serve, warned } = await start(t);
    const [first] = ['first', 'second', 'third'].map((value) => rs.queue('reviews', returning(value)));
    serve();
    assert.equal(await first('a.ts'), 'third');
    assert.equal(warned('give each its own name'), 1);
  });

  it('gives a running worker its handler and retry policy, and warns only if that looks unrelated', async (t) => {
    const { rs, server, serve, warned } = await start(t);
    const review = rs.queue('reviews', returning('old'));
    serve();
    assert.equal(await review(1), 'old');
    rs.queue('reviews', returning('new'));
    assert.deepEqual([await review(2), server.warnings], ['new', []]);
    rs.queue('reviews', BigInt, { nonRetryable: [SyntaxError] });
    await assert.rejects(review('three'), { name: 'TaskFailedError', attempts: 1 });
    assert.equal(warned('give each its own name'), 1);
  });

  it('leaves a worker that was started with queues unchanged, and says so', async (t) => {
    const { rs, server, serve } = await start(t);
    const review = rs.queue('reviews', returning('old'));
    const { stop } = serve({ queues: [review] });
    rs.queue('reviews', returning('new'));
    assert.equal(await review(1), 'old');
    assert.match(server.warnings.join('\n'), /^.* started with queues is running, .* Restart the worker\.$/);
    await stop();
    serve();
    assert.equal(await review(2), 'new');
  });

  it('names the options that a running worker cannot adopt', async (t) => {
    const { rs, server, serve } = await start(t);
    const review = rs.queue('reviews', returning('old'));
    serve({ concurrency: 2 });
    rs.queue('reviews', returning('new'), { concurrency: 4, lease: '1m', attempts: 2, slots: 'browser' });
    assert.equal(await review(1), 'new');
    assert.match(server.warnings.join('\n'), /^.* a change to lease and attempts and slots, .* Restart the worker\.$/);
  });

  for (const durable of [true, false]) {
    it(`never runs in a worker that was started with durable: ${!durable}`, async (t) => {
      const { rs, serve, warned } = await start(t);
      const review = rs.queue('reviews', returning('old'), { durable: !durable });
      serve();
      rs.queue('reviews', returning('new'), { durable });
      assert.deepEqual([await review(1), warned('a change to durable')], ['old', 1]);
    });
  }

  it('is reported if another copy of the SDK serves it, but not if another client does', async (t) => {
    const { rs, server, serve, proxied, warned } = await start(t);
    const { proxy, client } = await proxied();
    const polls = () => proxy.requests.filter(({ path }) => path.includes('/tasks/admit')).length;
    for (const each of [client, server.client({ endpoints: proxy.url })]) {
      each.queue('reviews', String);
      serve({}, each);
    }
    await eventually(() => polls() === 2);
    assert.deepEqual(server.warnings, []);

    const { Runstate } = createRequire(import.meta.url)('../../dist/index.cjs');
    const logger = { warn: (message) => server.warnings.push(message) };
    const copy = new Runstate({
      apiKey: server.env.RUNSTATE_API_KEY,
      spaceId: rs.spaceId,
      endpoints: proxy.url,
      logger,
    });
    t.after(() => copy.close());
    for (const name of ['reviews', 'drafts']) copy.queue(name, String);
    serve({}, copy);
    await eventually(() => polls() === 4);
    assert.deepEqual([server.warnings.length, warned("'reviews' is also served by an earlier copy")], [1, 1]);
  });
});
