// A run per request: keyed children, `run({ id })`, `use`, and the run that travels with a job.

import assert from 'node:assert/strict';
import { describe, test } from 'node:test';
import { setFlagsFromString } from 'node:v8';
import { runInNewContext } from 'node:vm';
import { context, Meter, use } from 'runstate-cluster-sdk';
import { start } from '../queues/helpers.js';
import { operations } from '../support/proxy.js';
import { aborted, BEFORE_EXPIRY_MS, deferred, eventually, range, startServer } from '../support/server.js';
import { FREQUENT_CHECKS, useTimings } from '../support/timings.js';

const currentId = () => context().run.id;
const request = (rs, key) => rs.child('request', { key, tags: { customer: key } });

describe('opening a run', { concurrency: true }, () => {
  test('a key gives the same child to every client and handle, with inherited tags', async (t) => {
    const { server, rs } = await start(t);
    const id = await request(rs, 'acme').runId();
    assert.equal(await request(server.client(), 'acme').runId(), id);
    assert.equal((await rs.scope(await rs.runId()).child({ key: 'acme' })).id, id);
    assert.notEqual(await request(rs, 'globex').runId(), id);
    await assert.rejects(rs.child('request', { key: 'acme', tags: { customer: 'x' } }).runId(), { code: 'CONFLICT' });

    const step = rs.run({ id }).child('step', { key: 'plan', tags: { stage: '1' } });
    const run = await step.slots('browser', () => context().run, { max: 1 })();
    assert.deepEqual(run, {
      id: await step.runId(),
      name: 'step',
      key: 'plan',
      tags: { customer: 'acme', stage: '1' },
    });
  });

  test('an ID never creates a run, and is refused as the name of a new one', async (t) => {
    const { server, rs } = await start(t);
    const missing = `scp_${'f'.repeat(20)}`;
    await assert.rejects(rs.run({ id: missing }).stop(), { name: 'NotFoundError', message: /check the ID/ });
    assert.deepEqual((await server.http('GET', '/scopes')).scopes, []);
    await rs.run(missing).runId();
    assert.deepEqual(server.warnings, []);
    const id = await rs.runId();
    await assert.rejects(rs.run(id).stop(), { name: 'ConfigError', message: /run\(\{ id: / });
    await assert.rejects(rs.scopes.join(id), { name: 'ConfigError' });
    const stored = await server.http('PUT', `/runs/${id}`, {});
    assert.equal(await rs.run(id).runId(), stored.id);
  });

  test('a repeated request gets its old job from the ended run, and starts nothing', async (t) => {
    const { server, rs, serve } = await start(t);
    const research = rs.queue('research', (topic) => `${topic}!`);
    serve();
    const first = request(rs, 'acme');
    const job = await use(first, () => research.send('tides'));
    await job.result();
    await first.finish();
    for (const again of [first, request(server.client(), 'acme')]) {
      await use(again, async () => {
        assert.equal(await rs.runId(), await first.runId());
        assert.equal((await research.send('tides')).id, job.id);
        for (const work of [
          () => research('waves'),
          () => research.gather(['a']),
          rs.once(() => 1, { name: 'plan' }),
        ]) {
          await assert.rejects(work, { name: 'StoppedError', message: /key 'acme' still refers to it/ });
        }
      });
    }
  });

  test('invalid arguments are rejected', async (t) => {
    const { rs } = await start(t);
    for (const [call, message] of [
      [() => rs.run({}), /^id: must be the ID/],
      [() => rs.run('nightly', { id: 'scp_1' }), /not both/],
      [() => rs.run({ id: 'scp_1' }, { deadline: 5 }), /takes no options/],
      [() => rs.child('request', { key: '' }), /^key: /],
      [() => rs.child('request', { tags: ['acme'] }), /^tags: must be an object/],
      [() => rs.child('request', { tags: { 'a=b': 'c' } }), /^tags: a name/],
      [() => rs.child('request', { tags: { customer: undefined } }), /^tags.customer: /],
      [() => use('scp_1', () => {}), /^use: expected a client/],
      [() => use(rs), /^use: expected a function/],
    ]) {
      assert.throws(call, { name: 'ConfigError', message });
    }
  });
});

describe('use', { concurrency: true }, () => {
  test('selects the run of each call of a stack, except for a client that is bound to a run', async (t) => {
    const { rs } = await start(t);
    const stack = (client) => client.once(client.slots('browser', currentId, { max: 9 }), { name: 'plan' });
    const [acme, globex, cache] = [request(rs, 'acme'), request(rs, 'globex'), rs.run('cache')];
    const [plan, cached] = [stack(rs), stack(cache)];
    const found = await Promise.all([
      plan(),
      use(acme, plan),
      use(acme, () => use(globex, plan)),
      use(acme, () => use(rs, plan)),
      use(acme, cached),
    ]);
    assert.deepEqual(found, await Promise.all([rs, acme, globex, rs, cache].map((each) => each.runId())));
    assert.deepEqual([await use(acme, () => plan.forget()), await use(acme, () => plan.forget())], [true, false]);
    assert.equal((await rs.scope(await use(acme, () => rs.child()).runId()).status()).parentId, found[1]);
  });

  test('ended requests do not fail a key that they share', async (t) => {
    const { rs } = await start(t);
    const fetch = rs.run('cache').once(rs.slots('browser', currentId, { max: 1 }), { name: 'fetch', attempts: 1 });
    const [ended, active] = [request(rs, 'acme'), request(rs, 'globex')];
    await ended.stop();
    const nested = rs.run('cache').once(() => fetch(), { name: 'page', attempts: 1 });
    await assert.rejects(use(ended, nested), { name: 'StoppedError' });
    assert.equal(await use(active, nested), await active.runId());
  });

  test('a generator, stream or response that it returns keeps the run, wherever that is read', async (t) => {
    const { rs } = await start(t);
    const current = rs.once(() => context().run.key ?? 'default', { name: 'current' });
    function* promises() {
      for (let count = 0; count < 4; count++) yield current();
    }
    async function* keys() {
      for (let count = 0; count < 4; count++) yield await current();
    }
    const join = async (items) => (await Array.fromAsync(items)).join('');
    const ownKey = () => new TransformStream({ flush: async (output) => output.enqueue(await current()) });
    const [acme, globex] = [request(rs, 'acme'), request(rs, 'globex')];
    for (const [create, read, readersOwn = ''] of [
      [() => promises(), join],
      [() => keys(), join],
      [async () => keys(), join],
      [() => ReadableStream.from(keys()), join],
      [() => ReadableStream.from(keys()), (stream) => join(stream.pipeThrough(ownKey())), 'globex'],
      [async () => new Response(ReadableStream.from(keys()).pipeThrough(new TextEncoderStream())), (got) => got.text()],
      [() => new Response(keys()), (response) => response.text()],
    ]) {
      const result = await use(acme, create);
      assert.equal(await use(globex, () => read(result)), 'acme'.repeat(4) + readersOwn, String(create));
    }
  });

  test('an event stream keeps the run of its call', async (t) => {
    const { rs, proxied } = await start(t);
    const [{ proxy, client }, acme, controller] = [await proxied(), request(rs, 'acme'), new AbortController()];
    const next = use(acme, () => client.events({ signal: controller.signal })).next();
    const { path } = await eventually(() => proxy.requests.find(({ path }) => path.includes('/watch')));
    controller.abort();
    await next;
    assert.ok(path.includes(await acme.runId()));
  });

  test('a client of another cluster or space throws, unless it is bound to a run', async (t) => {
    const [{ rs }, other] = [await start(t), (await startServer(t)).client()];
    await use(rs.child(), async () => {
      for (const client of [other, rs.withSpace('spc_other')]) {
        await assert.rejects(client.stop(), { name: 'ConfigError', message: /the current run is in space/ });
      }
      await other.run('nightly').runId();
    });
  });
});

describe('a job that is sent under use', { concurrency: true }, () => {
  test("runs in the request's run with its nested jobs and charges, and costs the worker no request", async (t) => {
    const { server, rs, serve, proxied } = await start(t);
    const { proxy, client: worker } = await proxied();
    await rs.budgets.ensure('llm', { limit: 50 });
    const meter = new Meter('llm', { budget: 50, prices: { small: { input: 1, output: 1 } }, runstate: worker });
    const part = worker.queue('parts', () => context().run.tags.customer ?? 'none');
    const handler = async (topic) => {
      const usage = { inputTokens: 1, outputTokens: 1, cost: 0.25 };
      await meter.call('small', (call) => call.reportUsage(usage), { inputTokens: 1, maxOutputTokens: 1 });
      return [await part(topic), ...(await part.gather([topic]))];
    };
    worker.queue('research', handler, { budget: { name: 'llm', reserve: 1 } });
    serve({}, worker);

    const [research, acme] = [rs.queue('research'), request(rs, 'acme')];
    assert.deepEqual(await use(acme, () => research('tides')), ['acme', 'acme']);
    assert.deepEqual(await use(acme, () => acme.queue('research')('bound')), ['none', 'none']);
    assert.deepEqual(await research('tides'), ['none', 'none']);
    await eventually(async () => {
      const { spending: rows } = await server.http('GET', '/spending?by=tag&tag=customer');
      return (
        rows
          .map(({ kind, amount }) => `${kind} ${Number(amount)}`)
          .sort()
          .join() === 'NO_TAG 2.5,TAG 1.25'
      );
    });
    assert.deepEqual(
      operations(proxy).filter((route) => /^(PUT \/runs|POST \/scopes$)/.test(route)),
      ['PUT /runs/default'],
    );
  });

  test('without a run of its own works in the run that was current for serve', async (t) => {
    const { rs, serve } = await start(t);
    const service = rs.run('service');
    rs.queue('where', rs.once(currentId, { name: 'where' }));
    use(service, () => serve());
    assert.equal(await service.queue('where')(1), await service.runId());
  });

  test('gets its signal when the request ends, which the worker survives and does not log', async (t) => {
    useTimings(FREQUENT_CHECKS);
    const { server, rs, serve } = await start(t);
    const started = deferred();
    const handler = async (action) => {
      if (action === 'stop') return rs.stop();
      if (action === 'wait') await aborted((started.resolve(), context().signal)).then(() => assert.fail('aborted'));
      return action;
    };
    const research = rs.queue('research', handler, { concurrency: 2 });
    const worker = serve({ shutdownTimeout: Infinity });
    const acme = request(rs, 'acme');
    const job = await use(acme, () => research.send('wait'));
    await started.promise;
    await use(acme, () => research.send('stop'));
    await assert.rejects(job.result(), { name: 'StoppedError' });
    assert.equal(await use(request(rs, 'globex'), () => research('next')), 'next');
    await worker.stop();
    assert.deepEqual(server.warnings, []);
  });

  test('delivers its result after it has finished its own request', async (t) => {
    const { server, rs, serve } = await start(t);
    const conclude = rs.once((how) => (how === 'by ID' ? rs.run({ id: currentId() }) : rs).finish(), {
      name: 'conclude',
    });
    const research = rs.queue('research', (how) => conclude(how).then(() => how));
    serve();
    for (const how of ['current', 'by ID']) {
      const run = request(rs, how);
      assert.equal(await use(run, () => research(how)), how);
      assert.equal((await run.status()).run.state, 'finished');
    }
    assert.deepEqual(server.warnings, []);
  });

  test('leaves nothing of its run in the worker', async (t) => {
    const { rs, serve } = await start(t);
    const seen = [];
    const plan = rs.once(() => void seen.push(new WeakRef(context().run)), { name: 'plan' });
    const research = rs.queue('research', plan, { concurrency: 4 });
    await use(request(rs, 'first'), plan); // opens the sockets
    serve();
    await Promise.all(range(8).map((key) => use(request(rs, `${key}`), () => research('tides'))));
    setFlagsFromString('--expose-gc');
    const collect = runInNewContext('gc');
    await eventually(() => (collect(), seen.every((run) => run.deref() === undefined)), BEFORE_EXPIRY_MS);
    assert.equal(seen.length, 9);
  });
});
