// What a worker logs: failed jobs, options that a producer omitted, and work that is paid for twice.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { inspect } from 'node:util';
import { context, RetryLater } from 'runstate-cluster-sdk';
import { eventually } from '../support/server.js';
import { forever, start } from './helpers.js';

function crash() {
  throw new RangeError('no such page');
}

describe("a job's final failure", { concurrency: true }, () => {
  async function startLogging(t) {
    const [started, warnings, errors] = [await start(t), [], []];
    const logger = { warn: (message) => warnings.push(message), error: (failure) => errors.push(failure) };
    return { ...started, rs: started.server.client({ logger }), warnings, errors };
  }

  it('is an error with the exception and its fields, and earlier attempts are warnings', async (t) => {
    const { rs, serve, warnings, errors } = await startLogging(t);
    const crawl = rs.queue('crawl', crash, { attempts: 2, backoff: 0 });
    const request = rs.child('request', { tags: { customer: 'acme' } });
    const job = await rs.use(request, () => crawl.send('a'));
    serve({}, rs);
    const failure = await eventually(() => errors[0]);
    const { stack, ...fields } = failure;
    assert.deepEqual(fields, {
      name: 'JobFailure',
      message: `runstate: job ${job.id} (a) of queue 'crawl' failed in attempt 2 and will not be retried: RangeError: no such page`,
      jobId: job.id,
      queue: 'crawl',
      runId: await request.runId(),
      tags: { customer: 'acme' },
      attempt: 2,
    });
    assert.ok(failure instanceof Error && failure.cause instanceof RangeError);
    assert.match(stack, /no such page\n +at crash /);
    assert.match(warnings.join('\n'), /^.* attempt 1 and will be retried: RangeError: no such page$/);
  });

  it('is the only error of a job that times out', async (t) => {
    const { rs, serve, warnings, errors } = await startLogging(t);
    await rs.queue('crawl', forever, { attempts: 2, backoff: 0, timeout: '20ms' }).send('a');
    serve({}, rs);
    await eventually(() => errors.some(({ attempt }) => attempt === 2));
    assert.deepEqual([errors.length, warnings.filter((each) => each.includes('will be retried')).length], [1, 1]);
  });

  it('is a warning if the error method takes only strings', async (t) => {
    const { server, serve } = await start(t);
    const lines = [];
    const write = (line) => lines.push(line.trim());
    const rs = server.client({ logger: { warn: write, error: write } });
    await rs.queue('crawl', crash, { attempts: 1 }).send('a');
    serve({}, rs);
    assert.match(await eventually(() => lines[0]), /will not be retried: RangeError: no such page\n +at crash /);
  });

  it('is not called a return if the worker shuts down while reporting it', async (t) => {
    const { proxied, serve, warned } = await start(t);
    const { proxy, client } = await proxied();
    proxy.fault = ({ path, body }) => ((path + body).includes('nack') ? sleep(300) : undefined);
    const job = await client.queue('crawl', crash, { attempts: 1 }).send('a');
    const { stop } = serve({}, client);
    await eventually(() => proxy.requests.some(({ path, body }) => (path + body).includes('nack')));
    await stop();
    assert.deepEqual([(await job.status()).state, warned('returning job')], ['failed', 0]);
  });

  it('has no stack if its cap is spent', async (t) => {
    const { rs, server, serve, errors } = await startLogging(t);
    for (const client of [rs, server.client()]) {
      const ask = client.budget('llm', String, { limit: 1, per: 'run', reserve: 2 });
      const crawl = client.queue('crawl', (page) => ask(page));
      const { stop } = serve({}, client);
      await assert.rejects(crawl(client === rs), { name: 'TaskFailedError' });
      await stop();
    }
    assert.match(server.warnings.join('\n'), /^.* will not be retried: BudgetExceededError: .*$/);
    assert.doesNotMatch(inspect(errors[0]), /\n +at /);
  });
});

