import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { Endpoints } from '../../dist/core/transport/endpoints.js';
import { Transport } from '../../dist/core/transport/transport.js';
import { CONFIG, NODES, useVirtualNetwork, useVirtualTime } from '../support/virtual-time.js';

const RENEW = { method: 'POST', path: '/v1/spaces/s/claims/k/renew', body: {} };

/** Returns a transport that knows the leader, and the copies of its renewals, which the test must answer. */
async function start(t) {
  const clock = useVirtualTime(t);
  const copies = [];
  useVirtualNetwork(t, ({ method, url }, respond) =>
    method === 'GET' ? respond({}) : copies.push({ at: clock.now, url, respond }),
  );
  const transport = new Transport(CONFIG.transport);
  await transport.clusterTime(); // the response names the leader
  return { clock, copies, renew: () => transport.renew(RENEW, { withinMs: 18_000 }) };
}

describe('a slow renewal', () => {
  it('is copied to other nodes at half and three quarters of its time, and stays open to the end', async (t) => {
    const { clock, copies, renew } = await start(t);
    const renewing = renew();
    await clock.advance(17_900);
    assert.deepEqual(
      copies.map(({ at }) => at),
      [0, 9000, 13_500],
    );
    assert.equal(new Set(copies.map(({ url }) => url)).size, 3);
    copies[0].respond({ first: true });
    const { body, inDoubt } = await renewing;
    assert.deepEqual([body, inDoubt], [{ first: true }, true]);
  });

  it('makes the next one avoid its follower', async (t) => {
    const { clock, copies, renew } = await start(t);
    const renewing = renew();
    await clock.advance(9000);
    copies[1].respond({});
    await renewing;
    await clock.advance(10_000);
    void renew();
    await clock.advance(0);
    assert.notEqual(copies[2].url, copies[0].url);
  });
});

it('clients spread over the followers within two minutes after a node returns', async (t) => {
  const clock = useVirtualTime(t);
  const clients = Array.from({ length: 200 }, () => new Endpoints(NODES));
  const returned = () => clients.filter((client) => client.pickFollower().url === NODES[2]).length;
  for (const client of clients) {
    client.recordSuccess(client.all[0], NODES[0]);
    client.recordFailure(client.all[2]);
  }
  assert.equal(returned(), 0);
  await clock.advance(59_000);
  assert.equal(returned(), 0);
  await clock.advance(61_000);
  assert.ok(Math.abs(returned() - 100) < 25, `${returned()} of 200`);
});
