import assert from 'node:assert/strict';
import { writeFileSync } from 'node:fs';
import { describe, it } from 'node:test';
import tls from 'node:tls';
import { startProgram } from '../../support/program.js';
import { eventually, HANG_MS, startServer } from '../../support/server.js';
import { FREQUENT_CHECKS, useTimings } from '../../support/timings.js';
import { caFile, startFront } from '../../support/tls.js';

describe('TLS', { concurrency: true }, () => {
  it('trusts caFile for requests and renewals', async (t) => {
    useTimings(FREQUENT_CHECKS);
    const server = await startServer(t);
    const run = await server.client({ endpoints: await startFront(t, server, 'n1'), caFile }).scopes.create();
    const lease = await run.claim('file:a').acquire();
    const first = lease.expiresAt;
    await eventually(() => lease.expiresAt > first);
    assert.equal(lease.isLost, false);
  });

  for (const variable of ['RUNSTATE_CA_FILE', 'NODE_EXTRA_CA_CERTS']) {
    it(`trusts ${variable} for requests and renewals`, async (t) => {
      const server = await startServer(t);
      const env = { ...server.env, RUNSTATE_ENDPOINTS: await startFront(t, server, 'n1'), [variable]: caFile };
      const source = `
        import rs from 'runstate-cluster-sdk';
        await (await rs.scopes.create()).claim('file:a').run((lease) => lease.renew());`;
      const program = startProgram(t, source, env);
      assert.deepEqual([await program.exited, program.stderr], [0, '']);
    });
  }

  for (const [name, node, options, cause] of [
    ['an unknown CA', 'n1', {}, /unable to verify|self.signed/],
    ["another host's certificate", 'n2', { caFile }, /does not match/],
  ]) {
    it(`rejects ${name} without retrying, and names the remedy`, { timeout: HANG_MS }, async (t) => {
      const server = await startServer(t);
      const rs = server.client({ endpoints: await startFront(t, server, node), timeout: '1h', ...options });
      const error = await rs.scopes.create().then(assert.fail, (thrown) => thrown);
      assert.deepEqual([error.name, error.outcomeUnknown], ['UnavailableError', false]);
      assert.match(error.message, cause);
      assert.match(error.message, /Set caFile or RUNSTATE_CA_FILE/);
    });
  }

  it('moves on from one node with an untrusted certificate', async (t) => {
    const server = await startServer(t);
    const endpoints = [await startFront(t, server, 'n2'), await startFront(t, server, 'n1')];
    assert.ok((await server.client({ endpoints, caFile }).scopes.create()).id);
  });
});

describe('a trust store', () => {
  it('is shared by clients with the same CA, and by no others', async (t) => {
    const server = await startServer(t);
    const endpoints = await startFront(t, server, 'n1');
    await server.client({ endpoints, caFile }).scopes.create();
    const { mock } = t.mock.method(tls, 'createSecureContext');
    await server.client({ endpoints, caFile }).scopes.create();
    assert.equal(mock.callCount(), 0);

    const other = `${caFile}.other`;
    writeFileSync(other, tls.rootCertificates[0]);
    await assert.rejects(server.client({ endpoints, caFile: other }).scopes.create(), /unable to verify|self.signed/);
  });
});
