// The handles of queues: messages, deliveries, consumers, tasks, groups and work limits.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { ConfigError, ConflictError, LeaseLostError, ResultTooLargeError, StoppedError } from 'runstate-cluster-sdk';
import { aborted, deferred, eventually, HANG_MS, range } from '../support/server.js';
import { FREQUENT_CHECKS, useTimings } from '../support/timings.js';
import { forever, start } from './helpers.js';

async function startMailbox(t, settings) {
  const started = await start(t);
  await started.rs.mailboxes.ensure('drafts', settings);
  const run = await started.rs.scopes.create();
  return { ...started, run, mailbox: run.mailbox('drafts') };
}

describe('a mailbox', { concurrency: true }, () => {
  it('must be declared before use, and with the settings that it has', async (t) => {
    const { rs, run, mailbox } = await startMailbox(t, { maxAttempts: 2, backlogLimit: 1 });
    await assert.rejects(run.mailbox('typo').send(1), { name: 'NotFoundError', message: /mailboxes.ensure\('typo'\)/ });
    await assert.rejects(run.mailbox('typo').consume(String), { name: 'NotFoundError' });
    await assert.rejects(rs.mailboxes.ensure('drafts', { maxAttempts: 3 }), ConflictError);
    await assert.rejects(rs.mailboxes.ensure('drafts', { mode: 'INBOX' }), ConflictError);
    await run.mailboxById((await rs.mailboxes.ensure('drafts')).id).send(1);
    await assert.rejects(mailbox.send(2), { code: 'BACKLOG_FULL' });
  });

  it('delivers by priority, once for each work key, and only after a delay', async (t) => {
    const { server, mailbox } = await startMailbox(t);
    const deadline = new Date(Date.now() + 86_400_000);
    await mailbox.send('later', { delaySeconds: 300 });
    const sent = await mailbox.send({ id: 2n ** 62n }, { workKey: 'pr-7', deadline });
    assert.equal((await mailbox.send('again', { workKey: 'pr-7' })).messageId, sent.messageId);
    await mailbox.send('urgent', { priority: 5 });
    assert.equal((await mailbox.receive({ leaseSeconds: 600 })).data, 'urgent');
    const { id, data, attempt, taskId, ...delivery } = await mailbox.receive({ leaseSeconds: 600 });
    assert.deepEqual([id, data, attempt, taskId], [sent.messageId, { id: 2n ** 62n }, 1, undefined]);
    assert.deepEqual(new Date(delivery.deadline), deadline);
    assert.equal(await mailbox.receive({ waitMs: 50 }), null);
    await server.advance(301);
    assert.equal((await mailbox.receive({ waitMs: HANG_MS })).data, 'later');
  });

  it("delivers a child run's messages only on request, and none after the run has ended", async (t) => {
    const { run, mailbox } = await startMailbox(t);
    await (await run.child()).mailbox('drafts').send('from a child');
    assert.equal(await mailbox.receive(), null);
    assert.equal((await mailbox.receive({ includeDescendants: true })).data, 'from a child');
    await run.cancel();
    await assert.rejects(mailbox.receive(), StoppedError);
  });

  for (const [method, path] of [
    ['receive', '/recv'],
    ['admit', '/admit'],
  ]) {
    for (const fault of ['hold-response', 'lose-response']) {
      const how = fault === 'hold-response' ? 'is aborted' : 'loses its response';
      it(`gets a task back, with all its attempts, from a call of ${method} that ${how}`, async (t) => {
        const { run, mailbox, proxied } = await startMailbox(t, { maxAttempts: 1 });
        const [{ proxy, client }, controller] = [await proxied({ retries: 0 }), new AbortController()];
        proxy.fault = (request) => (request.path.endsWith(path) ? fault : undefined);
        const ticket = await mailbox.submit('a.md', { key: 'a' });
        const taking = client.scope(run.id).mailbox('drafts')[method]({ signal: controller.signal });
        const rejected = assert.rejects(taking, {
          name: fault === 'hold-response' ? 'AbortError' : 'UnavailableError',
        });
        if (fault === 'hold-response') await ticket.awaitAdmission().then(() => controller.abort());
        await rejected;
        assert.equal((await mailbox[method]({ waitMs: HANG_MS })).attempt, 1);
      });
    }
  }
});

