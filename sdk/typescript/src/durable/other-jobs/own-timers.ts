/** Reports a caller's own timer around a wait for other jobs, which cannot wake a job that has paused. */

import { onAbort } from '../../core/runtime/signals.js';
import type { Session } from '../../core/session/session.js';
import { routines } from '../state/routines.js';

const watched = new WeakSet<AbortSignal>(); // a signal that all jobs share must not collect a listener for each pause

/** Passes on a wait for other jobs. If a pause cuts it off, it warns when the caller's signal times out. */
export function watchingOwnTimer<T>(signal: AbortSignal | undefined, wait: Promise<T>): Promise<T> {
  const execution = routines.getStore()?.execution;
  if (signal === undefined || execution === undefined || execution.check) return wait;
  const { space, taskId, delivery } = execution.job;
  return wait.catch((error: unknown) => {
    if (execution.end.isPausing && !execution.end.restart && !signal.aborted && !watched.has(signal)) {
      watched.add(signal);
      const text =
        `job ${taskId} has paused while it waited for another job under a timer of its own, such as ` +
        'AbortSignal.timeout. That timer cannot wake it. Pass a timeout to `result` or `gather` instead, and set the ' +
        "queue's pauseAfter.";
      onAbort(signal, warnAtTimeout(space.session, text, `own timer ${delivery.mailboxId}`));
    }
    throw error;
  });
}

/** The callback is made here, so that it keeps no attempt in memory for as long as the signal lives. */
function warnAtTimeout(session: Session, text: string, topic: string): (reason: unknown) => void {
  return (reason) => {
    if (reason instanceof Error && reason.name === 'TimeoutError') session.warnOnce(text, topic);
  };
}
