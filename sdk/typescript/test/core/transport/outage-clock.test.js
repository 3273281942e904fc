import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { Session } from '../../../dist/core/session/session.js';
import { Space } from '../../../dist/core/session/space.js';
import { OutageClock } from '../../../dist/core/transport/transport.js';
import { startNode, stoppedNode } from '../../support/nodes.js';
import { json } from '../../support/proxy.js';
import { deferred, eventually } from '../../support/server.js';

const READ = { method: 'GET', path: '/scopes' };

function spaceAt(t, { url }) {
  const session = new Session({ apiKey: 'rsk_1', spaceId: 's', endpoints: [url], logger: { warn() {} } });
  t.after(() => session.close());
  return new Space(session);
}

it('the outage clock counts waiting that no served request interrupts for over a second', (t) => {
  let ms = 0;
  t.mock.method(process.hrtime, 'bigint', () => BigInt(ms) * 1_000_000n);
  const clock = new OutageClock();
  for (const [at, event, expected] of [
    [0, 'beginWait', 0],
    [500, 'beginWait', 0],
    [900, 'recordServed', 0],
    [900, 'endWait', 0],
    [2900, 'ms', 2000],
    [3900, 'endWait', 3000],
    [60_000, 'recordServed', 3000],
    [60_000, 'beginWait', 3000],
    [60_500, 'endWait', 3000],
  ]) {
    ms = at;
    clock[event]();
    assert.equal(clock.ms(), expected);
  }
});

describe('the time for which the cluster is unreachable', { concurrency: true }, () => {
  for (const [fault, holdMs] of [
    ['hang', 0],
    ['refuse', 30_000],
    [{ status: 503 }, 30_000],
  ]) {
    it(`grows during ${fault.status ?? fault}, and outlasts configure`, async (t) => {
      const space = spaceAt(t, await (fault === 'refuse' ? stoppedNode() : startNode(t, () => fault)));
      space.send(READ, { holdMs }).catch(() => {});
      await eventually(() => space.unreachableMs() > 0);
      space.session.configure({ timeout: '5s' });
      assert.ok(space.unreachableMs() > 1000);
    });
  }

  it('leaves out a long poll that waits', async (t) => {
    const response = deferred();
    const space = spaceAt(t, await startNode(t, () => response.promise));
    const poll = space.send(READ, { holdMs: 30_000 });
    await sleep(1200);
    response.resolve(json(200, {}));
    await poll;
    assert.equal(space.unreachableMs(), 0);
  });
});
