/** Shows which steps have failed an attempt, although their errors are discarded so that they run again. */

import { causesOf } from '../../core/work/verdicts.js';
import { type History, type HistoryRecord, isStart } from '../history/rules.js';
import type { Routine } from './routines.js';

type FailedStep = [start: HistoryRecord, outcome: HistoryRecord];

export function findFailedSteps(history: History): FailedStep[] {
  return history.recordsWith('key').flatMap((start): FailedStep[] => {
    const outcome = history.outcomeOf(start);
    return start.kind === 'step' && outcome?.failed ? [[start, outcome]] : [];
  });
}

/** Copies those of the `failed` outcomes that have been discarded. For a hook, names the step that caused `error`. */
export function showFailedSteps(handler: Routine, error: unknown, blamed: unknown, failed: FailedStep[]): void {
  const { job, store } = handler.execution;
  for (const [start, { body }] of failed) {
    // An outcome would withdraw the questions that the step's next run must find open.
    if (store.history.outcomeOf(start) || hasOpenWait(store.history, start)) continue;
    const { name, number: ends, parent } = start;
    store.appendForReaders({ kind: 'outcome', parent: parent || undefined, name, ends, failed: true }, body);
  }
  const name = [blamed, ...causesOf(error)].map((each) => handler.errors.get(each)?.name).find(Boolean);
  if (job.delivery.message.hasHook && name) store.appendForReaders({ kind: 'note', name }, {});
}

function hasOpenWait(history: History, start: HistoryRecord): boolean {
  if (history.outcomeOf(start)) return false;
  const nested = history.recordsIn(start.number).filter(isStart);
  return start.kind === 'wait' || nested.some((each) => hasOpenWait(history, each));
}
