/** Tracks how long the work of the current async context can go on without the cluster. */

import { callStorage } from '../runtime/call-state.js';
import type { Lease } from './lease.js';

const leases = callStorage<readonly Lease[]>();

/** Runs the work that holds a lease. */
export function underLease<T>(lease: Lease, work: () => T): T {
  return leases.run([...(leases.getStore() ?? []), lease], work);
}

/** Returns how long the calling work could go on without the cluster, or 0 if it has no grace. */
export function graceLeftMs(): number {
  return Math.max(0, ...(leases.getStore() ?? []).map((lease) => lease.graceLeftMs));
}

/** Returns how long the calling work can wait and still end under its leases. That is infinite without any. */
export function spareMs(): number {
  return Math.min(...(leases.getStore() ?? []).map((lease) => lease.spareMs));
}
