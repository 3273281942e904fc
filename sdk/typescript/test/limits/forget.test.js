import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { NonRetryableError } from 'runstate-cluster-sdk';
import { requested } from '../support/proxy.js';
import { gated, startClient } from '../support/verbs.js';

describe('forget', () => {
  it('lets the function run again for those arguments only', async (t) => {
    const { rs } = await startClient(t);
    let calls = 0;
    const count = rs.once((name) => `${name}${++calls}`, { name: 'count' });
    assert.deepEqual([await count('a'), await count('b')], ['a1', 'b2']);
    assert.deepEqual(await Promise.all(['a', 'c'].map(count.forget)), [true, false]);
    assert.deepEqual([await count('a'), await count('b')], ['a3', 'b2']);
  });

  it('waits for a call that is running', async (t) => {
    const { rs, proxied } = await startClient(t);
    const [work, { proxy, client }] = [gated(), await proxied()];
    const running = rs.once(work, { name: 'work' })();
    await work.started;
    const again = client.once(() => 'new', { name: 'work' });
    const forgetting = again.forget();
    await requested(proxy, /once\?.*waitMs/);
    work.resolve('old');
    assert.deepEqual([await running, await forgetting, await again()], ['old', true, 'new']);
  });

  it('passes its receiver to key', async (t) => {
    const { rs } = await startClient(t);
    const key = function () {
      return this.model;
    };
    const agent = { model: 'small', ask: rs.once(() => 42, { name: 'ask', key }) };
    await agent.ask();
    assert.equal(await agent.ask.forget.call(agent), true);
  });
});

describe('once does not rerun, until forget is called, work that', () => {
  for (const [what, work, name] of [
    ['threw NonRetryableError', () => Promise.reject(new NonRetryableError('gone')), 'OnceFailedError'],
    ['returned too much', () => 'x'.repeat(70_000), 'ResultTooLargeError'],
    ['returned a Date', () => new Date(), 'ConfigError'],
    ['returned an unread Response', () => new Response('text'), 'ConfigError'],
  ]) {
    it(what, async (t) => {
      const { rs } = await startClient(t);
      let calls = 0;
      const fetchPage = rs.once(() => (++calls === 1 ? work() : 'ok'), { name: 'fetch' });
      await assert.rejects(fetchPage(), { name });
      await assert.rejects(fetchPage(), { name: 'OnceFailedError', attempts: 1 });
      await fetchPage.forget();
      assert.deepEqual([await fetchPage(), calls], ['ok', 2]);
    });
  }
});
