import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { useWallClock } from '../support/clocks.js';
import { json, nextRequest, operations } from '../support/proxy.js';
import { startClient } from '../support/verbs.js';

const SHED = json(429, { error: { code: 'SERVICE_RATE_LIMITED' } }, { 'retry-after-ms': 1 });
const slots = (rs) => rs.slots('browser', () => 'done', { max: 1, lease: 600 });

describe('a call that is shed', { concurrency: true }, () => {
  for (const [suffix, wrap] of [
    ['/acquire', slots],
    ['/calls/begin', (rs) => rs.limit('search', slots(rs), { max: 9, per: 'day' })],
  ]) {
    it(`slows down at ${suffix}, and its lease counts from the attempt that was granted`, async (t) => {
      const clock = useWallClock();
      const { client, proxy } = await (await startClient(t)).proxied();
      const call = wrap(client);
      await call();
      const shed = nextRequest(suffix, SHED);
      proxy.requests.length = 0;
      proxy.fault = (request) => {
        clock.aheadMs = 300_000; // more than a third of the lease, after which a grant must be renewed before its use
        return shed(request);
      };
      assert.equal(await call(), 'done');
      const [first, second, next] = operations(proxy);
      assert.equal(first, second);
      assert.match(next, /release/);
    });
  }
});
