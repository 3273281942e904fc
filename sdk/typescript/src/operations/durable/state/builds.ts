/** Leaves a job that this build cannot replay to the other builds, instead of failing it. */

import type { Wire } from '../../../transport/routes.js';
import { HANDLER, type History } from '../history/rules.js';
import type { Execution } from './routines.js';

/** How many the cluster takes. */
const BUILDS_MAX = 8;

/** Returns the other builds that have recorded calls, newest first, if this one has a name. */
export function otherBuilds(history: History): (string | undefined)[] {
  if (history.build === undefined) return [];
  const calls = history.recordsWith('key').sort((a, b) => b.number - a.number);
  return [...new Set(calls.map(({ body }) => body.build))].filter((name) => name !== history.build);
}

/** Returns the `decline` of a nack, or `undefined` if this build has recorded the whole history, or has no name. */
export function declineFields({ store: { history } }: Execution): Wire<'Decline'> | undefined {
  const others = otherBuilds(history);
  if (others.length === 0) return undefined;
  return { build: history.build!, recordedBy: others.filter((name) => name !== undefined).slice(0, BUILDS_MAX) };
}

/** Returns whether the history has a record that the attempt has not reached. */
export function isInReplay({ replays, store }: Execution): boolean {
  return [HANDLER, ...store.history.openSteps()].some((number) => {
    const replay = replays.get(number);
    return replay === undefined || replay.awaited !== undefined;
  });
}
