/**
 * Warns of a job that may wait forever for a limiter, because the interrupted model call of another job has its slot.
 *
 * The SDK cannot see such a limiter. It only sees that it has left a call unsettled, and that a later job stands still.
 */

import { now } from '../../core/runtime/clock.js';
import { onAbort } from '../../core/runtime/signals.js';
import { timings } from '../../core/runtime/timings.js';
import type { Region } from '../../core/work/regions.js';
import type { Execution } from '../state/routines.js';
import { binders } from '../through.js';

let hasUnsettledCall = false;

/** Notes a model call that will never settle. Bound work returns its slot by itself. */
export function noteUnsettledCall(): void {
  hasUnsettledCall ||= binders.getStore() === undefined;
}

/** Watches a handler, which runs in `region`. This ends when its attempt is closed. */
export function watchForLostSlot({ job, jobWaits, end }: Execution, region: Region): void {
  const ms = timings.idleHandlerMs;
  const check = (): void => {
    const isWaiting = region.runningCount > 0 || jobWaits.size > 0 || job.otherWaits > 0 || job.holdsResources;
    if (!hasUnsettledCall || isWaiting || now() < region.activeAt + ms) return;
    job.space.session.warnOnce(
      `job ${job.taskId} has made no call for ${ms / 1000} s. If it waits for a queue or a limiter that jobs share, such ` +
        'as p-limit, an interrupted model call may have kept the slot. Pass work to that limiter with ' +
        '`runstate.callThrough`, and restart the worker.',
      `lost slot ${job.delivery.mailboxId}`,
    );
  };
  const timer = setInterval(check, ms).unref();
  onAbort(end.closed, () => clearInterval(timer));
}
