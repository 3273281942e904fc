// The renewer and its transport on virtual time, against a model of the cluster's leases.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { underLease } from '../../dist/core/leases/lease.js';
import { Renewer } from '../../dist/core/leases/renewer.js';
import { Heartbeat, SharedLease } from '../../dist/core/leases/shared-state.js';
import { instant, uniform } from '../../dist/core/runtime/clock.js';
import { Session } from '../../dist/core/session/session.js';
import { Space } from '../../dist/core/session/space.js';
import { range } from '../support/server.js';
import { DEFAULTS } from '../support/timings.js';
import { CONFIG, NODES, useVirtualNetwork, useVirtualTime } from '../support/virtual-time.js';

/**
 * Starts a renewer. `cluster.deliver(apply, respond, data)` decides when and how often each request is applied and answered.
 *
 * A renewal moves the end of a lease to now plus the duration that it names, or else the last one that was named.
 */
function start(t, seed) {
  const clock = useVirtualTime(t, seed);
  const leases = [];
  const cluster = { deliver: (apply, respond) => respond(apply()), requests: 0 };
  function renew({ id, leaseSeconds }) {
    const lease = leases[id];
    lease.named.push(leaseSeconds);
    if (clock.now >= lease.endsAt) return { status: 409, body: { error: { code: 'STALE_CLAIM', message: 'expired' } } };
    lease.seconds = leaseSeconds ?? lease.seconds;
    lease.endsAt = clock.now + 1000 * lease.seconds;
    return { status: 200, body: { leaseExpiresAt: new Date(lease.endsAt).toISOString() } };
  }
  useVirtualNetwork(t, ({ data }, respond) => {
    const { operations, ...single } = JSON.parse(data);
    cluster.requests++;
    cluster.deliver(
      () => (operations ? { results: operations.map(({ body }) => renew(body)) } : renew(single).body),
      respond,
      data,
    );
  });

  let command;
  const port = {
    on: (_, listener) => (command = listener),
    postMessage({ type, id, error }) {
      if (type === 'lost') leases[id].loss = error.message;
    },
  };
  new Renewer({ port, heartbeat: new Heartbeat().cells });

  /** Grants a lease to a new client. */
  function hold({ seconds, graceMs = 0, maxBlockedMs = Infinity } = {}) {
    const id = leases.length;
    const shared = new SharedLease();
    const lease = { shared, named: [], seconds: seconds ?? 30 };
    lease.endsAt = clock.now + 1000 * lease.seconds;
    lease.renew = (seconds) => command({ type: 'renew', id, seconds });
    leases.push(lease);
    shared.trust(instant(), lease.seconds);
    shared.markChecked();
    shared.graceMs = graceMs;
    const renewal = { method: 'POST', path: '/claims/k/renew', body: { id } };
    const terms = { ...DEFAULTS, spaceId: 's', renewal, seconds, sentAt: instant(), automatic: true };
    command({ type: 'connect', clientId: id, config: CONFIG.transport, maxBlockedMs });
    command({ type: 'track', id, clientId: id, terms, cells: shared.cells });
    return lease;
  }

  /** Delays the response to the next request. */
  function delayNext(ms) {
    const { deliver } = cluster;
    cluster.deliver = (apply, respond) => {
      cluster.deliver = deliver;
      setTimeout(respond.bind(null, apply()), ms);
    };
  }

  return { clock, cluster, hold, delayNext };
}

describe('after a slow renewal', () => {
  it('a lease is stretched for two minutes, and names a duration only to change it', async (t) => {
    const { clock, hold, delayNext } = start(t);
    const lease = hold();
    delayNext(2500);
    await clock.advance(185_000);
    assert.deepEqual(lease.named.slice(0, 7), [undefined, 120, undefined, undefined, undefined, 30, undefined]);
    assert.equal(lease.loss, undefined);
  });

  it('a duration that the program chose is kept, even if it is the default', async (t) => {
    const { clock, hold, delayNext } = start(t);
    const lease = hold({ seconds: 30 });
    delayNext(2500);
    await clock.advance(60_000);
    assert.deepEqual(new Set(lease.named), new Set([30]));
  });

  it('a renewal with a duration ends the stretching', async (t) => {
    const { clock, hold, delayNext } = start(t);
    const lease = hold();
    delayNext(2500);
    await clock.advance(25_000);
    lease.renew(30);
    await clock.advance(25_000);
    assert.deepEqual(lease.named.slice(0, 4), [undefined, 120, 30, 30]);
  });
});

it('60 workers keep their leases on a cluster that serves six requests a second', async (t) => {
  const { clock, cluster, hold } = start(t);
  const leases = [];
  while (leases.length < 60) {
    leases.push(hold());
    await clock.advance(166);
  }
  await clock.advance(8000);
  // A request takes its turn even if its client has hung up.
  let busyUntil = 0;
  cluster.deliver = (apply, respond) => {
    busyUntil = Math.max(busyUntil, clock.now) + 1000 / 6;
    setTimeout(() => respond(apply()), busyUntil - clock.now);
  };
  cluster.requests = 0;
  await clock.advance(70_000);
  assert.equal(leases.filter(({ shared }) => shared.isLost).length, 0);
  assert.ok(cluster.requests < 70 * 5, `${cluster.requests} requests`);
  await clock.advance(530_000); // the leases return to 30 seconds, and are stretched again
  assert.equal(leases.filter(({ shared }) => shared.isLost).length, 0);
});

