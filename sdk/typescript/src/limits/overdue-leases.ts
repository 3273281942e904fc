/**
 * Decides whether a waiter outlasts its default timeout, because a dead holder's lease was stretched.
 *
 * The default timeouts suit a lease of 30 seconds. A stretched one blocks its resource for up to two minutes.
 */

import { RENEW_SHARE, STRETCHED_SECONDS } from '../core/leases/duration.js';

/** How long such a waiter waits before it looks at the holders again. */
export const EXTENSION_MS = 10_000;
const LATE_MS = 2000; // by which the renewal of a live holder may arrive late

/** Returns whether a claim or grant has a stretched lease that has missed its renewal. `now` is the cluster's time. */
export function isOverdue(holder: { leaseSeconds: number; leaseExpiresAt: string | null }, now: number): boolean {
  if (holder.leaseSeconds !== STRETCHED_SECONDS || holder.leaseExpiresAt === null) return false;
  return Date.parse(holder.leaseExpiresAt) - now < 1000 * STRETCHED_SECONDS * (1 - RENEW_SHARE) - LATE_MS;
}