describe('a worker with options that travel with each job', { concurrency: true }, () => {
  const options = {
    key: ({ user }) => user,
    label: ({ user }) => `for ${user}`,
    ttl: 0,
    partition: ({ user }) => user,
  };
  const login = (user) => ({ user, password: 'hunter2' });
  const omitted = (warnings) => warnings.flatMap((each) => /was sent without (\w+), so/.exec(each)?.[1] ?? []);

  it('gives a producer its ttl and perPartition, and warns once about a missing label', async (t) => {
    const { rs, server, serve } = await start(t);
    const logins = rs.queue('logins', () => context().jobId, { ...options, perPartition: 1 });
    serve();
    await logins(login('eve'));
    const producer = rs.queue('logins', { key: options.key, partition: options.partition });
    const ids = [await producer(login('ann')), await producer(login('ann'))];
    assert.notEqual(ids[0], ids[1]);
    assert.equal((await server.http('GET', `/tasks/${ids[0]}`)).perPartition, 1);
    assert.deepEqual(omitted(server.warnings), ['label']);
  });

  for (const [verb, given, remedy] of [
    ['queue', { key: options.key }, /pass their `key`/],
    ['queue', { partition: options.partition }, /pass their `partition`/],
    ['agent', {}, /define it with `agent`/],
  ]) {
    it(`refuses a producer that must ${remedy.source}`, async (t) => {
      const { rs, serve } = await start(t);
      const logins = rs[verb]('logins', () => 'done', given);
      serve();
      await logins(login('eve'));
      const producer = rs.queue('logins');
      const refusal = { name: 'ConflictError', message: remedy };
      await assert.rejects(producer.send(login('eve')), refusal);
      await assert.rejects(producer.gather([login('eve')]), refusal);
      if (given.partition) await assert.rejects(producer.schedule('nightly', { every: '1h' }), refusal);
      else await producer.send(login('ann'), { key: 'request-17' });
    });
  }

  it('is quiet about sent, gathered, scheduled and retried jobs that have them', async (t) => {
    const { rs, server, serve } = await start(t);
    let calls = 0;
    const logins = rs.queue('logins', () => calls++ || crash(), { ...options, perPartition: 1, attempts: 1 });
    serve();
    const job = await logins.send(login('ann'));
    await assert.rejects(job.result(), { name: 'TaskFailedError' });
    await (await job.retry()).result();
    await logins.gather([login('bob')]);
    await logins.gather([login('bob')], { name: 'named' });
    await logins.schedule('with input', { every: '1h', input: login('eve') });
    await logins.schedule('without', { every: '1h' });
    await server.advance(3601);
    await eventually(() => calls === 6);
    assert.deepEqual(omitted(server.warnings), []);
  });

  it('logs the key in place of a label that may show the input', async (t) => {
    const { rs, serve, warned } = await start(t);
    await rs.queue('logins', crash, { label: options.label, attempts: 1 }).send(login('ann'));
    await rs.queue('logins').send(login('bob'));
    serve();
    await eventually(() => warned('will not be retried') === 2);
    assert.deepEqual([warned('(for ann)'), warned('(logins:'), warned('hunter2')], [1, 1, 0]);
  });
});

describe('a gather in a handler that starts again', { concurrency: true }, () => {
  for (const [what, count, { error = new Error('flaky'), name, durable }] of [
    ['after a postponement warns once', 1, { error: new RetryLater(0) }],
    ['is quiet with a name', 0, { name: 'steps' }],
    ['is quiet in a durable job', 0, { durable: true }],
  ]) {
    it(what, async (t) => {
      const { rs, serve, warned } = await start(t);
      const [steps, counts] = [rs.queue('steps', String), []];
      const research = async () => {
        await steps.gather([context().key], { name });
        if (counts.push(warned("gather of queue 'steps' without name")) < 3) throw error;
      };
      const queue = rs.queue('research', research, { backoff: 0, durable });
      serve();
      await queue('tides');
      assert.deepEqual(counts, [0, count, count]);
    });
  }
});

it('the log escapes the control characters of an error', async (t) => {
  const { rs, serve, server } = await start(t);
  const queue = rs.queue('orders', () => Promise.reject(new Error('señor\x1b[2J\u202e')), { attempts: 2, backoff: 0 });
  serve();
  await assert.rejects(queue(1), { name: 'TaskFailedError' });
  await eventually(() => server.warnings.length === 2);
  for (const line of server.warnings) assert.ok(line.includes('señor\\u{1b}[2J\\u{202e}'), line);
});

it('a failure from before the send says that it is old', async (t) => {
  const { rs, serve } = await start(t);
  const queue = rs.queue('orders', () => Promise.reject(new Error('typo')), { attempts: 1 });
  const causeOf = (job) => job.result().then(assert.fail, ({ cause }) => cause?.message);
  serve();
  assert.equal(await causeOf(await queue.send(1)), undefined);
  const again = await queue.send(1);
  assert.match(await causeOf(again), new RegExp(`from an earlier run.*runstate retry ${again.id}`));
  assert.equal(await causeOf(await again.retry()), undefined);
});
