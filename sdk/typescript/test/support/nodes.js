// Scripted nodes, for tests of the transport that need no state machine.

import { once } from 'node:events';
import net from 'node:net';
import { resolveConfig } from '../../dist/config/config.js';
import { Transport } from '../../dist/core/transport/transport.js';
import { json, startProxy } from './proxy.js';

/** Starts a node whose `fault` decides every response, as that of a proxy does. */
export async function startNode(t, fault = () => json(200, {})) {
  return Object.assign(await startProxy(t), { fault });
}

/**
 * Returns the URL of a node that has stopped, and so refuses connections.
 *
 * One connection stays open and reserves the port. Otherwise the server of another test could take it, and respond.
 */
export async function stoppedNode() {
  const server = net.createServer((accepted) => accepted.unref());
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const { port } = server.address();
  const client = net.connect(port, '127.0.0.1');
  await Promise.all([once(server, 'connection'), once(client, 'connect')]);
  client.unref();
  server.close();
  return { url: `http://127.0.0.1:${port}` };
}

export function transportTo(t, nodes, options = {}) {
  const endpoints = nodes.map(({ url }) => url);
  const transport = new Transport(resolveConfig({ apiKey: 'rsk_1', spaceId: 's', endpoints, ...options }).transport);
  t.after(() => transport.close());
  return transport;
}
