/** Tracks which leases the current async context holds, and which waits block them. */

import { DeadlockError, TimeoutError } from '../../../errors.js';
import { underLease } from '../../leases/grace.js';
import type { Lease } from '../../leases/lease.js';
import { awaiters, inFrame } from '../../runtime/awaiters.js';
import { callStorage } from '../../runtime/call-state.js';
import { now, startTimer } from '../../runtime/clock.js';
import { LinkedController } from '../../runtime/signals.js';
import type { Space } from '../../session/space.js';
import { currentJob } from '../../work/job-context.js';
import type { Wait } from '../long-poll.js';
import { Holder, type LongWait, STUCK_MS, type WaitTarget } from './reports.js';

const CHECK_MS = 1000; // a shorter wait is never reported

const holders = callStorage<readonly Holder[]>();
let lastId = 0;

export interface TrackedWait extends Wait {
  target: () => WaitTarget;
  /** Whether the caller can end the wait with a signal of its own. By default, any `signal` counts. */
  abortable?: boolean;
  observer?: LongWait['observer'];
}

function activeHolders(): Holder[] {
  return holders.getStore()?.filter(({ isActive }) => isActive) ?? [];
}

/** Runs the work that holds a lease. */
export async function holding<T>(lease: Lease, work: () => T): Promise<Awaited<T>> {
  const job = currentJob();
  const holder = new Holder(lease, job?.delivery.lease === lease ? job : undefined);
  try {
    return await holders.run([...activeHolders(), holder], () => underLease(lease, () => inFrame(holder.frame, work)));
  } finally {
    holder.finished = true;
  }
}

/**
 * Runs a wait that other work must end. The signal that it gets also aborts with a `DeadlockError`.
 *
 * A wait with a timeout or its caller's own signal is left to end that way, because its program may rely on that.
 */
export async function waiting<T>(
  space: Space,
  { target, until = Infinity, signal, abortable = signal !== undefined, observer }: TrackedWait,
  wait: (signal: AbortSignal | undefined) => Promise<T>,
): Promise<T> {
  const blocked = activeHolders().filter(({ lease }) => lease.spaceId === space.id);
  if (blocked.length === 0) return wait(signal);

  const controller = new LinkedController([signal]);
  const fail = (error: DeadlockError): void => controller.abort(withNesting(error, blocked));
  const record: LongWait = { id: `wait-${++lastId}`, since: now(), target, awaiters: new Map(), fail, observer };
  const running = wait(controller.signal);
  let [ended, wake] = [false, (): void => {}];
  const end = (): void => {
    ended = true;
    wake();
  };
  running.then(end, end);
  try {
    for (;;) {
      let cancelTimer = (): void => {};
      await new Promise<void>((resolve) => (cancelTimer = startTimer(CHECK_MS, (wake = resolve))));
      cancelTimer();
      if (ended) return await running;
      // The trace shows the caller only from this function, which it awaits.
      if (until === Infinity && !abortable && now() - record.since >= STUCK_MS) record.awaiters = awaiters();
      blocked.forEach((holder) => holder.add(space, record));
    }
  } catch (error) {
    const suspectedCycle = blocked.findLast((holder) => holder.suspectedCycle)?.suspectedCycle;
    if (!(error instanceof TimeoutError) || suspectedCycle === undefined) throw error;
    const message = `${error.message.replace(/\.$/, '')}. Possible deadlock: ${suspectedCycle}.`;
    throw new TimeoutError(message, { ...error, cause: error.cause, details: { suspectedCycle } });
  } finally {
    controller.unlink();
    blocked.forEach((holder) => holder.remove(record));
  }
}

/** A wait blocks all leases around it directly, so the cluster's shortest cycle omits those in between. */
function withNesting(error: DeadlockError, blocked: readonly Holder[]): DeadlockError {
  if (blocked.length === 1) return error;
  const nesting = blocked.map(({ lease }) => lease.label).join(' -> ');
  return new DeadlockError(`${error.message} The wait is inside ${nesting}.`, error);
}
