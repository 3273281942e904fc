/** The current run, which `use` sets for the verbs of every client that is not bound to a run. */

import { outsideCalls } from '../core/runtime/call-state.js';
import { isSameSpace, type Space } from '../core/session/space.js';
import { currentJob } from '../core/work/job-context.js';
import { ConfigError } from '../errors.js';
import { type Run, usedRun } from './run.js';

/** Returns whether the caller is in a job or under `use`. */
export function hasJobOrRun(): boolean {
  return currentJob() !== undefined || usedRun.getStore() !== undefined;
}

/** Returns whether `use` selects the run for a client whose own run is `home`. */
export function followsUse(home: Run): boolean {
  return home.isConfigured && usedRun.getStore() !== undefined;
}

/** Returns the run of a call that begins now. Its requests still go through the client of `home`. */
export function currentRun(home: Run): Run {
  if (!followsUse(home)) return home;
  const used = usedRun.getStore()!;
  if (used.space === home.space) return used;
  if (isSameSpace(used.space, home.space)) return used.through(home.space);
  const where = ({ id, connection }: Space): string => `space ${id} at ${connection.config.transport.endpoints.join()}`;
  throw new ConfigError(
    `the current run is in ${where(used.space)}, but this client uses ${where(home.space)}; ` +
      'pass a run of this client to use(), or bind the call to a run with client.run(name)',
  );
}

/** Starts a worker, whose handlers must not inherit the context of the call that starts it. */
export function outsideUse<T>(task: () => T): T {
  return usedRun.getStore() === undefined ? task() : outsideCalls(task);
}
