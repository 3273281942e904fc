// Postponing, waking, cancelling and observing a job.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { context, NonRetryableError, RetryLater } from 'runstate-cluster-sdk';
import { json, nextRequest, operations } from '../support/proxy.js';
import { aborted, deferred, eventually } from '../support/server.js';
import { DEFAULTS, FREQUENT_CHECKS, useTimings } from '../support/timings.js';
import { gated } from '../support/verbs.js';
import { start } from './helpers.js';

const FAILED = json(500, { error: { code: 'INTERNAL', message: 'failed' } });
/** Also fails the long poll for cancellations, so that the worker reads them periodically. */
const withoutLongPoll = (fault) => (request) => (request.path.endsWith('/work/watch') ? FAILED : fault(request));
const reaches = (job, state) => eventually(() => job.status().then((status) => status.state === state && status));
const postpone = () => Promise.reject(new RetryLater('3d'));
const first = async (events) => (await events.next()).value;

describe('job control', { concurrency: true }, () => {
  it('the status of each failure event has the run and the first ID, which change no key', async (t) => {
    const { rs, serve } = await start(t);
    const turns = rs.queue('turns', () => Promise.reject(new NonRetryableError('broken')));
    const echo = rs.once((status) => status, { name: 'echo' });
    const job = await turns.send('book a slot');
    const firstId = job.id;
    const events = rs.events({ types: ['task.failed'], after: 'start' });
    serve();
    for (const isRetried of [false, true, true]) {
      if (isRetried) await job.retry();
      const status = await turns.job((await first(events)).jobId).status();
      assert.deepEqual([status.id, status.firstId, status.runId], [job.id, firstId, await rs.runId()]);
      assert.equal(JSON.parse(JSON.stringify(status)).firstId, isRetried ? firstId : undefined);
      const released = ['id', 'state', 'attempt', 'partition', 'delayedUntil', 'error', 'event'];
      assert.deepEqual(Object.keys(await echo(status)), released);
    }
    await events.return();
  });

  it('RetryLater frees the worker and every wrapper, and uses no attempt', async (t) => {
    const { rs, server, serve } = await start(t);
    let [approved, link] = [false];
    const work = (topic) => {
      if (topic === 'ordinary' || approved) return context().attempt;
      link = context().jobId;
      rs.reportCost(0.0004);
      return postpone();
    };
    const pooled = rs.slots('browser', rs.limit('search', work, { max: 9, per: 'hour' }), { max: 1 });
    const paid = rs.budget('llm', pooled, { reserve: 0.01, limit: 1 });
    const research = rs.queue('research', rs.once(paid, { name: 'ask', attempts: 1 }), {
      attempts: 1,
      nonRetryable: [Error],
    });
    const job = await research.send('needs approval');
    assert.equal((await job.status()).state, 'waiting');
    serve();
    const { delayedUntil, ...status } = await reaches(job, 'delayed');
    assert.deepEqual(status, { id: link, state: 'delayed', attempt: 0, partition: null, error: null, event: null });
    assert.equal(Math.round((delayedUntil - Date.now()) / 3_600_000), 72);
    const { spent, reserved } = await rs
      .scope(await rs.runId())
      .budget('llm')
      .status();
    assert.deepEqual([Number(spent), Number(reserved), await research('ordinary')], [0.0004, 0, 1]);
    approved = true;
    await research.job(link).wake();
    assert.deepEqual([await job.result(), server.warnings], [1, []]);
    assert.throws(() => new RetryLater('366d'), /ConfigError: RetryLater: must be at most 365 days/);
  });

  it('RetryLater postpones the deliveries of handles', async (t) => {
    const { rs, server } = await start(t);
    await rs.mailboxes.ensure('work', { maxAttempts: 1 });
    const [queue, stop] = [(await rs.scopes.create()).mailbox('work'), new AbortController()];
    const ticket = await queue.submit(1, { key: 'one' });
    await assert.rejects((await queue.receive()).run(postpone), RetryLater);
    assert.equal((await ticket.wake()).postponed, undefined);
    await queue.consume(() => (stop.abort(), postpone()), { signal: stop.signal, onError: assert.fail });
    assert.deepEqual([(await ticket.status()).postponed, server.warnings], [true, []]);
  });

  it('cancel reaches a handler before its renewal, even after a failed read, and the job can be retried', async (t) => {
    useTimings({ cancellationPollMs: DEFAULTS.cancellationPollMs });
    const { proxied, serve } = await start(t);
    const { proxy, client } = await proxied();
    proxy.fault = withoutLongPoll(nextRequest('/cancellations', FAILED));
    const handler = gated();
    const report = client.queue('report', handler, { lease: '10m', concurrency: 2 });
    const [job, other] = [await report.send('all'), await report.send('other')];
    serve({}, client);
    const { signal, jobId } = await handler.started;
    const { state, error } = await job.cancel('the user left');
    assert.deepEqual([state, error], ['cancelled', 'the user left']);
    assert.match(String(await aborted(signal)), /LeaseLostError: .*the user left/);
    const reads = proxy.requests.filter(({ path }) => path.endsWith('/cancellations'));
    assert.deepEqual(
      reads.slice(0, 2).map(({ body }) => JSON.parse(body).messageIds.length),
      [2, 2],
    );
    handler.resolve('done');
    assert.deepEqual([await (await job.retry()).result(), await other.result()], ['done', 'done']);
    for (const method of ['status', 'wake', 'cancel']) assert.equal((await report.job(jobId)[method]()).id, job.id);
  });

  it("cancel ends a handler's waits and its unnamed gather, and refuses it new ones", async (t) => {
    useTimings(FREQUENT_CHECKS);
    const { rs, serve, states } = await start(t);
    const [step, ended] = [rs.queue('step'), deferred()];
    const handler = async () => {
      const sent = await step.send('sent');
      const waits = (input) => [
        step.gather([input]),
        step.gather([input], { name: input }),
        step(input),
        sent.result(),
        sent.events().next(),
      ];
      const outcomes = [...(await Promise.allSettled(waits('early'))), ...(await Promise.allSettled(waits('late')))];
      ended.resolve([outcomes.map(({ reason }) => String(reason)), (await sent.cancel()).state]);
    };
    const job = await rs.queue('report', handler).send(1);
    serve();
    await eventually(async () => (await states()).length === 5);
    await job.cancel('the user left');
    const [errors, cleanup] = await ended.promise;
    assert.deepEqual(
      [errors, cleanup],
      [Array(10).fill('LeaseLostError: the job was cancelled: the user left'), 'cancelled'],
    );
    await eventually(async () => (await states()).sort().join() === 'CANCELLED,CANCELLED,CANCELLED,PENDING,PENDING');
  });

  it('a gather that outlives a finished attempt continues', async (t) => {
    const { rs, serve } = await start(t);
    const [step, gathered] = [rs.queue('step', (input) => input), deferred()];
    const report = rs.queue('report', () => void step.gather([1]).then(gathered.resolve, gathered.reject));
    serve({ queues: [report] });
    await report(1);
    serve({ queues: [step] });
    assert.deepEqual(await gathered.promise, [1]);
  });

  it('an idle worker does not ask for cancellations', async (t) => {
    useTimings({ cancellationPollMs: 100 });
    const { proxied, serve } = await start(t);
    const { proxy, client } = await proxied();
    const reads = () => operations(proxy).filter((route) => route === 'POST /messages/cancellations').length;
    // One read follows the failed poll, and one is periodic. Both stay open until the worker is idle, so no other follows.
    const idle = deferred();
    proxy.fault = withoutLongPoll(({ path }) => (path.endsWith('/cancellations') ? idle.promise : undefined));
    const echo = client.queue('echo', () => eventually(() => reads() === 2));
    serve({}, client);
    await echo(1);
    await eventually(() => operations(proxy).filter((route) => route === 'POST /tasks/admit').length > 1);
    idle.resolve();
    await sleep(1000);
    assert.equal(reads(), 2);
  });

  it('a handle rejects a job of another queue before any change', async (t) => {
    const { rs, server } = await start(t);
    const { id } = await rs.queue('payments').send(1, { delay: '1h' });
    const web = server.client({ apiKey: (await server.http('POST', '/keys', { permissions: ['work'] })).key });
    for (const method of ['status', 'wake', 'cancel', 'retry', 'result']) {
      await assert.rejects(
        web.queue('mail').job(id)[method](),
        /NotFoundError: .* belongs to queue 'payments', not 'mail'/,
      );
    }
    assert.equal((await web.queue('payments').job(id).status()).state, 'delayed');
    await assert.rejects(web.queue('payments').job('tsk_0').status(), /NotFoundError: .*the ID is wrong/);
  });

  it('emit adds events to the current run, which a late reader gets and resumes', async (t) => {
    const { rs, serve } = await start(t);
    const read = rs.queue('read', () => rs.emit('progress', { text: '3 of 8 read' }));
    serve();
    const request = rs.child('request');
    const [cursor] = [await request.emit('started'), await rs.emit('progress', { text: 'of another run' })];
    const job = await rs.use(request, () => read.send(1));
    const emitted = await job.result();
    const types = ['started', 'progress'];
    const oldest = await first(request.events({ types, after: 'start' }));
    assert.deepEqual([oldest.cursor, oldest.data, oldest.jobId], [cursor, {}, null]);
    assert.equal(oldest.runId, await request.runId());
    const next = await first(request.events({ types, after: cursor }));
    assert.deepEqual([next.cursor, next.data, next.jobId], [emitted, { text: '3 of 8 read' }, job.id]);
    assert.deepEqual((await job.status()).event, next);
    for (const args of [['task.failed'], ['progress', [1]], ['progress', { at: new Date() }]]) {
      await assert.rejects(rs.emit(...args), { name: 'ConfigError' });
    }
  });

  it('job.events yields the events of its handler until the job ends, also to a late reader', async (t) => {
    const [{ rs, serve }, resume] = [await start(t), deferred()];
    const read = rs.queue('read', async (page) => {
      await rs.emit('progress', { page, step: 1 });
      await resume.promise;
      await rs.emit('progress', { page, step: 2 });
    });
    const [job, queued] = [await read.send(1), await read.send(2)];
    serve();
    const rest = async (events) => {
      const steps = [];
      for await (const { data } of events) steps.push(data.step);
      return steps;
    };
    const live = job.events();
    const { cursor, data } = await first(live);
    assert.deepEqual(data, { page: 1, step: 1 });
    assert.deepEqual(await rest(job.events({ after: cursor, signal: AbortSignal.timeout(20) })), []);
    const [ofLive, ofQueued] = [rest(live), rest(queued.events())];
    await queued.cancel();
    assert.deepEqual(await ofQueued, []);
    resume.resolve();
    assert.deepEqual(await ofLive, [2]);
    assert.deepEqual([await rest(read.job(job.id).events()), await rest(job.events({ after: cursor }))], [[1, 2], [2]]);
  });

  it('emit fails in a cancelled job, but not in another space or when the result overtakes it', async (t) => {
    const [{ proxied, serve }, elsewhere] = [await start(t), await start(t)];
    const [{ proxy, client }, late, lost] = [await proxied(), deferred(), deferred()];
    const queue = client.queue('read', async (input) => {
      if (input === 'returns') return late.resolve(client.emit('progress'));
      await queue.job(context().jobId).cancel();
      lost.resolve(await Promise.allSettled([client.emit('progress'), elsewhere.rs.emit('progress')]));
    });
    const job = await queue.send('returns');
    proxy.fault = async ({ path }) => void (path.endsWith('/events') && (await job.result()));
    serve({}, client);
    assert.match(await late.promise, /^evt_/);
    await queue.send('is cancelled');
    assert.deepEqual(
      (await lost.promise).map(({ reason }) => reason?.name),
      ['LeaseLostError', undefined],
    );
  });
});
