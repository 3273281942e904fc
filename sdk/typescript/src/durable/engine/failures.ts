/**
 * Handles an *early error*: one that a routine throws before it is back where an earlier attempt left it.
 *
 * The same code has passed that point before, so the cause is a short outage, a deploy or a deliberate check. If the error
 * became a step's outcome at once, a framework could catch it, and the job would succeed with its approval unread.
 */

import { describeError, redact } from '../../core/runtime/log.js';
import { DivergedError } from '../../errors.js';
import { shorten } from '../history/content.js';
import type { HistoryRecord } from '../history/rules.js';
import { LOGGED_CHARACTERS } from '../history/store.js';
import { declineFields } from '../state/builds.js';
import { nextTry, reportTry } from '../state/identity.js';
import { Restart } from '../state/restarts.js';
import type { Routine } from '../state/routines.js';
import { describe } from '../warnings/divergence.js';

/** Returns the first step or wait of an earlier attempt that a routine would leave behind if it failed now. */
export function findUnread({ execution: { store }, number, replay }: Routine): HistoryRecord | undefined {
  const isOpenWait = (record: HistoryRecord): boolean => record.kind === 'wait' && !store.history.outcomeOf(record);
  const unread = replay.nextStart(0) ?? store.history.recordsIn(number).find(isOpenWait);
  return unread && unread.number <= store.lastLoaded ? unread : undefined;
}

/**
 * Throws `Interrupted` to restart the job after an early error in a routine, unless nothing is left to try.
 *
 * The job's own version gets a second try first. Otherwise a single failed connection could move the job to a later
 * version whose code also fits its history.
 */
export async function restartAfter(routine: Routine, error: unknown, unread: HistoryRecord): Promise<void> {
  const { job, store, secrets, settings } = routine.execution;
  if (restartNotes(routine).length > 0 || store.history.versionTrial(job.taskId!)) return tryOtherVersion(routine);
  const text = shorten(redact(describeError(error), secrets), LOGGED_CHARACTERS);
  await routine.append({ kind: 'note' }, { restarted: true }); // which is refused if the error means that the job has ended
  job.space.session.warn(
    `job ${job.taskId} restarts once, because its replay failed before ${describe(unread)}: ${text}`,
  );
  throw routine.interrupt(new Restart('its replay failed', settings.backoffMs?.()));
}

async function tryOtherVersion(routine: Routine): Promise<void> {
  const note = nextTry(routine.execution);
  if (note === undefined) return;
  // The interrupt comes first, because another branch's new call would end the trial.
  const interrupted = routine.interrupt(new Restart('it tries another version'));
  reportTry(routine.execution, note);
  await routine.append({ kind: 'note' }, note);
  throw interrupted;
}

/** Throws `Interrupted` if another build may get past an early error of a step, which its record would prevent. */
export function declineAfter(routine: Routine, start: HistoryRecord, error: unknown, unread: HistoryRecord): void {
  if (declineFields(routine.execution) === undefined) return;
  const text = shorten(redact(describeError(error), routine.execution.secrets), LOGGED_CHARACTERS);
  throw routine.interrupt(
    new DivergedError(`${describe(start)} fails before it is back at ${describe(unread)}: ${text}`),
  );
}

/** Warns that an early error has become the outcome of a step. */
export function reportUnread({ execution: { job } }: Routine, start: HistoryRecord, unread: HistoryRecord): void {
  job.space.session.warn(
    `job ${job.taskId}: ${describe(start)} has failed before it came back to ${describe(unread)}. It leaves its records ` +
      `from there on unread, and any answer that it waited for. \`runstate explain ${job.taskId}\` shows what it had ` +
      'done. If it fails there on purpose, move that check after its wait.',
  );
}

/** Allows another restart to a routine that pauses after its replay, because a chat can meet many outages. */
export function forgetRestart(routine: Routine): void {
  const { store, check } = routine.execution;
  if (!check && !routine.replay.awaited) store.discard(restartNotes(routine));
}

function restartNotes({ execution, number }: Routine): HistoryRecord[] {
  return execution.store.history.notesIn(number, 'restarted');
}
