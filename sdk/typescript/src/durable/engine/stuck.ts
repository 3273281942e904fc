/** Decides what follows a stuck replay: a restart that can get further, or an error that says why none can. */

import { DivergedError } from '../../errors.js';
import type { HistoryRecord } from '../history/rules.js';
import { otherBuilds } from '../state/builds.js';
import { undoPolls } from '../state/polls.js';
import { Restart } from '../state/restarts.js';
import type { NotedCall, Routine } from '../state/routines.js';
import { CHANGED_QUESTION, describe, explain, HELD_PERMITS, NO_MODEL_CALL } from '../warnings/divergence.js';

const NEEDS_OLD_CODE =
  'restore it and retry the job, which keeps its answers. With RUNSTATE_BUILD, a job waits for its old code instead ' +
  'of failing: see "Deploying changes" in the manual';
const STARTS_OVER =
  "The queue's hook will undo the job's steps, so a retry starts over. If the job's code has changed, give each " +
  'version its own RUNSTATE_BUILD, so that such jobs wait for their old code instead: see "Deploying changes" in the ' +
  'manual. Otherwise the job may depend on a value that no step returned: see "Replayable handlers" in the manual.';
const NEEDS_OWN_BUILD = 'give that code a RUNSTATE_BUILD of its own, and retry the job, which keeps its answers';

/** Returns what the attempt ends with. */
export function endStuckReplay(routine: Routine, call: NotedCall | undefined): Error {
  const { replay } = routine;
  const { store, job, check } = routine.execution;
  const ending = undoPolls(store, routine.numbers);
  if (ending) return ending;
  if (replay.doubted.length > 0) {
    // Together they may hold all permits, so the last is tried alone.
    const kept = replay.doubted.length > 1 ? replay.doubted.slice(0, -1) : replay.doubted;
    try {
      for (const { number } of kept) store.appendNote(routine.number, { keeps: [number], build: store.history.build });
    } catch (full) {
      return full as Error;
    }
    return new Restart('one of its later calls depends on an error that it has thrown');
  }
  const awaited = replay.awaited!;
  const cause = routine.stallCauses.get(awaited) ?? explain(awaited, routine.unmatched, call);
  const tail = check === 'result' ? [] : replay.toDiscardIfStuck();
  if (tail[0] !== undefined) {
    store.discardTails(tail);
    job.space.session.warn(
      `job ${job.taskId} restarts and pays again from ${describe(tail[0])} on, because its handler did not repeat ` +
        `that call. ${cause}`,
    );
    return new Restart(`it did not repeat ${describe(tail[0])}`);
  }
  const hasModelCall = store.history.recordsWith('key').some(({ kind }) => kind === 'model');
  const hint = hasModelCall || cause === CHANGED_QUESTION ? '' : ` ${NO_MODEL_CALL}`;
  const message = divergence(routine, awaited, cause + hint);
  return new DivergedError(call && !check ? `${message} ${HELD_PERMITS}` : message);
}

function divergence({ replay, execution }: Routine, awaited: HistoryRecord, cause: string): string {
  const { store, job, check, settings } = execution;
  const then = replay.nextStart();
  const after = then ? `, and ${describe(then)} comes after it` : '';
  const problem = `the handler did not repeat ${describe(awaited)} within ${settings.stallMs / 1000} s${after}. ${cause}`;
  if (check) return problem;
  if (otherBuilds(store.history).length > 0) return `${problem} Another build has recorded the job.`;
  if (settings.hasUndo) return `${problem} ${STARTS_OVER}`;
  let remedy = store.history.build === undefined ? NEEDS_OLD_CODE : NEEDS_OWN_BUILD;
  if (settings.version > 1)
    remedy = `raise version, keep the old code for \`jobVersion() <= ${store.version}\`, and retry it`;
  return (
    `${problem} If the job's code has changed, ${remedy}. ` +
    "Otherwise it may depend on a value that no step returned, such as the time, a tool's result or a " +
    'session: see "Replayable handlers" in the manual. To repeat all work from ' +
    'there, including side effects and approvals, run ' +
    `\`runstate retry ${job.taskId} --from-step ${awaited.ends ?? awaited.number}\`. ` +
    'If it is only slow, set a longer replayTimeout.'
  );
}
