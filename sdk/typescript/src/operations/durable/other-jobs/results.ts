/**
 * Waits for the result of a job in the way that the history requires.
 *
 * An agent's history has all that it has seen. The history of a plain queue, or of an earlier format, lacks some of it, so
 * `inferred` must reconstruct the rest.
 */

import type { Task } from '../../tasks.js';
import type { Results, Routine } from '../state/routines.js';
import type { Child } from './children.js';
import { InferredCall } from './inferred/result-call.js';
import { InferredResults } from './inferred/results.js';
import { RecordedCall } from './recorded-call.js';
import { RecordedResults } from './recorded-results.js';

export function openResults(routine: Routine): Results {
  return routine.execution.store.isComplete ? new RecordedResults(routine) : new InferredResults(routine);
}

/** Returns how a job has ended, or `undefined` if it has not within `ms`. */
export function endingOf(routine: Routine, child: Child, ms: number, signal?: AbortSignal): Promise<Task | undefined> {
  const Call = routine.execution.store.isComplete ? RecordedCall : InferredCall;
  return routine.during(new Call(routine, child, ms, signal).run());
}
