// How an endpoint reaches the provider if the meter has no `fetch` of its own.

import assert from 'node:assert/strict';
import { subscribe, unsubscribe } from 'node:diagnostics_channel';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { text } from 'node:stream/consumers';
import { describe, it } from 'node:test';
import { gzipSync } from 'node:zlib';
import { Meter } from 'runstate-cluster-sdk';
import { startForwardProxy } from '../support/forward-proxy.js';
import { stoppedNode } from '../support/nodes.js';
import { startProgram } from '../support/program.js';
import { deferred, startServer } from '../support/server.js';
import { caFile, startFront } from '../support/tls.js';

const REPLY = JSON.stringify({ usage: { prompt_tokens: 12, completion_tokens: 30 } });
const REQUEST = { method: 'POST', body: JSON.stringify({ model: 'small', messages: [], max_tokens: 500 }) };
const OPTIONS = { budget: '1', prices: { small: { input: 1, output: 2 } } };
const COST = 0.000072;

async function startProvider(t, respond = (_, response) => response.end(REPLY)) {
  const provider = createServer(async (request, response) => {
    await text(request);
    respond(request, response.setHeader('content-type', 'application/json'));
  });
  provider.keepAliveTimeout = 0; // after a pause, it would close a connection that a client is reusing
  await once(provider.listen(0, '127.0.0.1'), 'listening');
  t.after(() => provider.close().closeAllConnections());
  return { url: `http://127.0.0.1:${provider.address().port}` };
}

/** Makes one call in a process with these variables, and returns its response, charge and warnings. */
async function callWith(t, url, variables) {
  const { env } = await startServer(t);
  const source = `
    import { Meter, Runstate } from 'runstate-cluster-sdk';
    const runstate = new Runstate();
    const meter = new Meter('llm', { ...${JSON.stringify(OPTIONS)}, runstate });
    const call = async (url) => (await fetch(url + '/chat/completions', ${JSON.stringify(REQUEST)})).text();
    const reply = await meter.endpoint('${url}/v1', call);
    console.log(JSON.stringify({ reply, spent: Number((await runstate.budgets.spending('llm')).total) }));`;
  const program = startProgram(t, source, { ...env, ...variables });
  assert.equal(await program.exited, 0, program.stderr);
  return { ...JSON.parse(program.stdout), warnings: program.stderr };
}

describe("an endpoint's connection", { concurrency: true }, () => {
  it('decodes and streams a response, and is closed when the agent leaves', async (t) => {
    const closed = deferred();
    const provider = await startProvider(t, ({ url }, response) => {
      if (url.endsWith('gzip')) response.setHeader('content-encoding', 'gzip').end(gzipSync(REPLY));
      else if (url.endsWith('empty')) response.writeHead(204).end();
      else response.on('close', closed.resolve).write('first');
    });
    const meter = new Meter('llm', { rpm: 100, runstate: (await startServer(t)).client({ logger: { warn() {} } }) });
    await meter.endpoint(provider.url, async (url) => {
      assert.deepEqual([await (await fetch(`${url}/gzip`)).text(), (await fetch(`${url}/empty`)).status], [REPLY, 204]);
      for await (const chunk of (await fetch(`${url}/stream`)).body) {
        assert.equal(Buffer.from(chunk).toString(), 'first');
        break;
      }
      await closed.promise;
    });
  });

  for (const scheme of ['http', 'https']) {
    it(`uses the proxy for ${scheme}`, async (t) => {
      const [provider, proxy] = [await startProvider(t), await startForwardProxy(t)];
      const url = scheme === 'http' ? provider.url : await startFront(t, provider, 'n1');
      const done = await callWith(t, url, { [`${scheme}_proxy`]: proxy.url, NODE_EXTRA_CA_CERTS: caFile });
      assert.deepEqual([done, proxy.seen.length], [{ reply: REPLY, spent: COST, warnings: '' }, 1]);
    });
  }

  it('uses a tunnel whose provider answers the handshake while the process is blocked', async (t) => {
    const block = `
      import tls from 'node:tls';
      const { connect } = tls;
      tls.connect = (...args) => {
        const socket = connect(...args);
        Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 500);
        return socket;
      };`;
    const done = await callWith(t, await startFront(t, await startProvider(t), 'n1'), {
      https_proxy: (await startForwardProxy(t)).url,
      NODE_EXTRA_CA_CERTS: caFile,
      NODE_OPTIONS: `--import=data:text/javascript,${encodeURIComponent(block)}`,
    });
    assert.deepEqual(done, { reply: REPLY, spent: COST, warnings: '' });
  });

  it('is direct, with a warning, if the proxy is of an unsupported kind', async (t) => {
    const { reply, warnings } = await callWith(t, (await startProvider(t)).url, { ALL_PROXY: 'socks5://127.0.0.1:1' });
    assert.deepEqual([reply, /without a proxy, because of ALL_PROXY/.test(warnings)], [REPLY, true]);
  });

  it('names the cause of a failure to connect, and charges nothing', async (t) => {
    const secure = await startFront(t, await startProvider(t), 'n1');
    const refusing = await startForwardProxy(t, { [new URL(secure).port]: 403 });
    const failures = [
      [(await stoppedNode()).url, {}, /ECONNREFUSED/],
      [secure, {}, /set NODE_EXTRA_CA_CERTS/],
      [secure, { HTTPS_PROXY: refusing.url }, /HTTP 403 through the proxy http:\/\/127.0.0.1:\d+"/],
    ];
    for (const [url, variables, cause] of failures) {
      const { reply, spent } = await callWith(t, url, variables);
      assert.deepEqual([cause.test(reply), spent], [true, 0], reply);
    }
  });
});

it("an endpoint avoids Node's fetch, which cuts off a silent call, but uses one that the program has installed", async (t) => {
  const provider = await startProvider(t);
  const meter = new Meter('llm', { ...OPTIONS, runstate: (await startServer(t)).client() });
  const [agentsFetch, origins] = [fetch, []];
  const note = ({ request }) => origins.push(String(request.origin));
  subscribe('undici:request:create', note);
  t.after(() => unsubscribe('undici:request:create', note));
  await meter.endpoint(`${provider.url}/v1`, async (url) => {
    await (await agentsFetch(`${url}/chat/completions`, REQUEST)).text();
    assert.deepEqual(origins, [new URL(url).origin]);
    t.mock.method(globalThis, 'fetch', () => new Response('mocked'));
    assert.equal(await (await agentsFetch(`${url}/models`)).text(), 'mocked');
  });
});
