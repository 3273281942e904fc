// A queue that is defined again, as when a development server reloads its module.

import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { describe, it } from 'node:test';
import { runInThisContext } from 'node:vm';
import { eventually } from '../support/server.js';
import { start } from './helpers.js';

const returning = (value) => () => value;

let loads = 0;

/** Defines the queue in a new load of a script. */
function load(rs, value, options = {}, script = 'reviews.js') {
  const source = `(rs, options) => rs.queue('reviews', () => '${value}', options)`;
  return runInThisContext(source, { filename: `${script}?t=${++loads}` })(rs, options);
}

describe('a queue that is defined again', { concurrency: true }, () => {
  it('is refused without a reload, until the worker of the earlier one has stopped', async (t) => {
    const { rs, serve } = await start(t);
    const first = rs.queue('reviews', returning('first'));
    load(rs.run('other'), 'unrelated');
    for (const define of [() => rs.agent('reviews', returning('second')), () => load(rs, 'of another script')]) {
      assert.throws(define, /ConfigError: .* Give each handler its own queue name/);
    }
    const { stop } = serve({ queues: [first] });
    assert.equal(await first('a.ts'), 'first');
    await stop();
    rs.queue('reviews', returning('second'));
  });

  it('gives a running worker its handler and retry policy', async (t) => {
    const { rs, server, serve } = await start(t);
    const review = load(rs, 'old');
    serve();
    assert.equal(await review(1), 'old');
    load(rs, 'new');
    assert.deepEqual([await review(2), server.warnings], ['new', []]);
    load(rs, "' + BigInt('three') + '", { nonRetryable: [SyntaxError] });
    await assert.rejects(review(3), { name: 'TaskFailedError', attempts: 1 });
  });

  it('leaves a worker that was started with queues unchanged, and says so', async (t) => {
    const { rs, server, serve } = await start(t);
    const review = load(rs, 'old');
    const { stop } = serve({ queues: [review] });
    load(rs, 'new');
    assert.equal(await review(1), 'old');
    assert.match(server.warnings.join('\n'), /^.* started with queues is running, .* Restart the worker\.$/);
    await stop();
    serve();
    assert.equal(await review(2), 'new');
  });

  it('names the options that a running worker cannot adopt', async (t) => {
    const { rs, server, serve } = await start(t);
    const review = load(rs, 'old');
    serve({ concurrency: 2 });
    load(rs, 'new', { concurrency: 4, lease: '1m', attempts: 2, slots: 'browser' });
    assert.equal(await review(1), 'new');
    assert.match(server.warnings.join('\n'), /^.* a change to lease and attempts and slots, .* Restart the worker\.$/);
  });

  for (const durable of [true, false]) {
    it(`never runs in a worker that was started with durable: ${!durable}`, async (t) => {
      const { rs, serve, warned } = await start(t);
      const review = load(rs, 'old', { durable: !durable });
      serve();
      load(rs, 'new', { durable });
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
