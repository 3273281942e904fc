import assert from 'node:assert/strict';
import { afterEach, describe, it } from 'node:test';
import { inspect } from 'node:util';
import { ConfigError } from 'runstate-cluster-sdk';
import { chooseProxies } from '../../../dist/config/forward-proxy.js';
import { cases } from '../../support/fixtures.js';
import { basic, startForwardProxy as startProxy } from '../../support/forward-proxy.js';
import { stoppedNode, transportTo } from '../../support/nodes.js';
import { startProgram } from '../../support/program.js';
import { eventually, HANG_MS, startServer } from '../../support/server.js';
import { caFile, startFront } from '../../support/tls.js';

const rejection = (promise) => promise.then(assert.fail, (thrown) => thrown);

describe('the proxy setting', () => {
  const original = process.env;
  afterEach(() => void (process.env = original));
  const choose = (setting, variables, endpoint = 'http://n1:7070') => {
    process.env = { RUNSTATE_PROXY: setting, ...variables };
    return chooseProxies(undefined, [endpoint])[endpoint];
  };

  it('chooses as the Python SDK does', () => {
    for (const [setting, variables, endpoint, url] of cases('proxies', 'chosen')) {
      assert.equal(choose(setting, variables, endpoint)?.url ?? null, url, inspect([setting, variables, endpoint]));
    }
    for (const [list, endpoint, exempt] of cases('proxies', 'exempt')) {
      assert.equal(!choose('env', { all_proxy: 'a:1', NO_PROXY: list }, endpoint), exempt, `${list} ${endpoint}`);
    }
    for (const [setting, credentials] of cases('proxies', 'credentials')) {
      assert.equal(choose(setting, {}).authorization ?? null, credentials && basic(credentials));
    }
  });

  it('rejects a bad value without showing it', () => {
    for (const [setting, variables, message] of cases('proxies', 'invalid')) {
      const check = (error) =>
        error instanceof ConfigError && error.message.includes(message) && !inspect(error).includes('s3cret');
      assert.throws(() => choose(setting, variables), check, setting);
    }
    assert.throws(() => chooseProxies(true, []), /proxy: must be a string/);
  });

  it('prefers the option to the variable', () => {
    process.env = { RUNSTATE_PROXY: 'http://a:1' };
    assert.deepEqual(chooseProxies('none', ['http://n1']), {});
  });
});

for (const scheme of ['http', 'https']) {
  const start = async (t) => {
    const server = await startServer(t);
    return [server, scheme === 'https' ? await startFront(t, server, 'n1') : server.url];
  };
  const stopped = async (t) => new URL((await stoppedNode(t)).url.replace('http', scheme));

  describe(`an ${scheme} endpoint behind a proxy`, { concurrency: true }, () => {
    it('serves requests, errors and renewals', async (t) => {
      const [[server, endpoints], proxy] = [await start(t), await startProxy(t)];
      const rs = server.client({ endpoints, caFile, proxy: proxy.url });
      const lease = await (await rs.scopes.create()).claim('file:a').acquire({ leaseSeconds: 30 });
      await lease.renew();
      // The renewal thread has its own connections.
      if (scheme === 'https') assert.ok(proxy.seen.length >= 2 && proxy.seen.every((r) => !r.headers.authorization));
      else assert.ok(proxy.seen.some(({ url }) => url.includes('renew')));
      if (scheme === 'http') assert.ok(proxy.seen.every(({ headers }) => headers.connection === 'close'));
      const stranger = server.client({ endpoints, caFile, proxy: proxy.url, apiKey: 'rsk_unknown' });
      assert.equal((await rejection(stranger.scopes.create())).code, 'UNAUTHENTICATED');
      assert.doesNotMatch(inspect(rs, { depth: 9, showHidden: true }), /s3cret/);
    });

    it('follows the standard variables, and lets the process exit', async (t) => {
      const [[server, endpoint], proxy] = [await start(t), await startProxy(t)];
      const variables = { RUNSTATE_PROXY: 'env', [`${scheme}_proxy`]: proxy.url, no_proxy: '' };
      const env = { ...server.env, ...variables, RUNSTATE_ENDPOINTS: endpoint, RUNSTATE_CA_FILE: caFile };
      const source = `
        import rs from 'runstate-cluster-sdk';
        await (await rs.scopes.create()).claim('file:a').run((lease) => lease.renew());`;
      const program = startProgram(t, source, env);
      assert.deepEqual([await program.exited, program.stderr, proxy.seen.length > 0], [0, '', true]);
    });

    for (const status of [404, 500, 502, 503, 504]) {
      it(`fails over after the proxy's own ${status}`, async (t) => {
        const [[server, endpoint], dead] = [await start(t), await stopped(t)];
        const options = { caFile, proxy: (await startProxy(t, { [dead.port]: status })).url };
        assert.ok((await server.client({ ...options, endpoints: [dead.origin, endpoint] }).scopes.create()).id);
        const transport = transportTo(t, [{ url: dead.origin }], { ...options, retries: 0 });
        const error = await rejection(transport.request({ method: 'POST', path: '/v1/spaces/s/scopes', body: {} }));
        assert.deepEqual([error.name, error.outcomeUnknown], ['UnavailableError', scheme === 'http']);
        assert.match(error.message, new RegExp(`the proxy .* responded with HTTP ${status}`));
      });
    }

    it('fails at once with a wrong password, and does not show it', { timeout: HANG_MS }, async (t) => {
      const [[server, endpoints], { url }] = [await start(t), await startProxy(t)];
      const rs = server.client({ endpoints, caFile, proxy: url.replace('s3cret', 'wr0ng'), timeout: '1h' });
      const error = await rejection(rs.scopes.create());
      assert.match(error.message, /nothing was changed.*rejected the credentials \(HTTP 407\)/);
      for (const secret of ['wr0ng', basic('ann:wr0ng')]) assert.ok(!inspect(error, { depth: 9 }).includes(secret));
    });

    it('names an unreachable proxy', async (t) => {
      const [[server, endpoints], { url }] = [await start(t), await stoppedNode(t)];
      const error = await rejection(server.client({ endpoints, caFile, proxy: url, retries: 4 }).scopes.create());
      assert.match(error.message, /nothing was changed.*failed to connect through the proxy.*RUNSTATE_PROXY/);
      assert.deepEqual(server.warnings, []);
    });

    if (scheme === 'http') return;

    it("verifies the node's certificate inside the tunnel", { timeout: HANG_MS }, async (t) => {
      const [server, proxy] = [await startServer(t), await startProxy(t)];
      const rs = server.client({
        endpoints: await startFront(t, server, 'n2'),
        caFile,
        proxy: proxy.url,
        timeout: '1h',
      });
      assert.match((await rejection(rs.scopes.create())).message, /does not match.*RUNSTATE_CA_FILE/);
    });

    it('closes a tunnel that is still opening when the client closes', async (t) => {
      const [server, dead] = [await startServer(t), await stopped(t)];
      const proxy = await startProxy(t, { [dead.port]: 0 });
      const rs = server.client({ endpoints: dead.origin, proxy: proxy.url });
      const failed = rejection(rs.scopes.create());
      await eventually(() => proxy.seen.length > 0);
      await rs.close();
      assert.equal((await failed).outcomeUnknown, false);
      await eventually(() => proxy.seen.every(({ socket }) => socket.readableEnded));
    });
  });
}
