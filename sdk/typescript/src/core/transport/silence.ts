/**
 * Notices that the host of a long poll has stopped responding. Its kernel answers, so a busy node is not silent.
 *
 * TCP keepalives cover a request that the host has acknowledged. They are not sent while data is unacknowledged, and Node
 * cannot limit that time. If a poll may have been written to a dead connection, a second connection checks the host.
 */

import net from 'node:net';
import { now, startIoTimer } from '../runtime/clock.js';
import { detach } from '../runtime/detached.js';
import { timings } from '../runtime/timings.js';

const KEEPALIVE_MS = 1000; // before the first probe and between probes, which is the least that Node allows
const PROBES = 5;
const PATIENT_PROBES = 19;
const RECENT_MS = 100; // an idle worker polls again at once, and must not cost the node a connection each time

/** Makes a socket fail after 6 s of silence, or 20 s if `isPatient`. Before 26.4, Node always takes 11 s. */
export function enableKeepalive(socket: net.Socket, isPatient: boolean): void {
  socket.setKeepAlive(true, KEEPALIVE_MS, KEEPALIVE_MS, isPatient ? PATIENT_PROBES : PROBES);
}

/** What the requests on one pool of connections have shown about their host. */
export class SilenceCheck {
  #respondedAt = -Infinity;
  #failedAt = -Infinity;
  #probe: Promise<boolean> | undefined;

  recordResponse(): void {
    this.#respondedAt = now();
  }

  recordNoResponse(): void {
    this.#failedAt = now();
  }

  /** Watches a long poll that is sent now on a reused socket. Returns a function that stops watching. */
  watch({ remoteAddress, remotePort }: net.Socket, onSilent: () => void): () => void {
    const sentAt = now();
    let watching = true;
    const cancel = startIoTimer(timings.silenceCheckMs, () => {
      const seemsAlive = this.#respondedAt > sentAt - RECENT_MS && this.#failedAt < sentAt;
      if (seemsAlive || remoteAddress === undefined || remotePort === undefined) return;
      this.#probe ??= detach(() => isSilent(remoteAddress, remotePort)).finally(() => (this.#probe = undefined));
      void this.#probe.then((silent) => {
        if (silent && watching) onSilent();
      });
    });
    return () => {
      watching = false;
      cancel();
    };
  }
}

/** Returns whether a host neither accepts nor refuses a connection. */
function isSilent(host: string, port: number): Promise<boolean> {
  return new Promise((resolve) => {
    const socket = net.connect(port, host).unref();
    const cancel = startIoTimer(timings.silenceCheckMs, () => end(true));
    const end = (silent: boolean): void => {
      cancel();
      socket.destroy();
      resolve(silent);
    };
    socket.on('connect', () => end(false));
    socket.on('error', ({ code }: NodeJS.ErrnoException) => end(code === 'EHOSTUNREACH' || code === 'ENETUNREACH'));
  });
}