describe('a delivery', { concurrency: true }, () => {
  it('records only its first outcome, and can be completed after an invalid result', async (t) => {
    const { mailbox } = await startMailbox(t);
    const ticket = await mailbox.submit('a.md', { key: 'a' });
    const delivery = await mailbox.receive();
    assert.deepEqual([delivery.taskId, delivery.taskKey], [ticket.id, 'a']);
    await assert.rejects(delivery.complete({ words: 7 }), ConfigError);
    await assert.rejects(delivery.complete({ payload: 'x'.repeat(70_000) }), ResultTooLargeError);
    await Promise.all([delivery.complete({ payload: { words: 7 } }), delivery.reject('too late'), delivery.retry()]);
    assert.deepEqual(await ticket.result(), { state: 'SUCCEEDED', outcome: { words: 7 }, reason: null });
    assert.equal(delivery.isLost, false);
  });

  it('returns after the delay of retry, and becomes a dead letter after reject', async (t) => {
    const { server, mailbox } = await startMailbox(t);
    const { messageId } = await mailbox.send('a.md');
    await (await mailbox.receive()).retry({ delaySeconds: 60, error: new Error('busy') });
    assert.equal(await mailbox.receive(), null);
    await server.advance(61);
    const delivery = await mailbox.receive({ waitMs: HANG_MS });
    assert.equal(delivery.attempt, 2);
    await delivery.reject(new TypeError('not Markdown'));
    assert.equal((await mailbox.status()).dead, 1);
    assert.equal((await server.http('GET', `/messages/${messageId}`)).error, 'TypeError: not Markdown');
  });

  it('lasts as long as it was renewed for, and then cannot be completed', async (t) => {
    const { server, mailbox } = await startMailbox(t);
    await mailbox.send('a.md');
    const delivery = await mailbox.receive();
    await delivery.renew(600);
    await server.advance(300);
    assert.equal(await mailbox.receive(), null);
    await server.advance(400);
    await assert.rejects(delivery.complete(), LeaseLostError);
    assert.ok(delivery.signal.aborted);
    await delivery.retry();
    assert.equal((await mailbox.receive({ waitMs: HANG_MS })).attempt, 2);
  });

  it('is retried if the function of run throws, and completed if it returns', async (t) => {
    const { mailbox } = await startMailbox(t);
    const ticket = await mailbox.submit('a.md', { key: 'a' });
    await assert.rejects(
      (await mailbox.receive()).run(() => JSON.parse('{')),
      SyntaxError,
    );
    assert.equal(await (await mailbox.receive()).run(({ attempt }) => attempt), 2);
    assert.deepEqual(await ticket.result(), { state: 'SUCCEEDED', outcome: null, reason: null });
  });

  it('is renewed during run, which throws if the task is cancelled', async (t) => {
    useTimings(FREQUENT_CHECKS);
    const { mailbox } = await startMailbox(t);
    const ticket = await mailbox.submit('a.md', { key: 'a' });
    const delivery = await mailbox.receive();
    const work = async ({ expiresAt, signal }) => {
      await eventually(() => delivery.expiresAt > expiresAt);
      await ticket.cancel('superseded');
      await aborted(signal);
    };
    await assert.rejects(delivery.run(work), LeaseLostError);
    assert.deepEqual(await ticket.result(), { state: 'CANCELLED', outcome: null, reason: 'superseded' });
  });
});