it('a lease is lost before it ends on the cluster, if renewals are delayed, repeated and reordered', async (t) => {
  let stretched = 0;
  for (const seed of range(10)) {
    await t.test(`seed ${seed}`, async (t) => {
      const { clock, cluster, hold } = start(t, seed);
      const leases = range(8).map(() => hold());
      const check = () => {
        for (const { shared, endsAt } of leases) assert.ok(shared.isLost || clock.now + shared.remainingMs < endsAt);
      };
      while (clock.now < 600_000) {
        const slowShare = [0, 0, 0.3, 0.7][Math.floor(uniform(0, 4))];
        const delayMs = () => (Math.random() < slowShare ? uniform(0, 15_000) : 5);
        cluster.deliver = (apply, respond, data) => {
          const isUnanswered = Math.random() < slowShare / 5;
          // Only a proxy that resends a POST could repeat a return to 30 seconds that was answered.
          const isReturn = data.includes('"leaseSeconds":30') && leases[/"id":(\d+)/.exec(data)[1]].seconds === 120;
          if (isUnanswered || (!isReturn && Math.random() < 0.3)) setTimeout(apply, uniform(0, 300_000));
          if (isUnanswered) return;
          setTimeout(() => setTimeout(respond.bind(null, apply()), delayMs()), delayMs());
        };
        await clock.advance(uniform(10_000, 150_000) | 0, check);
      }
      stretched += leases.filter(({ named }) => named.includes(120) && named.includes(30)).length;
    });
  }
  assert.ok(stretched >= 10, `only ${stretched} leases were stretched and returned`);
});

describe('in an outage', () => {
  it('a lease is lost within 30 seconds, and the error names the cluster', async (t) => {
    const { clock, cluster, hold } = start(t);
    const lease = hold();
    cluster.deliver = () => {};
    await clock.advance(29_000);
    assert.match(lease.loss, /in time, because the cluster was unreachable or too slow$/);
  });

  it('a response after the deadline does not revive a lease', async (t) => {
    const { clock, cluster, hold } = start(t);
    const lease = hold();
    let answer;
    cluster.deliver = (apply, respond) => (answer ??= respond.bind(null, apply()));
    await clock.advance(28_000);
    clock.now += 1000; // no timer has run yet
    answer();
    await new Promise(setImmediate);
    assert.ok(lease.shared.isLost);
  });
});

describe('a lease with five minutes of grace', () => {
  const GRACE = { graceMs: 300_000 };

  it('outlasts an outage of three minutes, and is lost in a longer one', async (t) => {
    const { clock, cluster, hold } = start(t);
    const lease = hold(GRACE);
    const { deliver } = cluster;
    cluster.deliver = () => {};
    await clock.advance(180_000);
    lease.endsAt += 180_000; // the cluster's lease clock stood still
    cluster.deliver = deliver;
    await clock.advance(20_000);
    assert.ok(lease.shared.remainingMs > 0);
    cluster.deliver = () => {};
    await clock.advance(lease.shared.remainingMs + 300_100);
    assert.match(lease.loss, /the cluster was unreachable/);
  });

  it('is lost as soon as the cluster rejects it', async (t) => {
    const { clock, cluster, hold } = start(t);
    const lease = hold(GRACE);
    const { deliver } = cluster;
    cluster.deliver = () => {};
    await clock.advance(45_000);
    cluster.deliver = deliver;
    await clock.advance(16_000);
    assert.equal(lease.loss, 'expired');
  });

  it('is lost at its deadline if the process hangs', async (t) => {
    const { clock, hold } = start(t);
    const lease = hold({ ...GRACE, maxBlockedMs: 1000 });
    await clock.advance(30_000);
    assert.match(lease.loss, /maxBlocked/);
  });
});

describe('a request of work with grace', () => {
  const read = (space) => space.call('GET /scopes', {});
  const lookUp = (space) => space.cached(['scopes'], () => read(space));

  for (const [name, send, options, lostAt, [earliest, latest]] of [
    ['waits until that work would be lost', read, {}, 300_000, [300_000, 301_000]],
    ['does so in a shared lookup too', lookUp, {}, 300_000, [300_000, 332_000]],
    ['keeps a timeout that the program has set', read, { timeout: '30s' }, 300_000, [30_000, 31_000]],
    ['ends soon after that work is aborted', read, {}, 60_000, [60_000, 72_000]],
  ]) {
    it(name, async (t) => {
      const clock = useVirtualTime(t);
      useVirtualNetwork(t, () => {});
      const space = new Space(new Session({ apiKey: 'rsk_1', spaceId: 's', endpoints: NODES, ...options }));
      const lease = {
        graceMs: 270_000,
        get graceLeftMs() {
          return clock.now < lostAt ? 300_000 - clock.now : 0;
        },
      };
      let failedAt;
      underLease(lease, () => send(space)).catch(() => (failedAt = clock.now));
      await clock.advance(400_000);
      assert.ok(failedAt >= earliest && failedAt <= latest, `${failedAt} ms`);
    });
  }
});
