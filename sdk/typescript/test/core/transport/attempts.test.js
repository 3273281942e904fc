import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { startNode, transportTo } from '../../support/nodes.js';
import { json, operations } from '../../support/proxy.js';
import { eventually } from '../../support/server.js';
import { startClient } from '../../support/verbs.js';

const WRITE = { method: 'POST', path: '/v1/spaces/s/claims', body: {} };
const STATUSES = { UNAVAILABLE: 503, RATE_LIMITED: 429, RESOURCE_EXHAUSTED: 507 };

const rejection = (code) => json(STATUSES[code] ?? 409, { error: { code, message: code } }, { 'retry-after-ms': '1' });

async function startRejecting(t, ...codes) {
  const node = await startNode(t, () => rejection(codes.shift()));
  const numbers = () => node.requests.map(({ headers }) => Number(headers['idempotency-attempt']));
  return { transport: transportTo(t, [node]), numbers };
}

describe('attempt numbers', { concurrency: true }, () => {
  for (const local of ['RATE_LIMITED', 'RESOURCE_EXHAUSTED']) {
    it(`make ${local} final only without an attempt in doubt`, async (t) => {
      const { transport, numbers } = await startRejecting(t, local, 'UNAVAILABLE', local, 'CLAIM_HELD');
      await assert.rejects(transport.request(WRITE), { code: local });
      await assert.rejects(transport.request(WRITE), { code: 'CLAIM_HELD' });
      assert.deepEqual(numbers(), [1, 1, 2, 3]);
    });
  }

  it('continue when a key is resent', async (t) => {
    const { transport, numbers } = await startRejecting(t, 'UNAVAILABLE', 'CLAIM_HELD', 'CLAIM_HELD');
    for (let sent = 0; sent < 2; sent++) await assert.rejects(transport.request(WRITE, { idempotencyKey: 'k' }));
    assert.deepEqual(numbers(), [1, 2, 2]);
  });

  it('withdraw an empty receive if an earlier attempt may still deliver', async (t) => {
    const { client: rs, proxy } = await (await startClient(t)).proxied();
    await rs.mailboxes.ensure('pages');
    const mailbox = (await rs.scopes.join('run')).mailbox('pages');
    const faults = [undefined, 'reset'];
    proxy.fault = ({ path }) => (path.endsWith('/recv') ? faults.shift() : undefined);
    for (let sent = 0; sent < 2; sent++) assert.ok(!(await mailbox.receive({ waitMs: 0 })));
    const polls = () => operations(proxy).filter((route) => /recv|withdraw/.test(route));
    await eventually(() => polls().length === 4);
    assert.equal(polls().indexOf('POST /messages/withdraw'), 3);
  });
});
