/** Connects the notes of child-notes.ts to their routine, and lets it wait for its jobs again if it may be polling them. */

import { RetryLater } from '../../../consuming/delays.js';
import { failedJobIds, followsFailedJob } from '../../../consuming/verdicts.js';
import { findUnread } from '../../engine/early-errors.js';
import { Restart, UNFIT_RESULT } from '../../state/restarts.js';
import type { Results, Routine } from '../../state/routines.js';
import type { HistoryRecord } from '../../history/rules.js';
import { type Cause, ChildNotes } from './child-notes.js';

const TRIAL_STALL_MS = 3000; // replaces `stallMs` for a new call after a late result, which the history may not fit
/** Of `stallMs`, so that a note gives way before any other call finds the replay stuck. */
export const NOTE_STALL_SHARE = 0.5;

/** What one pass through a routine infers from its notes. */
export class InferredResults implements Results {
  readonly notes: ChildNotes;
  readonly skipped: Iterable<HistoryRecord>;

  constructor(private readonly routine: Routine) {
    const { store, job, check } = routine.execution;
    this.notes = new ChildNotes(store, routine.number, job.taskId!);
    if (check) this.notes.cancelTrial(); // the history was recorded under the notes
    this.skipped = this.notes.onTrial;
  }

  get #lineage(): InferredResults[] {
    return this.routine.lineage.map(({ results }) => results as InferredResults);
  }

  get isOnTrial(): boolean {
    return this.notes.hasDeviated;
  }

  prepareStart(): void {
    if (this.notes.lacksRoom) this.routine.execution.store.warnOfLostNotes();
  }

  noteProgress(): void {
    this.notes.hasWithheld = false;
    for (const results of this.#lineage) if (results.notes.endTrial()) results.write();
  }

  /** During the replay, a recorded call may still need the open jobs. */
  write(): void {
    if (!this.routine.replay.awaited) this.notes.write(this.routine.hasBranches);
  }

  writeBeforePause(): void {
    if (this.notes.hasUnwrittenTimeouts) this.write(); // or the replay would wait for those jobs again
  }

  limitStall(ms: number, isLive: boolean): number {
    if (this.routine.replay.awaited?.kind === 'note') return ms * NOTE_STALL_SHARE;
    return isLive && this.#lineage.some(({ isOnTrial }) => isOnTrial) ? Math.min(ms, TRIAL_STALL_MS) : ms;
  }

  giveWay(): boolean {
    const awaitsNote = this.routine.replay.awaited?.kind === 'note';
    if (awaitsNote) this.giveUpOrder();
    return awaitsNote;
  }

  /** Stops returning the results of other jobs in order, so that a note never makes a replay diverge. */
  giveUpOrder(): void {
    const { job } = this.routine.execution;
    this.routine.skipNotes();
    job.space.session.warn(
      `job ${job.taskId} has not repeated its waits for other jobs in their recorded order, so a race between them may ` +
        'end differently. Make the same calls at every replay, and limit a wait with its own timeout. If the handler ' +
        'is only slow, set a longer replayTimeout.',
    );
  }

  restore(): boolean {
    return this.#lineage.some(({ notes }) => notes.restore());
  }

  /** Applies the rules of forgetting. */
  afterError(error: unknown, isRefusal: boolean): Error | undefined {
    if (this.routine.execution.store.isAgent) this.notes.noteRaised(failedJobIds(error));
    if (isRefusal) return undefined;
    const restart = this.#decide(causeOf(error), error);
    // The routines around a step never see this error.
    if (error instanceof RetryLater) this.#lineage.slice(1).forEach((outer) => outer.#decide('busy step', error));
    return restart;
  }

  #decide(cause: Cause, error: unknown): Restart | undefined {
    const { routine } = this;
    const { job, store } = routine.execution;
    const decision = this.notes.decide(cause, findUnread(routine) !== undefined);
    if (decision === 'keep') return undefined;
    if (decision === 'restore') return new Restart(UNFIT_RESULT);
    // A step that has failed must run again.
    if (!(error instanceof RetryLater)) store.discard(store.history.toDiscard(routine.number));
    if (this.notes.forgetsPastMessage) {
      job.space.session.warn(
        `job ${job.taskId} threw after it had only replayed its history, so it waits again for the jobs that it had gone ` +
          'on without. A message that it has received, such as an approval, may not cover their results. To keep the ' +
          'first outcome, define its queue with `runstate.agent`.',
      );
    }
    return new Restart('it threw after a timeout');
  }
}

function causeOf(error: unknown): Cause {
  if (error instanceof RetryLater) return 'postponement';
  return followsFailedJob(error) ? 'failed job' : 'error';
}
