// `queue.job(id, { within: run })` reaches only the jobs of that run and its descendants.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { ask, Job, NotFoundError, sse, use } from 'runstate-cluster-sdk';
import { eventually } from '../support/server.js';
import { start } from './helpers.js';

const MISSING = `tsk_${'f'.repeat(20)}`;
const METHODS = Object.getOwnPropertyNames(Job.prototype).filter((name) => name !== 'constructor');

const keyed = (parent, key, tags) => parent.child('run', { key, tags });
const send = (queue, run) => use(run, () => queue.send('ticket'));

async function areFound(queue, { id }, runs) {
  const found = [];
  const unlessMissing = (error) => (error instanceof NotFoundError ? false : Promise.reject(error));
  for (const within of runs) found.push(await queue.job(id, { within }).status().then(Boolean, unlessMissing));
  return found;
}

/** Calls any method with a value for each required argument, and starts to consume what it returns. */
async function call(job, method) {
  const required = method === 'cancel' ? 0 : job[method].length;
  const returned = job[method](...Array(required).fill(method === 'fork' ? { fromStep: 1 } : 'text'));
  await (returned.next?.() ?? returned);
}

describe('a handle with `within`', { concurrency: true }, () => {
  it('treats a foreign job as missing in every method, and only reads its place', async (t) => {
    const { proxy, client } = await (await start(t)).proxied();
    const queue = client.queue('turns');
    const foreign = await send(queue, keyed(client, 'globex'));
    const firstId = foreign.id;
    await foreign.cancel();
    await foreign.retry();
    const open = (id) => queue.job(id, { within: keyed(client, 'acme') });
    proxy.requests.length = 0;
    assert.ok(METHODS.includes('offer'));
    for (const method of METHODS) {
      const refusals = new Set();
      for (const id of [firstId, foreign.id, MISSING, '../a b']) {
        const job = open(id);
        const error = await call(job, method).then(assert.fail, (error) => error);
        assert.deepEqual([method, error.name, error.cause, job.id], [method, 'NotFoundError', undefined, id]);
        refusals.add(JSON.stringify([error.message, { ...error }]).replaceAll(id, 'ID'));
      }
      assert.equal(refusals.size, 1, method);
    }
    const [one, other] = await Promise.all([foreign.id, MISSING].map((id) => new Response(sse(open(id))).text()));
    assert.equal(one, other);
    assert.match(one, /not_found/);
    const sent = proxy.requests.map(({ method, path }) => `${method} ${path}`);
    const others = sent.filter((request) => !/^GET .*\/(tasks|scopes)\/[^/?]+$/.test(request));
    assert.deepEqual(others, []);
  });

  it('finds a job from its run and each ancestor, and creates no other run', async (t) => {
    const { rs, server } = await start(t);
    const queue = rs.queue('turns');
    const chat = keyed(keyed(rs, 'acme', { plan: 'pro' }), 'chat');
    const turn = chat.child('turn');
    const job = await send(queue, turn);
    const { name } = (await rs.status()).run;
    const above = [
      turn,
      rs.run({ id: await chat.runId() }),
      keyed(keyed(rs, 'acme'), 'chat'),
      keyed(server.client(), 'acme', { plan: 'pro' }),
      rs.run(name),
    ];
    assert.deepEqual(await areFound(queue, job, above), Array(5).fill(true));
    const others = [
      turn.child(),
      chat.child('turn'),
      keyed(rs, 'chat'),
      keyed(rs, 'acme', { plan: 'free' }),
      keyed(rs.run('other'), 'acme'),
      rs.run({ id: 'scp_0' }),
    ];
    const runs = await server.http('GET', '/scopes');
    assert.deepEqual(await areFound(queue, job, others), Array(6).fill(false));
    assert.deepEqual(await server.http('GET', '/scopes'), runs);
    await assert.rejects(rs.queue('other').job(job.id, { within: turn }).status(), /not 'other'/);
  });

  it('finds the jobs of an ended run under its key, but not under its name or a label', async (t) => {
    const { rs } = await start(t);
    const queue = rs.queue('turns');
    const runs = [keyed(rs, 'acme'), rs.run('named'), rs.run({ id: (await rs.scopes.create({ name: 'label' })).id })];
    const jobs = await Promise.all(runs.map((run) => send(queue, run)));
    await Promise.all([runs[0].finish(), runs[1].finish()]);
    assert.deepEqual(await areFound(queue, jobs[0], [keyed(rs, 'acme')]), [true]);
    assert.deepEqual(await areFound(queue, jobs[1], [runs[1], rs.run('named')]), [true, false]);
    assert.deepEqual(await areFound(queue, jobs[2], [rs.run('label')]), [false]);
    await runs[0].purge();
    await assert.rejects(send(queue, keyed(rs, 'acme')), { name: 'StoppedError' });
    assert.deepEqual(await areFound(queue, jobs[0], [keyed(rs, 'acme')]), [false]);
  });

  it('checks once, and follows retries', async (t) => {
    const { proxy, client } = await (await start(t)).proxied();
    const queue = client.queue('turns');
    const sent = await send(queue, keyed(keyed(client, 'acme'), 'chat'));
    const firstId = sent.id;
    const open = () => queue.job(firstId, { within: keyed(client, 'acme') });
    await open().status(); // caches the queue's name
    const job = open();
    proxy.requests.length = 0;
    await job.status();
    await job.status();
    const kinds = proxy.requests.map(({ path }) => path.split('/')[4]);
    assert.deepEqual(kinds, ['tasks', 'scopes', 'scopes', 'tasks']);
    await sent.cancel();
    await sent.retry();
    assert.equal((await open().status()).id, sent.id);
  });

  it('omits the questions of a sub-agent in another run, also through the handles that it gives out', async (t) => {
    const { rs, serve } = await start(t);
    const shared = keyed(rs, 'shared');
    const member = rs.agent('members', (text) => ask(text));
    const lead = rs.agent('leads', async () => {
      await member.send('own');
      await use(shared, () => member.send('shared'));
      await ask('lead');
    });
    const sent = await send(lead, keyed(rs, 'acme'));
    serve();
    await eventually(async () => (await sent.questions()).length === 3);
    const asked = async (job) => (await job.questions()).map(({ data }) => data).sort();
    const job = lead.job(sent.id, { within: keyed(rs, 'acme') });
    const question = (await job.questions()).find(({ data }) => data === 'lead');
    assert.deepEqual(await asked(job), ['lead', 'own']);
    assert.deepEqual(await asked(question.job), ['lead', 'own']);
    await job.cancel();
    assert.deepEqual(await asked(await job.result().catch((error) => error.job)), ['own']);
  });

  it('needs a client of the same space, and `map` can still pass an index instead', async (t) => {
    const { rs } = await start(t);
    const queue = rs.queue('turns');
    const values = [undefined, null, await rs.runId(), rs.withSpace('spc_other')];
    for (const options of [...values.map((within) => ({ within })), {}, null, rs, { run: rs }]) {
      assert.throws(() => queue.job(MISSING, options), { name: 'ConfigError' });
    }
    assert.equal([MISSING].map(queue.job)[0].id, MISSING);
  });
});
