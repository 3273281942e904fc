/** The messages between the renewer and the thread of the user's code. */

import type { MessagePort } from 'node:worker_threads';
import { mapError } from '../../codes.js';
import type { TransportConfig } from '../../config/config.js';
import { type ErrorFields, LeaseLostError, type RunstateError } from '../../errors.js';
import type { Instant, timings } from '../runtime/clock.js';
import type { MemberList } from '../transport/endpoints.js';
import type { Operation } from '../transport/routes.js';
import type { WatchdogTerms } from './watchdog.js';

const STALL_MS = 2000; // twice the longest interval between the renewer's ticks

/** A lease that was just granted. */
export interface LeaseTerms {
  spaceId: string;
  /** The renewal request, relative to the space and without `leaseSeconds`. */
  renewal: Operation;
  /** The duration that the program chose. Without one, the lease has the default and can be stretched. */
  seconds: number | undefined;
  /** When the request that was granted the lease was first sent. */
  sentAt: Instant;
  /** Whether to renew it automatically. The loss of any lease is reported. */
  automatic: boolean;
}

/** Adds the values of `timings` that the renewal thread cannot read. */
export type TrackedTerms = LeaseTerms & Pick<typeof timings, 'renewalMs' | 'slowRenewalMs'>;

type MembersChanged = { type: 'members'; clientId: number; list: MemberList };

export type Command =
  | MembersChanged
  | { type: 'connect'; clientId: number; config: TransportConfig; maxBlockedMs: number }
  | { type: 'track'; id: number; clientId: number; terms: TrackedTerms; cells: BigInt64Array }
  | { type: 'watchdog'; id: number; clientId: number; terms: WatchdogTerms; cells: BigInt64Array }
  | { type: 'automatic'; id: number; automatic: boolean }
  | { type: 'renew'; id: number; callId: number; seconds: number | undefined }
  | { type: 'end'; id: number };

export type Report =
  | MembersChanged
  | { type: 'removal'; clientId: number; explanation: string | undefined }
  | { type: 'lost'; id: number; error: PackedError }
  | { type: 'renewed'; callId: number; error: PackedError | undefined };

/** What a renewer starts with. */
export interface RenewerData {
  port: MessagePort;
  heartbeat: BigInt64Array;
}

/** An error as plain data. Structured cloning would drop its class and fields. */
export type PackedError = ErrorFields & { code: string; message: string };

export function packError(error: RunstateError): PackedError {
  const { message, code, status, requestId, retryAfter, details, outcomeUnknown } = error;
  return { message, code, status, requestId, retryAfter, details, outcomeUnknown };
}

export function unpackError(error: PackedError): RunstateError {
  return mapError(error.message, error);
}

/** Returns whether retrying a renewal after this error can never succeed. */
export function isFinal({ status = 0 }: ErrorFields): boolean {
  return status >= 400 && status < 500 && status !== 429;
}

/** What is known when a lease reaches its deadline. */
interface Expiry {
  automatic: boolean;
  /** Whether the event loop has been blocked for longer than `maxBlocked`. */
  blocked: boolean;
  seconds: number;
  /** How long ago the renewer last ran. */
  uncheckedMs: number;
}

/** Explains why a lease reached its deadline. Either thread may notice that first. */
export function expiryError(expiry: Expiry, removal: string | undefined): LeaseLostError {
  const { automatic, blocked, seconds, uncheckedMs } = expiry;
  if (!automatic) return new LeaseLostError('the lease was not renewed in time');
  let cause = 'the cluster was unreachable or too slow';
  if (blocked) cause = 'the event loop was blocked for longer than maxBlocked';
  // A shorter stall cannot cost a lease by itself.
  if (uncheckedMs > Math.max(STALL_MS, (seconds * 1000) / 3))
    cause = `the process was stalled or suspended for ${Math.round(uncheckedMs / 1000)} s`;
  if (removal !== undefined) cause += `. ${removal}`;
  return new LeaseLostError(`the lease could not be renewed in time, because ${cause}`);
}
