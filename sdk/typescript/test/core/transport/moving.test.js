import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { now } from '../../../dist/core/runtime/clock.js';
import { Endpoints } from '../../../dist/core/transport/endpoints.js';
import { startNode, transportTo } from '../../support/nodes.js';
import { json } from '../../support/proxy.js';
import { HANG_MS } from '../../support/timings.js';

const RENEW = { method: 'POST', path: '/v1/spaces/s/claims/k/renew', body: {} };
const POLL = { method: 'GET', path: '/v1/spaces/s/tasks/t' };

const noLeader = (details) => json(503, { error: { code: 'UNAVAILABLE', message: 'no leader', details } });

/** Starts two nodes, and a transport that knows which of them leads. */
async function startCluster(t, options) {
  const answer = (node) => json(200, { node }, { 'x-raft-leader': leader.url });
  const leader = await startNode(t, () => answer('leader'));
  const follower = await startNode(t, () => answer('follower'));
  const transport = transportTo(t, [leader, follower], options);
  await transport.request(POLL);
  leader.requests.length = 0;
  return { leader, follower, transport };
}

describe('renewals', { concurrency: true }, () => {
  it('go to a follower, while other requests go to the leader', async (t) => {
    const { transport } = await startCluster(t);
    const reply = await transport.renew(RENEW, { withinMs: HANG_MS });
    assert.deepEqual([reply.body.node, reply.inDoubt], ['follower', false]);
    assert.equal((await transport.request(POLL)).body.node, 'leader');
  });
});

describe('a long poll', { concurrency: true }, () => {
  it('asks the next node for its remaining time', async (t) => {
    const { leader, follower, transport } = await startCluster(t);
    leader.fault = () => sleep(110, noLeader());
    await transport.request(POLL, { holdMs: 30_000 });
    const { headers } = leader.requests[0];
    assert.deepEqual([headers['x-require-leader'], headers['x-max-wait-ms']], ['true', undefined]);
    const leftMs = Number(follower.requests[0].headers['x-max-wait-ms']);
    assert.ok(leftMs > 0 && leftMs < 29_900, `${leftMs}`);
  });

  it('ends with the stated response if no node has a leader', async (t) => {
    const { leader, follower, transport } = await startCluster(t);
    leader.fault = () => noLeader({ timeoutResponse: { status: 204, body: null } });
    follower.fault = () => noLeader();
    const reply = await transport.request(POLL, { holdMs: 10, withinMs: 10 * HANG_MS });
    assert.deepEqual([reply.status, reply.body, reply.inDoubt], [204, {}, true]);
  });

  it('stays on a node without a leader if retries are limited', async (t) => {
    const { leader, transport } = await startCluster(t, { retries: 1 });
    await transport.request(POLL, { holdMs: 30_000 });
    assert.equal(leader.requests[0].headers['x-require-leader'], undefined);
  });
});

it('pauses new work that times out during an overload', async (t) => {
  const { leader, transport } = await startCluster(t);
  leader.fault = () => json(429, { error: { code: 'SERVICE_RATE_LIMITED', message: 'overloaded' } });
  await assert.rejects(transport.request(POLL, { busyUntil: 0 }), { name: 'RateLimitError' });
  leader.fault = () => 'hang';
  const began = now();
  const reply = await transport.request({ method: 'POST', path: '/v1/spaces/s/claims', body: {} }, { attemptMs: 400 });
  assert.equal(reply.body.node, 'follower');
  assert.ok(now() - began >= 590, 'the pause lasts at least half as long as the attempt');
});

it('avoids a leader after repeated timeouts for longer than its backoff', () => {
  const endpoints = new Endpoints(['http://leader:1', 'http://follower:2']);
  const [leader, follower] = endpoints.all;
  for (let count = 0; count < 8; count++) {
    endpoints.recordTimeout(leader);
    leader.backoffUntil = 0;
  }
  const avoidMs = leader.avoidedUntil - now();
  assert.ok(avoidMs > 15_000 && avoidMs <= 30_000, `${avoidMs}`);
  endpoints.recordSuccess(follower, leader.url);
  assert.equal(endpoints.pick(new Set()), follower);
  assert.equal(endpoints.pick(new Set([follower])), leader);
  leader.avoidedUntil = 0;
  endpoints.recordSuccess(follower, leader.url);
  assert.equal(endpoints.pick(new Set()), leader);
});
