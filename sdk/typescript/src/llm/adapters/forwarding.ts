/** Sends an endpoint's requests to the provider. Node's `fetch` ignores proxies, and gives up after five silent minutes. */

import http from 'node:http';
import https from 'node:https';
import type { Socket } from 'node:net';
import { pipeline, Readable, type Transform } from 'node:stream';
import zlib from 'node:zlib';
import { chooseProxies, type Proxy } from '../../config/forward-proxy.js';
import { startIoTimer } from '../../core/runtime/clock.js';
import { proxyCredentials, requestTunnel, TunnelAgent, type TunnelOptions } from '../../core/transport/tunnel.js';
import { ConfigError } from '../../errors.js';
import { NotConnected } from '../refusals.js';
import { unpatchedFetch } from './patches.js';

const CONNECT_MS = 10_000; // the agent's own timeout covers the rest of a call
const KEEP_ALIVE_MS = 60_000; // probes stop a NAT gateway from dropping the connection of a long, silent call
const WITHOUT_BODY = [204, 205, 304];
const DECODERS = new Map<string, () => Transform>([
  ['gzip', zlib.createGunzip],
  ['x-gzip', zlib.createGunzip],
  ['deflate', zlib.createInflate],
  ['br', zlib.createBrotliDecompress],
]);
const originalFetch = globalThis.fetch;

/** Returns a `fetch` for a URL, headers and a complete body. It uses the global one if the program has replaced that. */
export function forwardingFetch(warn: (message: string) => void): typeof fetch {
  return (input, init) => {
    if (unpatchedFetch() !== originalFetch) return fetch(input, init);
    const url = input as URL;
    let proxy: Proxy | undefined;
    try {
      proxy = chooseProxies('env', [url.origin])[url.origin];
    } catch (error) {
      if (!(error instanceof ConfigError)) throw error;
      warn(`the endpoint connects to ${url.hostname} without a proxy, because of ${error.message}`);
    }
    return send(url, init!, proxy);
  };
}

/** Each request has its own connection. One that the provider has just closed would make a call's outcome unknown. */
function send(url: URL, { method, headers, body, signal }: RequestInit, proxy: Proxy | undefined): Promise<Response> {
  const secure = url.protocol === 'https:';
  const relay = secure ? undefined : proxy;
  const options: TunnelOptions = {
    method,
    path: (relay ? url.origin : '') + url.pathname + url.search,
    headers: { ...Object.fromEntries(new Headers(headers)), host: url.host, ...(relay && proxyCredentials(relay)) },
    agent: proxy && secure ? new TunnelAgent() : false,
    signal: signal ?? undefined,
  };
  return new Promise((resolve, reject) => {
    let [isConnected, tunnel] = [false, undefined as http.ClientRequest | undefined];
    const fail = (error: NodeJS.ErrnoException): void => {
      const code = `${error.code ?? error.name}${proxy ? ` through the proxy ${proxy.url}` : ''}`;
      reject(new TypeError('fetch failed', { cause: isConnected ? error : new NotConnected(code) }));
      cancelTimer();
      tunnel?.destroy();
      request.destroy();
    };
    const cancelTimer = startIoTimer(CONNECT_MS, () => fail(new NotConnected('ETIMEDOUT')));
    options.openTunnel = (done) => {
      tunnel = requestTunnel(proxy!, url).on('error', done);
      tunnel.on('connect', ({ statusCode = 0 }, socket) => {
        if (statusCode >= 200 && statusCode < 300) return done(null, socket);
        socket.destroy();
        done(new NotConnected(`HTTP ${statusCode}`));
      });
    };
    const request = (secure ? https : http).request(relay?.url ?? url, options);
    request.on('socket', (socket: Socket) =>
      socket.once(secure ? 'secureConnect' : 'connect', () => {
        isConnected = true;
        cancelTimer();
        socket.setKeepAlive(true, KEEP_ALIVE_MS);
      }),
    );
    request.on('error', fail).on('response', (reply) => {
      try {
        resolve(toResponse(reply, method));
      } catch (error) {
        fail(error as Error); // a status or a header that `Response` rejects
      }
    });
    request.end(body ?? undefined);
  });
}

function toResponse(reply: http.IncomingMessage, method: string | undefined): Response {
  const fields = Object.entries(reply.headersDistinct).flatMap(([name, values]) =>
    values!.map((value): [string, string] => [name, value]),
  );
  const init = { status: reply.statusCode!, headers: fields };
  if (method === 'HEAD' || WITHOUT_BODY.includes(init.status)) return (reply.resume(), new Response(null, init));
  const decoder = DECODERS.get(reply.headers['content-encoding']?.toLowerCase() ?? '');
  const body = decoder ? pipeline(reply, decoder(), () => {}) : reply;
  return new Response(Readable.toWeb(body) as ReadableStream<Uint8Array>, init);
}
