// A server behind a proxy, for tests of claims, pools and their leases.

import { startProxy } from './proxy.js';
import { startServer } from './server.js';

/** `rs` and `run` send their requests through `proxy`. `rival` is the same run, for a client that goes directly. */
export async function startRun(t, options = {}) {
  const server = await startServer(t);
  const proxy = await startProxy(t, server.url);
  const rs = server.client({ endpoints: proxy.url, ...options });
  const rival = await server.client({ worker: 'rival' }).scopes.create();
  await rs.scope(rival.id).status(); // so that no write has to read the feature level first
  proxy.requests.length = 0;
  const row = async (key) => {
    const { claims } = await server.http('GET', `/claims?scopeId=${rival.id}&key=${encodeURIComponent(key)}`);
    return claims[0];
  };
  const revoke = (key) => server.http('POST', `/claims/${encodeURIComponent(key)}/revoke`, { scopeId: rival.id });
  const env = { ...server.env, RUN_ID: rival.id };
  return { server, proxy, rs, run: rs.scope(rival.id), rival, row, revoke, env };
}

/** Returns the bodies of the renewals that a proxy has seen, grouped by request. */
export function renewals(proxy) {
  return proxy.requests
    .filter(({ path, body }) => (path + body).includes('/renew'))
    .map(({ body }) => JSON.parse(body))
    .map((body) => body.operations?.map((operation) => operation.body) ?? [body]);
}
