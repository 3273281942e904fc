/**
 * Acquires claims, pool slots and holds, and releases the first two.
 *
 * A caller that aborts must not leave a lease behind. If the outcome of a request is unknown, a background task
 * withdraws it. Where the server has no such operation, the task checks whether it was granted, and releases it.
 */

import { hasCode, isOutage, mayHaveApplied } from '../codes.js';
import type { Lease } from '../core/leases/lease.js';
import { RENEW_SHARE, STRETCHED_SECONDS } from '../core/leases/renewer.js';
import { detach } from '../core/runtime/call-state.js';
import {
  clamp,
  elapsedSince,
  type Instant,
  keepAlive,
  now,
  sleep,
  startIoTimer,
  timings,
  uniform,
} from '../core/runtime/clock.js';
import { debug } from '../core/runtime/log.js';
import { abortable, type LinkedController, withController } from '../core/runtime/signals.js';
import { ignoreLoss, sendWithRetries } from '../core/session/background-retry.js';
import type { Space } from '../core/session/space.js';
import type { Operation, Wire } from '../core/transport/routes.js';
import type { Reply, SendOptions } from '../core/transport/transport.js';
import { waiting, type WaitTarget } from '../core/waits/deadlocks.js';
import { HOLD_MS_MAX, pauseIfEarly } from '../core/waits/long-poll.js';
import { callGraceMs, currentJob, duringAttempt, waiterFields } from '../core/work/job-context.js';
import { AuthError, ConflictError, LeaseLostError, RunstateError, TimeoutError } from '../errors.js';

const WAITER_TTL_MS_MAX = 86_400_000; // how long a waiter can keep its position across long polls
const STILL_WAITING = 202; // the long poll timed out, and the waiter keeps its position
const ORPHAN_CHECK_MS = [100, 1500]; // a waiter outlives its client by a second
const ARRIVAL_MS = 100;
const REJOIN_MS = 500;
const EXTENSION_MS = 10_000; // how long a waiter that outlasts its default timeout waits before it looks again
const LATE_MS = 2000; // by which the renewal of a live holder may arrive late
const REJECTIONS = ['INSUFFICIENT_BUDGET', 'NOT_FOUND', 'VALIDATION_FAILED']; // after these, a request holds nothing

export type Granted = Wire<'ClaimGranted'> | Wire<'UnitsGranted'> | Wire<'HoldAcquired'>;
/** The `kind` and `name` of the resource that a request waits for, if the cluster has named it. */
export type Shortage = Readonly<Record<string, unknown>>;
type Fields = Omit<Wire<'ClaimsAcquireRequest'>, 'key' | 'scopeId'>;

/** The requests for one claim, pool or hold. */
export interface Resource<G extends Granted> {
  /** Names the resource in messages, such as `claim 'file:a'`. */
  label: string;
  /** The error code that means that other clients hold the resource. */
  busyCode: string;
  /** Without it, the wait is not checked for deadlocks. */
  target?: WaitTarget;
  /** Whether its lease has the grace period of the calling work. Claims and slots must not overlap, so they have none. */
  hasGrace?: boolean;
  /** Whether a job's status shows a wait for it. */
  isLimit?: boolean;
  acquire(fields: Fields): Operation;
  renew(granted: G): Operation;
  release(granted: G, observation: unknown): Operation;
  identity(granted: G): string;
  /** Fetches the current leases. Not needed with `withdraw`. */
  holders?(space: Space): Promise<{ identity: string; holderSession: string }[]>;
  /** Undoes the request with this key, whether or not it has arrived. */
  withdraw?(idempotencyKey: string): Operation;
  /** Returns the cause of a timeout. */
  explain?(shortage: Shortage): string;
  /** Fetches whether the resource will be free once its overdue leases have expired. */
  isBlockedByOverdue?(space: Space, signal: AbortSignal): Promise<boolean>;
}

export interface AcquireSettings {
  /** Without it, the lease has the default duration and can be stretched. */
  leaseSeconds: number | undefined;
  wait: boolean;
  timeoutMs: number;
  /** Whether the program has not chosen `timeoutMs`. The wait then continues while `isBlockedByOverdue`. */
  isDefaultTimeout?: boolean;
  signal: AbortSignal | undefined;
}

