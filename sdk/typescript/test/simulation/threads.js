// Stands in for `node:worker_threads`, with which the SDK starts its lease renewal thread.
//
// The thread runs its real code, but on the worker's event loop. That loses nothing, because code takes no virtual time,
// and so never blocks the loop.

import { EventEmitter } from 'node:events';
import { inContext, UNREFERENCED } from './event-loop.js';

class Port extends EventEmitter {
  inbox = [];
  other;
  #loop;
  #deliver = inContext(() => {
    if (this.inbox.length > 0) this.emit('message', this.inbox.shift());
  });

  constructor(loop) {
    super();
    Object.assign(this, UNREFERENCED);
    this.#loop = loop;
  }

  postMessage(message) {
    this.other.inbox.push(structuredClone(message));
    this.#loop.setImmediate(this.other.#deliver);
  }
}

function connect(port1, port2) {
  port1.other = port2;
  port2.other = port1;
}

/** Returns the module. `evaluate` runs the source of a thread, and takes that thread's version of the module. */
export function fakeThreads(loop, evaluate) {
  class MessageChannel {
    port1 = new Port(loop);
    port2 = new Port(loop);

    constructor() {
      connect(this.port1, this.port2);
    }
  }

  class Worker extends Port {
    constructor(source, { workerData }) {
      super(loop);
      const parentPort = new Port(loop);
      connect(this, parentPort);
      loop.setImmediate(evaluate, source, { threadId: 1, parentPort, workerData });
    }
  }

  const receiveMessageOnPort = (port) => (port.inbox.length > 0 ? { message: port.inbox.shift() } : undefined);
  return { threadId: 0, MessageChannel, Worker, receiveMessageOnPort };
}
