/** Returns a routine's records in their first order, and ends an attempt whose replay is stuck. */

import { setImmediate } from 'node:timers/promises';
import { DELAY_MS_MAX } from '../../config/durations.js';
import { now, sleep } from '../../core/runtime/clock.js';
import { abortable } from '../../core/runtime/signals.js';
import type { Interrupted } from '../../core/work/regions.js';
import { DivergedError } from '../../errors.js';
import { type HistoryRecord, isStart } from '../history/rules.js';
import { type Execution, type NotedCall, type Routine, THROWN, TICK_MS } from '../state/routines.js';
import { describe } from '../warnings/divergence.js';
import { BRIEF_MS, mayRunAhead, overtake, patienceMs } from './overtaking.js';
import { endStuckReplay } from './stuck.js';

/** By which a caller's timeout may fire later than it did the first time. */
export const TIMEOUT_MARGIN_MS = 1000;
const SIBLING_STALL_MS = 1000; // for which a wait lets the replay of another step stand still
const POLL_MS = 10;

/**
 * Waits until the earlier records of the routine have been returned. Without a record, that is all of them.
 *
 * With a record of its `own`, the call overtakes them if the replay stands still.
 */
export async function waitForTurn(
  routine: Routine,
  record: HistoryRecord | undefined,
  call?: NotedCall,
  signal?: AbortSignal,
  own?: HistoryRecord,
): Promise<void> {
  const { execution, replay } = routine;
  const { stallMs } = execution.settings;
  let since: number | undefined;
  while (!replay.isNext(record)) {
    // A step's next try makes the calls that its last one has left out.
    if (execution.end.closed.aborted || THROWN.has(routine.state)) throw routine.interrupt();
    since ??= execution.now();
    const idleMs = execution.now() - Math.max(since, execution.progressAt);
    let ms = stallMs - idleMs;
    if (own) {
      const leftMs = patienceMs(routine) - idleMs;
      if (leftMs <= 0 && (record || mayRunAhead(routine))) return overtake(routine, own, call);
      if (leftMs > 0) ms = Math.min(ms, leftMs, BRIEF_MS); // the next record may get less patience
    }
    if (idleMs >= stallMs) {
      if (routine.runningAhead === 0) throw routine.interrupt(endStuckReplay(routine, call));
      since = execution.now(); // a step that has overtaken may yet free its permit
    }
    await abortable(routine.sleepUntilTurn(record, Math.max(ms, TICK_MS)), signal);
  }
}

/** Waits until a record may return to its caller. The caller then passes the turn on. */
export async function takeTurn(routine: Routine, record: HistoryRecord, call: NotedCall): Promise<void> {
  await waitForTurn(routine, record, call, undefined, record);
  await setImmediate(); // or this record could overtake the next call of the previous record's caller
}

/** Returns a record in its turn. */
export async function play(routine: Routine, record: HistoryRecord, call: NotedCall): Promise<void> {
  await routine.during(takeTurn(routine, record, call));
  routine.noteReturned(record);
  if (record.failed) routine.noteError();
  if (!isStart(record)) stopAtLastResult(routine, call);
}

/**
 * Waits until other unfinished steps have replayed their records, unless they stall.
 *
 * Otherwise a step that sends reminders until this wait ends would stop before its last record, and diverge.
 */
export async function letReplaysFinish(execution: Execution): Promise<void> {
  const { replays, store, end } = execution;
  const isReplaying = (step: number): boolean => !replays.has(step) || !!replays.get(step)!.awaited;
  while (store.history.openSteps().some(isReplaying) && execution.now() < execution.progressAt + SIBLING_STALL_MS) {
    if (end.closed.aborted) return;
    await sleep(POLL_MS);
  }
}

/** The check of an unfinished job withholds a routine's last result, as the code after it may never have run. */
export function stopAtLastResult(routine: Routine, call: NotedCall): void {
  if (routine.execution.check === 'history' && !routine.replay.awaited) throw stopChecking(routine, call);
}

/** Ends a branch of a check that has nothing left to replay. Like a wait, it lets the others continue. */
export function stopChecking(routine: Routine, call: NotedCall): Interrupted {
  const { execution } = routine;
  if (execution.end.closed.aborted) return routine.interrupt();
  if (execution.check === 'result') {
    return routine.interrupt(new DivergedError(`the handler comes to ${describe(call)}, which has no record.`));
  }
  routine.pause(call.kind, now() + DELAY_MS_MAX);
  return routine.interrupt();
}
