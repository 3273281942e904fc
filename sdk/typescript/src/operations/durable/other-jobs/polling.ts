/** Lets a routine that has thrown wait for its jobs again, because it may be polling them. */

import { RetryLater } from '../../consuming/delays.js';
import { failedJobIds, followsFailedJob } from '../../consuming/verdicts.js';
import { findUnread } from '../early-errors.js';
import { Restart, UNFIT_RESULT } from '../restarts.js';
import type { Routine } from '../routines.js';
import type { Cause } from './child-notes.js';

/** Applies the rules of forgetting to a routine that has thrown. Returns what must replace its error, if anything. */
export function afterError(routine: Routine, error: unknown, isRefusal: boolean): Error | undefined {
  if (routine.execution.check) return undefined;
  try {
    if (routine.execution.store.isAgent) routine.results.noteRaised(failedJobIds(error));
    if (isRefusal) return undefined;
    const restart = decide(routine, causeOf(error), error);
    // The routines around a step never see this error.
    if (error instanceof RetryLater) routine.lineage.slice(1).forEach((outer) => decide(outer, 'busy step', error));
    return restart;
  } catch (full) {
    return full as Error;
  }
}

function causeOf(error: unknown): Cause {
  if (error instanceof RetryLater) return 'postponement';
  return followsFailedJob(error) ? 'failed job' : 'error';
}

function decide(routine: Routine, cause: Cause, error: unknown): Restart | undefined {
  const { job, store } = routine.execution;
  const decision = routine.results.decide(cause, findUnread(routine) !== undefined);
  if (decision === 'keep') return undefined;
  if (decision === 'restore') return new Restart(UNFIT_RESULT);
  // A step that has failed must run again.
  if (!(error instanceof RetryLater)) store.discard(store.history.toDiscard(routine.number));
  if (routine.results.forgetsPastMessage) {
    job.space.session.warn(
      `job ${job.taskId} threw after it had only replayed its history, so it waits again for the jobs that it had gone ` +
        'on without. A message that it has received, such as an approval, may not cover their results. To keep the ' +
        'first outcome, define its queue with `runstate.agent`.',
    );
  }
  return new Restart('it threw after a timeout');
}
