// Stacked wrappers begin and end in one request each. test/slow/merging.test.js compares them with unmerged ones.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { context } from 'runstate-cluster-sdk';
import { nextRequest, operations } from '../support/proxy.js';
import { eventually } from '../support/server.js';
import { BEGIN, DAY, END, FOUR, RESULT, stack, startStack } from '../support/stacks.js';
import { FREQUENT_CHECKS, useTimings } from '../support/timings.js';
import { gated } from '../support/verbs.js';

/** Omits the renewals and the reports of waits, which appear only if a call is slow. */
const calls = (proxy) => operations(proxy).filter((route) => !/\/(renew|waits)/.test(route));

describe('a merged stack', { concurrency: true }, () => {
  for (const verbs of [FOUR, ['once', 'tokens', 'held', 'slots'], ['limit', 'budget', 'slots']]) {
    it(`of ${verbs.join(' > ')} sends two requests, whether the function returns or throws`, async (t) => {
      const { wrapper, proxy, holds } = await startStack(t, verbs, (name) =>
        name === 'throws' ? assert.fail('a bad answer') : RESULT,
      );
      assert.deepEqual(await wrapper('returns'), RESULT);
      await assert.rejects(wrapper('throws'), /a bad answer/);
      assert.deepEqual(calls(proxy), [BEGIN, END, BEGIN, END]);
      await holds();
    });
  }

  it('sends one request for a known result, and acquires nothing', async (t) => {
    const { wrapper, proxy, run } = await startStack(t, FOUR, assert.fail);
    await wrapper('first');
    assert.deepEqual(calls(proxy), [BEGIN]);
    assert.equal((await run.quota('search').status()).remaining, 99);
  });

  it('waits for a slot with only the outer resources, and then merges the inner ones', async (t) => {
    const { rs, client, proxy, holds, balance } = await startStack(t, FOUR, assert.fail);
    const work = gated();
    const holder = rs.slots('browser', work)();
    await work.started;
    const inner = stack(client, ['limit', 'budget'], () => RESULT);
    const call = stack(client, ['once'], client.slots('browser', inner, { max: 1 }))('acme');
    await holds({ keys: 1, slots: 1, waiters: 1 });
    assert.deepEqual(await balance(), { spent: 0, reserved: 0 });
    work.resolve();
    assert.deepEqual((await Promise.all([call, holder]))[0], RESULT);
    assert.deepEqual(calls(proxy), [BEGIN, 'POST /permits/*/acquire', BEGIN, END]);
  });

  it('merges less often while its first resource is contended', async (t) => {
    const { run, impatient, proxy } = await startStack(t, ['slots', 'budget'], () => RESULT);
    const slot = await run.pool('browser').acquire();
    for (let count = 0; count < 10; count++) await assert.rejects(impatient('acme'), { name: 'TimeoutError' });
    assert.equal(operations(proxy).filter((route) => route === BEGIN).length, 3);
    await slot.release();
    proxy.requests.length = 0;
    await impatient('acme');
    assert.deepEqual(calls(proxy), [BEGIN, END]);
  });

  it('takes nothing for an inner wrapper whose own signal has aborted', async (t) => {
    const { client, run } = await startStack(t, FOUR, assert.fail);
    const inner = client.limit('search', assert.fail, { max: 100, ...DAY, signal: AbortSignal.abort('too late') });
    await assert.rejects(stack(client, ['once', 'slots'], inner)('acme'), (reason) => reason === 'too late');
    assert.equal((await run.quota('search').status()).remaining, 99);
  });

  it('releases an inner slot while an outer cost function is slow', async (t) => {
    const { client, holds, balance } = await startStack(t, FOUR, assert.fail);
    const cost = () => holds().then(() => 0.0004);
    await client.budget('llm', stack(client, ['slots'], String), { reserve: 0.004, limit: 1, cost })();
    assert.deepEqual(await balance(), { spent: 0.0004, reserved: 0 });
  });

  it('renews the leases that it acquired together', async (t) => {
    useTimings(FREQUENT_CHECKS);
    const { client, proxy } = await startStack(t, FOUR, assert.fail);
    const renewed = () =>
      ['POST /once/renew', 'POST /grants/*/renew'].every((route) => operations(proxy).includes(route));
    const inner = client.slots('browser', () => eventually(renewed), { max: 1 });
    assert.equal(await client.once(inner, { name: 'slow' })(), true);
    assert.equal(calls(proxy)[0], BEGIN);
  });
});

describe('a merged request that gets no response', { concurrency: true }, () => {
  const ALL = [...FOUR, 'held', 'tokens'];

  for (const fault of ['hold-response', 'lose-response']) {
    it(`to begin is undone after a ${fault}, and uses no attempt`, async (t) => {
      const fn = () => ({ ...RESULT, attempt: context().attempt });
      const { wrapper, proxy, holds, balance, run, server } = await startStack(t, ALL, fn, { retries: 0 });
      const controller = new AbortController();
      proxy.fault = nextRequest('/calls/begin', fault);
      const name = fault === 'hold-response' ? 'AbortError' : 'UnavailableError';
      const rejected = assert.rejects(wrapper('acme', controller.signal), { name });
      if (fault === 'hold-response') await holds({ keys: 1, slots: 1 }).then(() => controller.abort());
      await rejected;
      await eventually(() => operations(proxy).includes('POST /once/release'));
      await holds();
      assert.deepEqual([await balance(), await balance('team')], Array(2).fill({ spent: 0, reserved: 0 }));
      assert.equal((await run.quota('tokens').status()).remaining, 1000);
      assert.equal((await wrapper('acme')).attempt, 1);
      assert.deepEqual(server.warnings, []);
    });
  }

  it('to begin takes no units if it never arrived', async (t) => {
    const { wrapper, proxy, run } = await startStack(t, FOUR, () => RESULT, { retries: 0 });
    proxy.fault = nextRequest('/calls/begin', 'reset');
    await assert.rejects(wrapper('acme'), { name: 'UnavailableError' });
    await eventually(() => operations(proxy).filter((route) => route === BEGIN).length === 2);
    await wrapper('acme');
    assert.equal((await run.quota('search').status()).remaining, 98);
  });

  it('to begin ends with the timeout of an outermost slots wrapper', async (t) => {
    useTimings({ overtimeMs: 100 });
    const { impatient, proxy } = await startStack(t, ['slots', 'budget'], assert.fail);
    proxy.fault = nextRequest('/calls/begin', 'hang');
    await assert.rejects(impatient('acme'), { name: 'TimeoutError', message: /pool 'browser' within 0 ms/ });
  });

  for (const fault of ['reset', 'lose-response']) {
    it(`to end is retried after a ${fault}, and charges once`, async (t) => {
      const fn = t.mock.fn(() => RESULT);
      const { wrapper, proxy, holds, balance } = await startStack(t, ALL, fn, { retries: 0 });
      proxy.fault = nextRequest('/calls/end', fault);
      assert.deepEqual([await wrapper('acme'), await wrapper('acme')], [RESULT, RESULT]);
      await eventually(() => operations(proxy).filter((route) => route.endsWith('/settle')).length === 3);
      await holds();
      for (const name of ['llm', 'team']) await eventually(async () => (await balance(name)).reserved === 0);
      assert.deepEqual([await balance(), await balance('team')], Array(2).fill({ spent: 0.0004, reserved: 0 }));
      assert.equal(fn.mock.callCount(), 1);
    });
  }
});
