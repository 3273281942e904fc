// The check of the cluster's feature level before a client's first write.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { stoppedNode } from '../../support/nodes.js';
import { operations, requested, startProxy } from '../../support/proxy.js';
import { range, startServer } from '../../support/server.js';

const WHOAMI = 'GET /v1/whoami';
const REFUSAL = {
  name: 'ConfigError',
  message:
    'this SDK needs feature level 9, but the cluster is at level 8 (nothing was changed). Upgrade every node and ' +
    'remove the node option `max_feature_level`. The cluster then raises its level by itself.',
};

async function start(t, serverOptions) {
  const server = await startServer(t, serverOptions);
  const proxy = await startProxy(t, server.url);
  return { server, proxy, client: (options) => server.client({ endpoints: proxy.url, ...options }) };
}

describe('the feature level', { concurrency: true }, () => {
  it('refuses every write below 9, and the same client works after the raise', async (t) => {
    const { server, proxy, client } = await start(t, { featureLevel: 8 });
    const rs = client();
    const research = rs.once(String, { name: 'research' });
    const queue = rs.queue('echo', String);
    const writes = [() => rs.scopes.create(), () => research('tides'), () => queue.send(1)];
    for (const write of [...writes, () => rs.serve({ handleSignals: false })]) await assert.rejects(write, REFUSAL);
    assert.deepEqual(
      proxy.requests.filter(({ method }) => method !== 'GET'),
      [],
    );
    await server.raiseLevel();
    for (const write of writes) assert.ok(await write());
  });

  it('is read once for concurrent first writes, which still share a batch', async (t) => {
    const { proxy, client } = await start(t);
    const rs = client({ requestTimeoutMs: undefined }); // a batch needs equal attempt timeouts, as by default
    await Promise.all(range(3).map(() => rs.scopes.create()));
    await rs.scopes.create();
    assert.deepEqual(
      proxy.requests.map(({ path }) => path.split('/').at(-1)),
      ['whoami', 'batch', 'scopes'],
    );
  });

  it('is not read after a response has shown it', async (t) => {
    const { server, proxy, client } = await start(t);
    const rs = client();
    await rs.scope(await server.client().runId()).status();
    await rs.scopes.create();
    assert.deepEqual(operations(proxy), ['GET /scopes/*', 'POST /scopes']);
  });

  it('is read by the next write if the first is aborted', async (t) => {
    const { server, proxy, client } = await start(t);
    const run = client().scope(await server.client().runId());
    const controller = new AbortController();
    proxy.fault = () => (proxy.requests.length === 1 ? 'hang' : undefined);
    const first = assert.rejects(run.claim('a').acquire({ signal: controller.signal }), { name: 'AbortError' });
    await requested(proxy, /whoami/);
    const second = run.claim('b').acquire();
    controller.abort();
    await first;
    assert.equal((await second).key, 'b');
    assert.deepEqual(operations(proxy).slice(0, 3), [WHOAMI, WHOAMI, 'POST /claims']);
  });

  it('can be read with a restricted key', async (t) => {
    const { server, client } = await start(t);
    const { key } = await server.http('POST', '/keys', { permissions: ['resource_config'] });
    assert.equal((await client({ apiKey: key }).budgets.ensure('llm', { limit: 5 })).name, 'llm');
  });

  it('leaves the errors of a wrong key and of a stopped cluster as they are', async (t) => {
    const { client } = await start(t);
    await assert.rejects(client({ apiKey: 'rsk_wrong' }).scopes.create(), { name: 'AuthError' });
    await assert.rejects(client({ endpoints: (await stoppedNode()).url, retries: 0 }).scopes.create(), {
      name: 'UnavailableError',
      message: /nothing was changed/,
      outcomeUnknown: false,
    });
  });
});
