import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { json, nextRequest, operations } from '../support/proxy.js';
import { startClient } from '../support/verbs.js';

// More than a third of the lease, after which a grant must be renewed before its use.
const SHED = json(429, { error: { code: 'SERVICE_RATE_LIMITED' } }, { 'retry-after-ms': 2100 });
const slots = (rs) => rs.slots('browser', () => 'done', { max: 1, lease: 6 });

describe('a call that is shed', { concurrency: true }, () => {
  for (const [suffix, wrap] of [
    ['/acquire', slots],
    ['/calls/begin', (rs) => rs.limit('search', slots(rs), { max: 9, per: 'day' })],
  ]) {
    it(`slows down at ${suffix}, and its lease counts from the attempt that was granted`, async (t) => {
      const { client, proxy } = await (await startClient(t)).proxied();
      const call = wrap(client);
      await call();
      [proxy.requests.length, proxy.fault] = [0, nextRequest(suffix, SHED)];
      assert.equal(await call(), 'done');
      const [first, second, next] = operations(proxy);
      assert.equal(first, second);
      assert.match(next, /release/);
    });
  }
});
