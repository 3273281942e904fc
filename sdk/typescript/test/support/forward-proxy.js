// A forward proxy that demands credentials.

import { once } from 'node:events';
import http from 'node:http';
import net from 'node:net';

export const basic = (credentials) => `Basic ${Buffer.from(credentials).toString('base64')}`;

/** Starts a proxy for `ann:s3cret`. `statuses` maps a target's port to an error status, or to 0 for silence. */
export async function startForwardProxy(t, statuses = {}) {
  const [seen, sockets] = [[], []];
  const refusal = (request, port) => {
    seen.push(request);
    return request.headers['proxy-authorization'] === basic('ann:s3cret') ? statuses[port] : 407;
  };
  const server = http.createServer((request, response) => {
    const status = refusal(request, new URL(request.url).port);
    if (status) return void response.writeHead(status).end('<html>');
    const relayed = http.request(request.url, { method: request.method, headers: request.headers, agent: false });
    relayed.on('response', (answer) => answer.pipe(response.writeHead(answer.statusCode, answer.headers)));
    request.pipe(relayed.on('error', () => response.destroy()));
  });
  server.on('connection', (socket) => sockets.push(socket.on('error', () => {})));
  server.on('connect', (request, outer) => {
    const port = request.url.split(':')[1];
    const status = refusal(request, port);
    if (status === 0) return void outer.resume();
    if (status) return void outer.end(`HTTP/1.1 ${status} No\r\n\r\n<html>`);
    const inner = net.connect(port, '127.0.0.1', () => outer.write('HTTP/1.1 200 OK\r\n\r\n'));
    sockets.push(inner.on('error', () => {}));
    outer.pipe(inner).pipe(outer);
  });
  server.keepAliveTimeout = 0; // after a pause, it would close a connection that a client is reusing
  await once(server.listen(0, '127.0.0.1'), 'listening');
  t.after(() => server.close() && sockets.forEach((socket) => socket.destroy()));
  return { url: `http://ann:s3cret@127.0.0.1:${server.address().port}`, seen };
}
