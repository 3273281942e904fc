// The network of a simulated worker: `http.request` reaches the cluster, and `fetch` reaches the provider.

import { EventEmitter } from 'node:events';
import { inContext, UNREFERENCED } from './event-loop.js';

export class Network {
  #output;
  #listeners = new Map();
  #lastId = 0;

  /** @param output Passes a message on to the simulator. */
  constructor(output) {
    this.#output = output;
  }

  /** Passes a message of the simulator on to its request, unless that has been closed. */
  receive(message) {
    this.#listeners.get(message.id)?.(message);
  }

  /** Has the part of `http.request` that the SDK uses. Each request gets a connection of its own. */
  request = (_url, { method, path, headers }) => {
    const socket = Object.assign(new EventEmitter(), UNREFERENCED, { setKeepAlive() {} });
    const request = Object.assign(new EventEmitter(), { socket, reusedSocket: false });
    let id;
    const onMessage = (message) => {
      if (message.kind === 'connect') {
        socket.emit('connect');
        return;
      }
      this.#listeners.delete(id);
      if (message.kind === 'error') {
        request.emit('error', new Error(`the connection was ${message.reason}`));
        return;
      }
      const response = Object.assign(new EventEmitter(), { statusCode: message.status, headers: message.headers });
      request.emit('response', response);
      response.emit('data', Buffer.from(message.body));
      response.emit('end');
    };
    request.end = (body = '') => {
      id = this.#open({ kind: 'request', method, path, headers, body }, onMessage);
      process.nextTick(() => request.emit('socket', socket));
    };
    request.destroy = () => {
      if (this.#listeners.delete(id)) this.#output({ kind: 'close', id });
    };
    return request;
  };

  /** Has the part of `fetch` that the interpreter and the meter use. */
  fetch = (url, { headers, body, signal }) =>
    new Promise((resolve, reject) => {
      signal?.throwIfAborted();
      let chunks;
      const stream = new ReadableStream({
        start(controller) {
          chunks = controller;
        },
        cancel: () => void this.#listeners.delete(id),
      });
      const onMessage = (message) => {
        if (message.kind === 'head') {
          resolve(new Response(stream, { status: message.status, headers: message.headers }));
        } else if (message.kind === 'chunk') {
          chunks.enqueue(Buffer.from(message.text));
        } else {
          this.#listeners.delete(id);
          chunks.close();
        }
      };
      const description = new Headers(headers).get('x-call');
      const id = this.#open({ kind: 'call', path: new URL(url).pathname, description, body }, onMessage);
      signal?.addEventListener('abort', () => {
        if (!this.#listeners.delete(id)) return;
        chunks.error(signal.reason);
        reject(signal.reason);
      });
    });

  #open(message, onMessage) {
    this.#lastId += 1;
    this.#listeners.set(this.#lastId, inContext(onMessage));
    this.#output({ ...message, id: this.#lastId });
    return this.#lastId;
  }
}
