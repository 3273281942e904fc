// Work that waits for itself. A wait must last ten seconds to count as stuck.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { context } from 'runstate-cluster-sdk';
import { start } from '../queues/helpers.js';
import { BEFORE_EXPIRY_MS, deferred, eventually, HANG_SECONDS } from '../support/server.js';

/** Returns a function that resolves once it has been called twice. */
function meeting() {
  const both = deferred();
  let arrivals = 0;
  return () => (++arrivals === 2 && both.resolve(), both.promise);
}

/** Waits for the warning about a suspected cycle, and then for the report that would confirm a certain one. */
async function suspected(warned) {
  await eventually(() => warned('possible deadlock: '));
  await sleep(1000);
}

describe('work that waits for itself', { concurrency: true }, () => {
  describe('gets DeadlockError', { concurrency: true }, () => {
    it('in recursion through once, which names the calls', async (t) => {
      const { rs } = await start(t);
      const next = { a: 'b', b: 'a' };
      const visit = rs.once((page) => visit(next[page], context().signal), { name: 'visit', key: (page) => page });
      await assert.rejects(visit('a'), {
        name: 'DeadlockError',
        message: /^deadlock: once 'visit:a' .* inside once 'visit:a' -> once 'visit:b'\.$/,
      });
    });

    it('in branches of Promise.all that wait for each other', async (t) => {
      const { rs } = await start(t);
      const [links, meet] = [{ root: ['a', 'b'], a: ['b'], b: ['a'] }, meeting()];
      const crawl = async (page) => {
        if (page !== 'root') await meet();
        return Promise.all(links[page].map((link) => visit(link).catch((error) => error.name)));
      };
      const visit = rs.once(crawl, { name: 'visit' });
      assert.equal((await visit('root')).flat(Infinity).join(), 'DeadlockError,DeadlockError');
    });

    it('in jobs that need the results of each other', async (t) => {
      const { rs, serve } = await start(t);
      const pages = rs.queue('pages', (page) => pages(page === 'a' ? 'b' : 'a'), { attempts: 1 });
      serve();
      await assert.rejects(pages('a'), { message: /DeadlockError: deadlock: job .* -> job .* -> job / });
    });

    it('in a gather whose job needs the once key around it', async (t) => {
      const { rs, serve } = await start(t);
      const report = rs.once(async () => (await parts.gather([1], { need: 1 }))[0], { name: 'report' });
      const parts = rs.queue('parts', () => report(), { attempts: 1 });
      serve();
      await assert.rejects(report(), /deadlock: .*once 'report:/);
    });

    it('in an endless wait for a slot of its own key, but not of another', async (t) => {
      const { rs } = await start(t);
      const options = { max: 1, key: ([host]) => host, timeout: Infinity };
      const visit = rs.slots('hosts', async ([, ...rest]) => rest.length === 0 || (await visit(rest)), options);
      assert.equal(await visit(['a.example', 'b.example']), true);
      await assert.rejects(visit(['a.example', 'a.example']), { name: 'DeadlockError', message: /a\.example/ });
    });

    it('in an endless wait for its own claim', async (t) => {
      const { rs } = await start(t);
      const claim = rs.scope(await rs.runId()).claim('file:a');
      const again = () => claim.acquire({ wait: true, timeoutMs: Infinity });
      await assert.rejects(claim.run(again), { name: 'DeadlockError', message: /claim 'file:a'/ });
      await claim.acquire({ wait: true, timeoutMs: BEFORE_EXPIRY_MS }); // the abandoned waiter does not keep it
    });
  });

  describe('gets only a warning', { concurrency: true }, () => {
    for (const [how, work] of [
      ['it does not await the call', (call, done) => (call(), done)],
      ['the call is in Promise.any', (call, done) => Promise.any([call(), done])],
      ['the call has its own signal', (call, done, signal) => call(signal).catch(() => done)],
      ['the call races another wait', (call, _, signal, other) => Promise.race([call(), other()])],
    ]) {
      it(`if ${how}`, async (t) => {
        const { rs, warned } = await start(t);
        const [done, controller, calls] = [deferred(), new AbortController(), []];
        const [other, otherStarted] = [
          rs.once(() => (otherStarted.resolve(), done.promise), { name: 'other' }),
          deferred(),
        ];
        const otherRunning = other();
        await otherStarted.promise;
        const call = async (signal) => calls.push(await self(signal));
        const self = rs.once(() => work(call, done.promise, controller.signal, other), { name: 'self' });
        const running = self();
        await suspected(warned);
        controller.abort();
        done.resolve('done');
        assert.deepEqual([await running, await otherRunning], ['done', 'done']);
        if (!how.includes('signal')) await eventually(() => calls.length === 1);
        assert.equal(warned("possible deadlock: once 'self:"), 1);
      });
    }
  });

  it('gets a TimeoutError that names the cycle, and uses an attempt, if the wait has a timeout', async (t) => {
    const { rs, serve } = await start(t);
    await rs.pools.ensure('browser', { capacity: 1 });
    const render = rs.queue('pages', rs.slots('browser', assert.fail, { timeout: 12 }), {
      slots: 'browser',
      attempts: 1,
    });
    serve();
    await assert.rejects(render('a'), { message: /^TimeoutError: .*Possible deadlock: .*pool 'browser'/ });
  });

  it('finishes if it only lacks concurrency, also through another queue', async (t) => {
    const { rs, serve } = await start(t);
    const outer = rs.queue('outer', (depth) => (depth > 0 ? inner(depth) : 'done'));
    const inner = rs.queue('inner', (depth) => outer(depth - 1));
    serve();
    assert.equal(await outer(2, { timeout: HANG_SECONDS }), 'done');
  });
});
