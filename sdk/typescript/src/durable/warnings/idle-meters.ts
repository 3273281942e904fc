/**
 * Warns if a durable job succeeds although the meter that instruments its process has never seen a model call.
 *
 * That is the only sign of a call that no hook can see, such as one in a subprocess or over gRPC.
 */

import type { Execution } from '../state/routines.js';

/** The labels of the meters that instrument this process, until any meter sees a call. */
export const idleMeters = new Set<string>();

/** Looks at a job that has succeeded. One that has waited for other jobs may have left its model calls to them. */
export function warnOfIdleMeters({ job, store: { history }, check, settings }: Execution): void {
  if (idleMeters.size === 0 || check || settings.isHook) return; // a hook rarely calls a model
  const hasModelCall = history.recordsWith('key').some(({ kind }) => kind === 'model');
  if (hasModelCall || history.recordsWith('child').length > 0) return;
  for (const label of idleMeters) {
    job.space.session.warn(
      `${label}: job ${job.taskId} has succeeded, but no model call of this process has reached a meter. If the job ` +
        'calls a model in a subprocess, over gRPC or through a library with its own HTTP code, that is neither ' +
        'limited nor charged. Use meter.endpoint or meter.call for it.',
    );
  }
  idleMeters.clear();
}