/** When a request that gets no response is given up, and the error that it then ends with. */
export interface Overtime {
  ms: number;
  error(): TimeoutError;
}

/** An acquired claim, pool grant or hold, whose lease is being renewed. */
export class Acquisition<G extends Granted = Wire<'ClaimGranted'> | Wire<'UnitsGranted'>> {
  readonly #space: Space;
  readonly #resource: Resource<G>;

  constructor(
    space: Space,
    resource: Resource<G>,
    readonly granted: G,
    readonly lease: Lease,
  ) {
    this.#space = space;
    this.#resource = resource;
  }

  /** Releases the resource. If the cluster is unavailable, this throws and retries in the background. */
  async release(observation?: unknown): Promise<void> {
    try {
      await this.#release(this.#request(observation));
    } catch (error) {
      if (isOutage(error)) this.#space.session.background.spawn(() => this.releaseQuietly(this.#request(observation)));
      throw error;
    }
  }

  /**
   * Releases the resource after its work is done. A failure is retried in the background or logged.
   *
   * @param request Sends the release.
   */
  releaseQuietly(request = this.#request(undefined)): Promise<void> {
    const failure = `failed to release ${this.lease.label}, so its lease will expire`;
    return sendWithRetries(this.#space, failure, () => this.#release(request));
  }

  #request(observation: unknown): (space: Space) => Promise<unknown> {
    return (space) => space.send(this.#resource.release(this.granted, observation));
  }

  async #release(request: (space: Space) => Promise<unknown>): Promise<void> {
    const { lease } = this;
    if (lease.ended) return;
    const send = (): Promise<void> => ignoreLoss(request(this.#space));
    if (lease.isLost) {
      lease.end();
      return this.#space.session.background.spawn(send); // the cluster may still count it as held
    }
    lease.setAutomatic(false);
    await lease.finish(send);
  }
}

/**
 * Acquires a resource and starts renewing its lease.
 *
 * If it is in use, this throws `ConflictError` without `wait`, and `TimeoutError` after `timeoutMs` with it.
 */
export async function acquire<G extends Granted>(
  unpinned: Space,
  resource: Resource<G>,
  { leaseSeconds, wait, timeoutMs, isDefaultTimeout, signal }: AcquireSettings,
): Promise<Acquisition<G>> {
  const space = unpinned.pin();
  await space.connection.leases.ready(signal);
  const fields = { ...space.identity, leaseSeconds, ...(resource.isLimit && waiterFields(space)) };
  if (!wait) return acquireOnce(space, resource, fields, signal);

  let until = now() + timeoutMs;
  let shortage: Shortage = {};
  const timeout = (cause?: unknown): TimeoutError => timeoutError(resource, timeoutMs, shortage, cause);
  const waitInQueue = async (controller: LinkedController): Promise<Acquisition<G>> => {
    const abortAfter = (ms: number) => startIoTimer(ms + timings.overtimeMs, () => controller.abort(timeout()));
    let cancel = abortAfter(timeoutMs);
    try {
      for (;;) {
        const leftMs = clamp(until - now(), 0, WAITER_TTL_MS_MAX);
        const heldUntil = now() + leftMs;
        const waitMs = Math.ceil(Math.min(leftMs, HOLD_MS_MAX));
        const ttlSeconds = leftMs > HOLD_MS_MAX ? Math.ceil(leftMs / 1000) : undefined;
        try {
          return await acquireOnce(space, resource, { ...fields, waitMs, ttlSeconds }, controller.signal);
        } catch (error) {
          controller.signal.throwIfAborted();
          if (!hasCode(error, resource.busyCode, 'CONCURRENCY_LIMITED')) throw error;
          const { code, details, retryAfterMs } = error as RunstateError;
          if (code === resource.busyCode && 'kind' in details) shortage = details;
          if (now() >= until) {
            const mayWaitOn = isDefaultTimeout && code === resource.busyCode;
            const waitsOn =
              mayWaitOn && (await resource.isBlockedByOverdue?.(space, controller.signal).catch(() => false));
            controller.signal.throwIfAborted();
            if (!waitsOn) throw timeout(error);
            until = now() + EXTENSION_MS;
            cancel();
            cancel = abortAfter(EXTENSION_MS);
          }
          if (code === resource.busyCode) await pauseIfEarly(heldUntil, controller.signal);
          else await sleep((retryAfterMs || 1000) * uniform(0.75, 1.25), controller.signal);
        }
      }
    } finally {
      cancel();
    }
  };
  const { target } = resource;
  const untilGranted = (signal: AbortSignal | undefined): Promise<Acquisition<G>> =>
    duringAttempt(signal, (ending) => withController([ending], waitInQueue));
  if (target === undefined) return untilGranted(signal);
  return waiting(space, { target: () => target, until, signal }, untilGranted);
}

/**
 * Returns whether a claim or grant has a stretched lease that has missed its renewal. `now` is the cluster's time.
 *
 * The default timeouts suit a lease of 30 seconds. A stretched one blocks its resource for up to two minutes.
 */
export function isOverdue(holder: { leaseSeconds: number; leaseExpiresAt: string | null }, now: number): boolean {
  if (holder.leaseSeconds !== STRETCHED_SECONDS || holder.leaseExpiresAt === null) return false;
  return Date.parse(holder.leaseExpiresAt) - now < 1000 * STRETCHED_SECONDS * (1 - RENEW_SHARE) - LATE_MS;
}

/** Returns the time limit that `acquire` gives a wait during an outage. */
export function overtime<G extends Granted>(resource: Resource<G>, timeoutMs: number): Overtime {
  return { ms: timeoutMs + timings.overtimeMs, error: () => timeoutError(resource, timeoutMs, {}) };
}

function timeoutError<G extends Granted>(
  resource: Resource<G>,
  ms: number,
  shortage: Shortage,
  cause?: unknown,
): TimeoutError {
  const why = resource.explain ? `: ${resource.explain(shortage)}` : '';
  const message = `failed to acquire ${resource.label} within ${ms} ms${why}; retry, or allow a longer timeout`;
  return new TimeoutError(message, { code: 'WAIT_TIMEOUT', cause, details: resource.explain && shortage });
}

async function acquireOnce<G extends Granted>(
  space: Space,
  resource: Resource<G>,
  fields: Fields & Pick<AcquireSettings, 'leaseSeconds'>,
  signal: AbortSignal | undefined,
): Promise<Acquisition<G>> {
  signal?.throwIfAborted();
  const { background } = space.session;
  const idempotencyKey = space.newKey();
  const { body: granted, sentAt } = await requestGrant(space, resource, fields, { idempotencyKey, signal }).catch(
    (error: unknown) => {
      const mayHold = Boolean(fields.waitMs) || space.isInDoubt(idempotencyKey);
      if (mayHold && needsCleanup(resource, error, signal)) {
        background.spawn(() => releaseOrphan(space, resource, fields, idempotencyKey));
      }
      throw error;
    },
  );
  space.acknowledge(idempotencyKey);
  try {
    return await adopt(space, resource, { granted, sentAt, seconds: fields.leaseSeconds }, signal);
  } catch (error) {
    if (error instanceof LeaseLostError && !signal?.aborted) return acquireOnce(space, resource, fields, signal);
    throw error;
  }
}

/**
 * Starts renewing the lease of a grant. If that fails, the grant is given back.
 *
 * Throws `LeaseLostError` if it expired before its response was read, for example because the event loop was blocked.
 */
export async function adopt<G extends Granted>(
  space: Space,
  resource: Resource<G>,
  { granted, sentAt, seconds }: { granted: G; sentAt: Instant; seconds?: number | undefined },
  signal: AbortSignal | undefined,
): Promise<Acquisition<G>> {
  try {
    const lease = await space.track(
      {
        label: resource.label,
        identity: resource.identity(granted),
        proof: { token: granted.token, claimKey: resource.target?.claimKey },
        spaceId: space.id,
        renewal: resource.renew(granted),
        seconds,
        sentAt,
        expiresAt: granted.leaseExpiresAt,
        automatic: true,
        graceMs: resource.hasGrace ? callGraceMs(space) : 0,
      },
      signal,
    );
    currentJob()?.noteAcquired(lease);
    return new Acquisition(space, resource, granted, lease);
  } catch (error) {
    const expired = error instanceof LeaseLostError && !signal?.aborted;
    if (expired && !resource.withdraw) throw error;
    const released = detach(() => giveBack(space, resource, granted));
    space.session.background.spawn(() => released);
    // Unlike a claim or grant, a hold that expires is charged. Until its refund, a cap could refuse the next request.
    if (expired) await keepAlive(abortable(released, signal));
    throw error;
  }
}

/** Returns whether a request that ended with this error may have left a grant or a waiter. */
function needsCleanup<G extends Granted>(
  resource: Resource<G>,
  error: unknown,
  signal: AbortSignal | undefined,
): boolean {
  if (resource.withdraw === undefined || !(error instanceof RunstateError)) return mayHaveApplied(error, signal);
  // Any other error can follow a long poll that kept its position. Withdrawing is always safe.
  const rejected = error instanceof AuthError || (error.status > 0 && hasCode(error, resource.busyCode, ...REJECTIONS));
  return !rejected || mayHaveApplied(error, signal);
}

/** Sends the request, and repeats it with the same key while the waiter keeps its position. */
async function requestGrant<G extends Granted>(
  space: Space,
  resource: Resource<G>,
  fields: Fields,
  options: SendOptions,
): Promise<Reply<G>> {
  const holdMs = fields.waitMs ?? 0;
  for (let began: Instant | undefined; ;) {
    const reply = await space.send<G>(resource.acquire(fields), { ...options, holdMs });
    // A grant made between two polls is older than the second, so it counts from the first.
    began ??= reply.sentAt;
    if (reply.status !== STILL_WAITING) return { ...reply, sentAt: began };
    if (elapsedSince(began) >= (fields.ttlSeconds ?? 0) * 1000) {
      const expired = { code: resource.busyCode, details: (reply.body as { shortage?: Shortage }).shortage };
      throw new ConflictError(`${resource.label}: the position in the wait queue expired`, expired);
    }
    await pauseIfEarly(reply.sentAt.monotonic + holdMs, options.signal);
  }
}

/** Releases whatever was granted to a request whose response the caller never saw. */
async function releaseOrphan<G extends Granted>(
  space: Space,
  resource: Resource<G>,
  fields: Fields,
  idempotencyKey: string,
): Promise<void> {
  const withdrawal = resource.withdraw?.(idempotencyKey);
  if (withdrawal !== undefined) {
    const failure = `failed to withdraw the request for ${resource.label}, so anything that it acquired will expire`;
    return sendWithRetries(space, failure, () => space.send(withdrawal));
  }
  const replayAndRelease = async (options: SendOptions): Promise<void> => {
    const { body } = await requestGrant(space, resource, fields, { ...options, idempotencyKey });
    await giveBack(space, resource, body);
  };
  if (fields.ttlSeconds) {
    // The waiter can persist between long polls. Resume the poll and disconnect, which removes the waiter.
    try {
      return await replayAndRelease({ signal: AbortSignal.timeout(REJOIN_MS) });
    } catch (error) {
      debug('left the wait queue of %s: %s', resource.label, error);
    }
  }
  const { leases } = space.connection;
  for (const delay of ORPHAN_CHECK_MS) {
    await sleep(delay);
    for (const { identity, holderSession } of (await resource.holders?.(space)) ?? []) {
      if (holderSession !== fields.holderSession || leases.has(identity)) continue;
      await sleep(ARRIVAL_MS); // it may be in flight to another caller of this client
      // If the grant belongs to this request, resending it replays the response with the token. Otherwise the resent
      // request joins the wait queue, and must wait for its grant, which would become another orphan.
      if (!leases.has(identity)) return replayAndRelease({ withinMs: timings.orphanReplayMs });
    }
  }
}

/** Releases a grant that no work has used. Never throws. */
export function giveBack<G extends Granted>(space: Space, resource: Resource<G>, granted: G): Promise<void> {
  const release = (): Promise<void> => ignoreLoss(space.send(resource.release(granted, undefined)));
  return sendWithRetries(space, `failed to release ${resource.label}`, release);
}