describe('consume', { concurrency: true }, () => {
  it('completes messages concurrently until the run ends', async (t) => {
    const { run, mailbox } = await startMailbox(t);
    await Promise.all(range(5).map((index) => mailbox.send(index)));
    const [seen, three] = [[], deferred()];
    const handler = (data) => (seen.push(data) === 3 ? three.resolve() : three.promise);
    const consuming = mailbox.consume(handler, { concurrency: 3 });
    await eventually(async () => seen.length === 5 && (await mailbox.status()).leased === 0);
    await run.complete();
    await consuming;
    assert.deepEqual(seen.sort(), range(5));
  });

  it('retries after an error unless onError rejects the delivery, even if onError throws', async (t) => {
    const { run, mailbox, warned } = await startMailbox(t);
    const ticket = await mailbox.submit('{', { key: 'a' });
    const onError = (error, delivery) => (delivery.attempt < 2 ? assert.fail('no log') : delivery.reject(error));
    const consuming = mailbox.consume((data) => JSON.parse(data), { onError });
    assert.match((await ticket.result()).reason, /SyntaxError/);
    await run.complete();
    await consuming;
    assert.deepEqual([warned('failed in attempt'), warned('onError callback threw')], [2, 1]);
  });

  it('returns a delivery that outlasts shutdownTimeout without using an attempt', async (t) => {
    const { mailbox } = await startMailbox(t);
    await mailbox.send('a.md');
    const controller = new AbortController();
    const handler = t.mock.fn(() => forever(controller.abort()));
    await mailbox.consume(handler, { signal: controller.signal, shutdownTimeout: '50ms' });
    assert.ok(handler.mock.calls[0].arguments[1].signal.aborted);
    assert.equal((await mailbox.receive()).attempt, 1);
  });

  it('uses no attempt if a handler ends after the shutdown has failed to return its delivery', async (t) => {
    const { run, mailbox, proxied } = await startMailbox(t, { maxAttempts: 1 });
    const [{ proxy, client }, controller] = [await proxied({ retries: 0 }), new AbortController()];
    const takeBacks = () => proxy.requests.filter(({ path }) => path.endsWith('/take-back')).length;
    proxy.fault = ({ path }) => (path.endsWith('/take-back') && takeBacks() === 1 ? 'reset' : undefined);
    const ticket = await mailbox.submit('a.md', { key: 'a' });
    const handler = (data, { signal }) => aborted(signal, controller.abort());
    await client.scope(run.id).mailbox('drafts').consume(handler, { signal: controller.signal, shutdownTimeout: 0 });
    await eventually(async () => (await ticket.status()).state !== 'RUNNING');
    assert.equal((await ticket.status()).state, 'PENDING');
  });

  it('rejects invalid options', async (t) => {
    const { mailbox } = await startMailbox(t);
    await assert.rejects(mailbox.consume(), ConfigError);
    for (const options of [{ concurrency: 0 }, { leaseSeconds: 0 }, { waitMs: -1 }, { onError: 1 }, { wait: 1 }]) {
      await assert.rejects(mailbox.consume(String, options), ConfigError);
    }
  });
});

describe('a task', { concurrency: true }, () => {
  it('has one ticket for each key, whose waits time out without cancelling it', async (t) => {
    const { run, mailbox } = await startMailbox(t);
    await assert.rejects(mailbox.submit('a.md', {}), /key: must be a string/);
    const ticket = await mailbox.submit('a.md', { key: 'a' });
    assert.equal((await mailbox.submit('a.md', { key: 'a' })).id, ticket.id);
    await assert.rejects(ticket.result({ timeoutMs: 20 }), { code: 'WAIT_TIMEOUT', message: /not ended/ });
    await assert.rejects(ticket.awaitAdmission({ timeoutMs: 20 }), { code: 'WAIT_TIMEOUT', message: /not started/ });
    const [admitted, { delivery }] = await Promise.all([ticket.awaitAdmission(), mailbox.admit()]);
    assert.equal(admitted.state, 'RUNNING');
    await delivery.complete({ payload: 0 });
    assert.equal((await run.task(ticket.id).result()).outcome, 0);
  });

  it('counts each subscriber once, and expires at its deadline', async (t) => {
    const { server, run, mailbox } = await startMailbox(t);
    const deadline = new Date(Date.now() + 600_000);
    const ticket = await mailbox.submit('a.md', { key: 'a', subscriberId: 'writer', deadline });
    await ticket.join('editor', run.id);
    assert.equal((await ticket.join('editor', run.id)).subscribers, 2);
    assert.equal((await ticket.detach('writer')).subscribers, 1);
    await server.advance(700);
    assert.equal((await ticket.result()).state, 'EXPIRED');
  });

  it('is admitted only with its resources, and frees its slots when it ends', async (t) => {
    const { rs, run, mailbox } = await startMailbox(t);
    await rs.setup({ slots: { gpu: { max: 1 } }, budgets: { llm: { limit: 1 } } });
    const requirements = { pools: [{ name: 'gpu' }], budgets: [{ name: 'llm', reserve: '0.004' }] };
    const first = await mailbox.submit(1, { key: 'a', requirements });
    const second = await mailbox.submit(2, { key: 'b', requirements });
    const { task, delivery, resources } = await mailbox.admit();
    assert.deepEqual([task.id, resources.grants.length], [first.id, 1]);
    assert.equal((await run.budget('llm').reservation(resources.reservations[0])).reserved, '0.004');
    assert.equal(await mailbox.admit(), null);
    const handler = (data, each) => each.complete({ payload: each.resources.grants.length });
    const consuming = mailbox.consume(handler, { admit: true });
    await delivery.complete();
    assert.equal((await second.result()).outcome, 1);
    await run.complete();
    await consuming;
  });

  it('waits while its work limit is reached', async (t) => {
    const { rs, run, mailbox } = await startMailbox(t);
    await rs.workLimits.ensure('open', { scopeId: run.id, maxOutstanding: 1 });
    for (const key of ['a', 'b']) await mailbox.submit(key, { key, workLimit: 'open' });
    const { delivery } = await mailbox.admit();
    assert.equal(await mailbox.admit(), null);
    await delivery.complete();
    assert.equal((await mailbox.admit()).delivery.data, 'b');
  });
});

