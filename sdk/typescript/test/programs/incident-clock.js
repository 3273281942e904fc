// Lets the incident suite decide when an attempt times out and when a lost lease is detected. With real delays, a
// healthy attempt would meet them too on a busy machine.

import { Leases } from '../../dist/core/leases/leases.js';

const timers = new Map();
const leases = new Set();

const { setTimeout, clearTimeout } = globalThis;
globalThis.setTimeout = (callback, ms, ...rest) => {
  const timer = setTimeout(callback, ms, ...rest);
  if (ms >= 3_600_000) timers.set(timer, { callback, ms });
  return timer;
};
globalThis.clearTimeout = (timer) => {
  timers.delete(timer);
  clearTimeout(timer);
};

const { track } = Leases.prototype;
Leases.prototype.track = async function (...args) {
  const lease = await track.apply(this, args);
  leases.add(lease);
  return lease;
};

/** Fires the timers of one worker's attempts. See `unique_timeout` in tests/incidents/workers.py. */
export function timeOut(timeout) {
  for (const { callback, ms } of [...timers.values()]) if (`${ms / 1000}s` === timeout) callback();
}

export async function renewLeases() {
  for (const lease of leases) if (lease.ended || lease.isLost) leases.delete(lease);
  await Promise.allSettled([...leases].map((lease) => lease.renew()));
}
