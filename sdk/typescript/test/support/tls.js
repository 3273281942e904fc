// A private CA, and TLS in front of an in-memory server.

import { execFileSync } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import net from 'node:net';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { after } from 'node:test';
import tls from 'node:tls';
import { PYTHON } from './server.js';

const directory = mkdtempSync(join(tmpdir(), 'runstate-tls-'));
after(() => rmSync(directory, { recursive: true }));
const runstate = join(dirname(PYTHON), 'runstate');
execFileSync(runstate, ['certs', '--https', '--dir', directory, 'n1=127.0.0.1', 'n2=n2.example.com']);
export const caFile = join(directory, 'https-ca.pem');

/** Terminates TLS in front of a server with the certificate of a node, and returns the URL. */
export async function startFront(t, server, node) {
  const [cert, key] = ['pem', 'key'].map((suffix) => readFileSync(join(directory, `${node}-https.${suffix}`)));
  const sockets = [];
  const front = tls.createServer({ cert, key }, (outer) => {
    const inner = net.connect(new URL(server.url).port, '127.0.0.1');
    for (const socket of [outer, inner]) sockets.push(socket.on('error', () => {}));
    outer.pipe(inner).pipe(outer);
  });
  await once(front.listen(0, '127.0.0.1'), 'listening');
  t.after(() => front.close() && sockets.forEach((socket) => socket.destroy()));
  return `https://127.0.0.1:${front.address().port}`;
}