describe('workLimits.ensure', () => {
  it('finds or rejects an existing limit, even with an API key that cannot create one', async (t) => {
    const { server, rs, run } = await startMailbox(t);
    const settings = { scopeId: run.id, maxOutstanding: 2 };
    const { id } = await rs.workLimits.ensure('open', settings);
    const { key } = await server.http('POST', '/keys', { permissions: ['work', 'read'] });
    const restricted = server.client({ apiKey: key });
    for (const { workLimits } of [rs, restricted]) {
      assert.equal((await workLimits.ensure('open', settings)).id, id);
      await assert.rejects(workLimits.ensure('open', { ...settings, maxOutstanding: 3 }), ConflictError);
    }
    await assert.rejects(restricted.workLimits.ensure('other', settings), { name: 'AuthError' });
  });
});

describe('a task group', { concurrency: true }, () => {
  const completeNext = async (mailbox) => (await mailbox.receive({ includeDescendants: true })).complete();

  it('is decided by the first accepted result, and cancels its other tasks', async (t) => {
    const { run, mailbox } = await startMailbox(t);
    const group = await run.groups.create({ mailbox: 'drafts', condition: 'FIRST_ACCEPTED' });
    const tickets = [];
    for (const key of ['a', 'b', 'c']) tickets.push(await group.submit(key, { key }));
    await assert.rejects(group.accept(tickets[0].id), ConflictError);
    await Promise.all([completeNext(mailbox), completeNext(mailbox)]);
    await group.reject(tickets[0].id);
    await assert.rejects(group.wait({ timeoutMs: 20 }), { code: 'WAIT_TIMEOUT' });
    const [decision] = await Promise.all([run.groups.byId(group.id).wait(), group.accept(tickets[1].id)]);
    assert.deepEqual(decision, { outcome: 'SUCCEEDED', outcomeReason: 'accepted' });
    assert.equal((await tickets[2].result()).state, 'CANCELLED');
    await assert.rejects(group.seal(), ConflictError);
  });

  it('fails when its threshold cannot be reached', async (t) => {
    const { run } = await startMailbox(t);
    const options = { mailbox: 'drafts', condition: 'N_ACCEPTED', threshold: 2, expectedMembers: 2 };
    const group = await run.groups.create(options);
    await group.submit('a', { key: 'a' });
    await (await group.submit('b', { key: 'b' })).cancel();
    assert.deepEqual(await group.wait(), { outcome: 'FAILED', outcomeReason: 'unreachable' });
  });

  it('waits for a task that joined it, and takes no task after it is closed', async (t) => {
    const { run, mailbox } = await startMailbox(t);
    const group = await run.groups.create({ mailbox: 'drafts', condition: 'ALL_TERMINAL' });
    await group.joinTask((await mailbox.submit('a', { key: 'a' })).id);
    await group.close();
    await assert.rejects(group.submit('b', { key: 'b' }), ConflictError);
    assert.equal((await group.status()).state, 'SEALED');
    await completeNext(mailbox);
    assert.deepEqual(await group.wait(), { outcome: 'SUCCEEDED', outcomeReason: 'all_terminal' });
  });
});
