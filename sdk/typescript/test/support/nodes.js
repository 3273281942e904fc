// Scripted nodes, for tests of the transport that need no state machine.

import { once } from 'node:events';
import net from 'node:net';
import { resolveConfig } from '../../dist/config.js';
import { Transport } from '../../dist/transport/transport.js';
import { json, startProxy } from './proxy.js';

/** Starts a node whose `fault` decides every response, as that of a proxy does. */
export async function startNode(t, fault = () => json(200, {})) {
  return Object.assign(await startProxy(t), { fault });
}

/** Returns the URL of a node that has stopped, and so refuses connections. */
export async function stoppedNode() {
  const server = net.createServer();
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const url = `http://127.0.0.1:${server.address().port}`;
  await once(server.close(), 'close');
  return { url };
}

export function transportTo(t, nodes, options = {}) {
  const endpoints = nodes.map(({ url }) => url);
  const transport = new Transport(resolveConfig({ apiKey: 'rsk_1', spaceId: 's', endpoints, ...options }).transport);
  t.after(() => transport.close());
  return transport;
}
