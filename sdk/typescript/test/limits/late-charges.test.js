// A charge is recorded exactly once, however its attempts are rejected or their responses lost.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { startProgram } from '../support/program.js';
import { json } from '../support/proxy.js';
import { eventually, HANG_MS } from '../support/server.js';
import { useTimings } from '../support/timings.js';
import { gated, startClient } from '../support/verbs.js';

const priced = { reserve: 1, limit: 9, cost: Number };
const released = { onExpiry: 'release' }; // the cluster then deletes an expired reservation after a day
const rejection = (status, code) => json(status, { error: { code, message: 'rejected' } });
const on = (pattern, fault) => (request) => (pattern.test(request.path) ? fault : undefined);

describe('a late charge', { concurrency: true }, () => {
  /** Makes a call that costs 3, and returns while `fault` applies. `before` runs during the call. */
  async function call(t, { options, fault, before }) {
    const started = await startClient(t);
    const [{ proxy, client }, work] = [await started.proxied({ retries: 0 }), gated()];
    const running = client.budget('llm', work, { ...priced, ...options })();
    await work.started;
    await before?.(started.server);
    proxy.fault = fault;
    work.resolve(3);
    await running;
    return { ...started, proxy, client };
  }

  async function outlastReservation(server) {
    await server.advance(3700);
    await server.advance(90_000);
  }

  it('succeeds without a new reservation if its own is gone', async (t) => {
    const fault = on(/\/(reserve|scopes)$/, rejection(507, 'RESOURCE_EXHAUSTED'));
    const { balance, server } = await call(t, { options: released, fault, before: outlastReservation });
    assert.deepEqual([await balance(), server.warnings], [{ spent: 3, reserved: 0 }, []]);
  });

  it('of a hold is logged with its amount if it fails', async (t) => {
    const fault = on(/(settle|end)$/, rejection(401, 'UNAUTHENTICATED'));
    const { server } = await call(t, { options: { onExpiry: 'charge' }, fault });
    assert.match(server.warnings.join(), /failed to settle .* and charge 3 to budget 'llm': /);
  });

  for (const [path, fault] of [
    [/settle$/, rejection(429, 'SERVICE_RATE_LIMITED')],
    [/charge$/, rejection(403, 'SPACE_SUSPENDED')],
    [/charge$/, 'lose-response'],
  ]) {
    it(`is retried after ${fault.body ?? fault}`, async (t) => {
      useTimings({ graceMs: HANG_MS });
      const before = outlastReservation;
      const { balance, server, proxy, client } = await call(t, { options: released, fault: on(path, fault), before });
      assert.match(server.warnings.join(), /failed to charge 3 USD, retrying/);
      proxy.fault = () => undefined;
      await client.close();
      assert.deepEqual(await balance(), { spent: 3, reserved: 0 });
    });
  }

  for (const options of [{}, { onExpiry: 'charge' }]) {
    for (const fault of ['reset', 'lose-response']) {
      it(`counts once after a fault (${fault}) and a purge, with ${JSON.stringify(options)}`, async (t) => {
        useTimings({ graceMs: HANG_MS });
        const { balance, server, proxy, client, rs } = await call(t, { options, fault: on(/settle$/, fault) });
        const scopeId = await client.runId();
        await rs.scope(scopeId).cancel();
        await server.advance(7200);
        const { id } = await server.http('POST', '/purges', { scopeId });
        await eventually(async () => (await server.http('GET', `/purges/${id}`)).purged);
        proxy.fault = () => undefined;
        await client.close();
        assert.deepEqual(await balance(), { spent: 3, reserved: 0 });
      });
    }
  }

  it('is sent without the hold if the reservation is gone', async (t) => {
    const fault = on(/settle$/, rejection(404, 'NOT_FOUND'));
    const { balance } = await call(t, {
      options: { onExpiry: 'charge' },
      fault,
      before: (server) => server.advance(60),
    });
    assert.deepEqual(await balance(), { spent: 3, reserved: 0 });
  });

  for (const ending of ['await rs.close()', '']) {
    it(`gets a last attempt when ${ending ? 'the client is closed' : 'the process ends'}`, async (t) => {
      const { balance, server, proxied } = await startClient(t);
      const { proxy } = await proxied();
      let attempts = 0;
      proxy.fault = ({ path }) => (/settle$/.test(path) && ++attempts < 3 ? rejection(429, 'RATE_LIMITED') : undefined);
      const source = `
        import { Runstate } from 'runstate-cluster-sdk';
        import { Background } from './dist/core/runtime/background.js';
        import { keepAlive } from './dist/core/runtime/clock.js';
        import { timings } from './dist/core/runtime/clock.js';
        // The third attempt is not due for an hour, so only the ending can start it.
        const { spawnLater } = Background.prototype;
        const delayed = new Promise((resolve) => {
          Background.prototype.spawnLater = function (_, task) {
            resolve(spawnLater.call(this, 3_600_000, task));
          };
        });
        const rs = new Runstate();
        await rs.budget('llm', () => 3, { reserve: 1, limit: 9, cost: Number })();
        await keepAlive(delayed);
        timings.graceMs = ${HANG_MS};
        ${ending}`;
      const program = startProgram(t, source, { ...server.env, RUNSTATE_ENDPOINTS: proxy.url });
      assert.deepEqual([await program.exited, await balance()], [0, { spent: 3, reserved: 0 }]);
    });
  }
});
