// Responses list the cluster's members in X-Raft-Members.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { Runstate } from 'runstate-cluster-sdk';
import { Endpoints } from '../../../dist/core/transport/endpoints.js';
import { realTime } from '../../support/clocks.js';
import { startNode, transportTo } from '../../support/nodes.js';
import { json } from '../../support/proxy.js';
import { eventually } from '../../support/server.js';

const READ = { method: 'GET', path: '/v1/whoami' };
const LEAVING = { error: { code: 'UNAVAILABLE', message: 'n1 was removed from the cluster; use another node' } };

const listing = (members) => ({
  'x-raft-members': Object.entries(members)
    .map(([id, { url }]) => `${id}=${url}`)
    .join(', '),
});

describe('a list of members', () => {
  /** Returns the nodes after a configured one has sent each header. A header in an array came with a 503. */
  function nodesAfter(configured, ...headers) {
    const endpoints = new Endpoints([configured], () => true);
    for (const each of headers) endpoints.recordMembers(endpoints.all[0], `${each}`, !Array.isArray(each));
    return endpoints.all.map(({ url }) => url).join(' ');
  }

  for (const [name, headers, expected] of [
    ['adds each URL once', ['n1=HTTP://A:80/, n2=http://b, n3'], 'http://a http://b'],
    ['drops learned nodes, but no configured one', ['n1=http://a, n2=http://b', 'n3=http://c'], 'http://a http://c'],
    ['keeps the URL of a member that is down', ['n2=http://b', 'n2'], 'http://a http://b'],
    ['drops nothing if it came with a 503', ['n2=http://b', ['n3=http://c']], 'http://a http://b http://c'],
    ['drops nodes once a success confirms it', ['n2=http://b', ['n3=http://c'], 'n3=http://c'], 'http://a http://c'],
    ['may be malformed', ['=, n2=ftp://b, n3=http://[, n4=http://u@d,, n5=http://e', ' '], 'http://a http://e'],
  ]) {
    it(name, () => assert.equal(nodesAfter('http://a', ...headers), expected));
  }

  it('never leads from https to http', () => {
    assert.equal(nodesAfter('https://a', 'n2=http://b, n3=https://c'), 'https://a https://c');
  });

  it('makes a removed node the last resort', () => {
    const endpoints = new Endpoints(['http://a'], () => true);
    for (const text of ['n1=http://a', 'n2=http://b']) endpoints.recordMembers(endpoints.all[0], text, true);
    const first = endpoints.pick(new Set());
    assert.deepEqual([first.url, endpoints.pick(new Set([first])).url], ['http://b', 'http://a']);
  });
});

describe('a removed node', { concurrency: true }, () => {
  it('is named in the error, with the members, if it says so', async (t) => {
    const n2 = await startNode(t);
    const n1 = await startNode(t, () => json(503, LEAVING, listing({ n2 })));
    const message = new RegExp(`${n1.url} was removed from the cluster.*${n2.url}.*discoverNodes`);
    await assert.rejects(transportTo(t, [n1], { retries: 1 }).request(READ), { message });
    assert.equal(n2.requests.length, 0);
  });

  it('is replaced by a member, which is reached through the forward proxy', async (t) => {
    const [n1, n2] = [await startNode(t), await startNode(t)];
    const proxy = await startNode(t, ({ path }) =>
      path.startsWith(n1.url) ? json(503, LEAVING, listing({ n2 })) : json(200, {}),
    );
    await transportTo(t, [n1], { discoverNodes: true, proxy: proxy.url }).request(READ);
    assert.equal(proxy.requests[1].path, n2.url + READ.path);
  });

  /** Acquires a claim at the node `n1`, which lists `n2` and then fails before the first renewal. */
  async function claimAndFail(t, options) {
    const body = { token: 't', leaseExpiresAt: new Date().toISOString() };
    const serve = (members) => json(200, { ...body, results: [{ status: 200, body }] }, listing(members));
    const [n1, n2] = [await startNode(t), await startNode(t)];
    n1.fault = ({ path }) => {
      if (path === READ.path) return json(200, {}, { 'x-feature-level': '9' });
      n1.fault = () => 'reset';
      return serve({ n1, n2 });
    };
    n2.fault = () => serve({ n2 });
    const logger = { warn() {} };
    const rs = new Runstate({ apiKey: 'rsk_1', spaceId: 's', endpoints: n1.url, logger, ...options });
    t.after(() => rs.close());
    return { lease: await rs.scope('r').claim('report').acquire({ leaseSeconds: 30 }), n1, n2, serve };
  }

  it('costs no lease with discovery, because both threads share what they learn', async (t) => {
    const { lease, n2, serve } = await claimAndFail(t, { discoverNodes: true });
    const n3 = await startNode(t, () => serve({ n3 }));
    n2.fault = () => ((n2.fault = () => 'reset'), serve({ n2, n3 }));
    await lease.renew();
    await lease.release();
    assert.match(n3.requests[0].path, /release$/);
  });

  it('is a possible cause of a lost lease without discovery', async (t) => {
    await realTime(t, "the lease must run out on the renewal thread's clock");
    const { lease, n1, n2 } = await claimAndFail(t, { retries: 0 });
    await assert.rejects(lease.renew(1));
    const message = new RegExp(`renewed in time.*${n1.url} may have been removed.*${n2.url}.*discoverNodes`);
    await eventually(() => lease.signal.aborted);
    assert.match(lease.signal.reason.message, message);
  });
});
