/** Reaches an `https` endpoint through a forward proxy's CONNECT tunnel. */

import http from 'node:http';
import https from 'node:https';
import type { Duplex } from 'node:stream';
import type { Proxy } from '../../config/forward-proxy.js';

export interface TunnelOptions extends https.RequestOptions {
  /** Called if the request needs a new connection. The request owns the attempt, so that it can abort it. */
  openTunnel?: (done: (error: Error | null, tunnel?: Duplex) => void) => void;
}

/** Keeps TLS connections alive like its base class, but starts each on the tunnel that a request opens. */
export class TunnelAgent extends https.Agent {
  override createConnection(options: TunnelOptions, done?: (error: Error | null, stream: Duplex) => void): undefined {
    options.openTunnel!((error, socket) => {
      // Node resets a request whose new socket has unread data at the next tick, which the answer to the handshake can be.
      // TLS waits for a socket that is still connecting, so the tunnel counts as such until that check is over.
      if (socket) Object.assign(socket, { connecting: true });
      done!(error, (socket && super.createConnection({ ...options, socket } as https.RequestOptions))!);
      if (socket) process.nextTick(() => Object.assign(socket, { connecting: false }).emit('connect'));
    });
  }
}

/** Asks the proxy for a tunnel to `target`. The request emits `connect` with the proxy's response. */
export function requestTunnel(proxy: Proxy, target: URL): http.ClientRequest {
  const authority = `${target.hostname}:${target.port || 443}`;
  const headers = { host: authority, connection: 'keep-alive', ...proxyCredentials(proxy) };
  return http.request(proxy.url, { method: 'CONNECT', path: authority, headers, agent: false }).end();
}

export function proxyCredentials({ authorization }: Proxy): Record<string, string> {
  return authorization === undefined ? {} : { 'proxy-authorization': authorization };
}
