/**
 * Patches the global `fetch` and Node's HTTP clients. The SDK makes no lasting patch anywhere else.
 *
 * | Function | When | Why |
 * | --- | --- | --- |
 * | `globalThis.fetch` | From `instrument` until `uninstrument` | A model call passes through its meter. |
 * | `write` and `end` of `ClientRequest` | The first `instrument` or replay check | A model call of axios, node-fetch or ws is reported or refused. |
 * | `http2.connect` | The same | So is one of the AWS SDK's client for Bedrock. |
 *
 * Node's diagnostics channels show a request of those clients only once it is on its way. Their patches are never
 * removed, since a tracer may have wrapped them.
 */

import { ClientRequest } from 'node:http';
import http2 from 'node:http2';
import { syncBuiltinESMExports } from 'node:module';
import type { Writable } from 'node:stream';
import type { FetchArguments } from './fetch-arguments.js';

/** `library` is `'websocket'` for a handshake. An error that it throws stops the request. */
export type Observer = (url: URL, library: string) => void;

/** The function that each patch of `fetch` has replaced. */
const replaced = new WeakMap<typeof fetch, typeof fetch>();

/** Sends the calls of the global `fetch` to `route`, unless it is patched already. */
export function patchFetch(route: (inner: typeof fetch, ...args: FetchArguments) => Promise<Response>): void {
  const inner = globalThis.fetch;
  if (replaced.has(inner)) return;
  // A tracer may have marked its own wrapper, so that it is not installed twice.
  globalThis.fetch = Object.assign((...args: FetchArguments) => route(inner, ...args), inner);
  replaced.set(globalThis.fetch, inner);
}

/** Undoes `patchFetch`, unless a tracer has wrapped the patch. */
export function restoreFetch(): void {
  globalThis.fetch = unpatchedFetch();
}

/** Returns the global `fetch`, or the function that the patch has replaced. */
export function unpatchedFetch(): typeof fetch {
  return replaced.get(globalThis.fetch) ?? globalThis.fetch;
}

/** Shows an observer the POST requests and WebSocket handshakes of `node:http` and `node:http2`. Call it only once. */
export function patchHttpClients(observer: Observer): void {
  patchHttp(observer);
  patchHttp2(observer);
}

/** A refusal destroys the request before any of its body is written. If it were thrown, clients would leak connections. */
function notify(observer: Observer, request: Writable, path: string, origin: string, library: string): void {
  try {
    // The path is a whole URL if a proxy relays the request.
    if (URL.canParse(path, origin)) observer(new URL(path, origin), library);
  } catch (error) {
    request.destroy(error as Error);
  }
}

/** A request is looked at with the first piece of its body, which is written by its caller. */
function patchHttp(observer: Observer): void {
  const seen = new WeakSet<ClientRequest>();
  const inspect = (request: ClientRequest): void => {
    const isHandshake = String(request.getHeader('upgrade')).toLowerCase() === 'websocket';
    if ((request.method !== 'POST' && !isHandshake) || seen.has(request)) return;
    seen.add(request);
    const origin = `${request.protocol}//${String(request.getHeader('host'))}`;
    notify(observer, request, request.path, origin, isHandshake ? 'websocket' : 'node:http');
  };
  for (const method of ['write', 'end'] as const) {
    const original = Reflect.get(ClientRequest.prototype, method) as (...args: unknown[]) => unknown;
    Reflect.set(ClientRequest.prototype, method, function (this: ClientRequest, ...args: unknown[]) {
      inspect(this);
      return original.apply(this, args);
    });
  }
}

function patchHttp2(observer: Observer): void {
  const { connect } = http2;
  const connectObserved = (...args: Parameters<typeof connect>): http2.ClientHttp2Session => {
    const session = connect(...args);
    const origin = (args[0] as Partial<URL>).origin ?? (args[0] as string);
    const request = session.request.bind(session);
    session.request = (headers, options) => {
      const stream = request(headers, options);
      // The caller may pass an object or a flat array. The stream has an object in both cases.
      const { ':method': method, ':path': path, ':protocol': protocol } = stream.sentHeaders;
      if (method === 'POST') notify(observer, stream, String(path), origin, 'node:http2');
      else if (protocol === 'websocket') notify(observer, stream, String(path), origin, 'websocket');
      return stream;
    };
    return session;
  };
  // It keeps the function's properties, such as the form for `util.promisify`.
  http2.connect = Object.defineProperties(connectObserved, Object.getOwnPropertyDescriptors(connect)) as typeof connect;
  syncBuiltinESMExports();
}
