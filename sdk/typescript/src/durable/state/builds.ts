/** Leaves a job that this build cannot replay to the other builds, instead of failing it. */

import type { Wire } from '../../core/transport/routes.js';
import type { Verdict } from '../../core/work/verdicts.js';
import { DivergedError } from '../../errors.js';
import { type Body, HANDLER, type History } from '../history/rules.js';
import type { Store } from '../history/store.js';
import { type Execution, runningAttempts } from './routines.js';

/** How many the cluster takes. */
const BUILDS_MAX = 8;

const writers = new WeakMap<object, (string | undefined)[]>();

const NAMES_MAX = 10_000; // a program may compute the names of its steps

/** By name, whether that was outside any job, so that the same code always defines it. */
export const definedSteps = new Map<string, boolean>();

/** Marks an error about data outside the job's history, which other builds may be able to use. Returns it. */
export function writtenBy(error: Error, builds: (string | undefined)[]): Error {
  writers.set(error, builds);
  return error;
}

/** Returns the other builds that have recorded calls, newest first, if this one has a name. */
export function otherBuilds({ history, inherited }: Store): (string | undefined)[] {
  if (history.build === undefined) return [];
  const calls = history.recordsWith('key').sort((a, b) => b.number - a.number);
  const own = calls.filter(({ number }) => number > inherited);
  return [...new Set(own.map(({ body }) => body.build))].filter((name) => name !== history.build);
}

/** Returns the `decline` of a nack, or `undefined` if this build has recorded the whole history, or has no name. */
export function declineFields({ store }: Execution): Wire<'Decline'> | undefined {
  const others = otherBuilds(store);
  return others.length > 0 ? fieldsOf(store.history, others) : undefined;
}

/** Returns the `decline` of a nack, if what another build has written may be the cause of a failure. */
export function declineAfter(execution: Execution, { job, blamed, cause }: Verdict): Wire<'Decline'> | undefined {
  const { history } = execution.store;
  const builds = writers.get(blamed as object);
  if (builds && history.build !== undefined) return fieldsOf(history, [...builds, ...otherBuilds(execution.store)]);
  if (blamed instanceof DivergedError) return declineFields(execution);
  // A framework throws its own error for a tool that is gone. Any other final error is the handler's decision.
  if (job !== 'retry') return undefined;
  const isOutage = cause !== undefined || execution.hasModelFailed;
  return isInReplay(execution) || !(isOutage || isResponsible(history)) ? declineFields(execution) : undefined;
}

function fieldsOf(history: History, others: (string | undefined)[]): Wire<'Decline'> {
  const names = [...new Set(others)].filter((name) => name !== undefined);
  return { build: history.build!, recordedBy: names.slice(0, BUILDS_MAX) };
}

/**
 * Returns whether this build has run the last completed step, or else the first call.
 *
 * Only one build has, so an error that all builds have still fails the job.
 */
function isResponsible(history: History): boolean {
  const calls = history.recordsWith('key').sort((a, b) => a.number - b.number);
  const completed = calls.findLast((call) => {
    const outcome = history.outcomeOf(call);
    return call.kind === 'step' && outcome !== undefined && !outcome.failed;
  });
  return (completed ?? calls[0])?.body.build === history.build;
}

/** Returns whether the history has a record that the attempt has not reached. */
function isInReplay({ replays, store }: Execution): boolean {
  return [HANDLER, ...store.history.openSteps()].some((number) => {
    const replay = replays.get(number);
    return replay === undefined || replay.awaited !== undefined;
  });
}

// ------------------------------------------------------------------ renamed steps
//
// A process knows which steps it defines, so that a failure hook can notice one that a deploy has renamed.

export function defineStep(name: string): void {
  if (definedSteps.size < NAMES_MAX) definedSteps.getOrInsert(name, runningAttempts.size === 0);
}

/** Returns the fields of a step's start that `isGone` needs. */
export function startFields({ settings }: Execution, name: string): Body {
  return settings.hasUndo && definedSteps.get(name) ? { isStatic: true } : {};
}

/** Returns whether only other code than this can have recorded a step, given the body of its start. */
export function isGone(name: string, start: Body): boolean {
  return 'isStatic' in start && !definedSteps.has(name);
}
