/**
 * Reports the calls that may work for a durable job, but have lost its context or got that of another job.
 *
 * A framework shows a tool's error only to the model, so the job could otherwise succeed without its approval.
 */

import { ConfigError, NonRetryableError } from '../../errors.js';
import { type Execution, runningAttempts } from '../../operations/durable/state/routines.js';
import { currentJob } from '../../operations/job-context.js';
import { hasJobOrRun } from '../current-run.js';

const REMEDY =
  "If a queue or a framework's runtime does this work for a job, create that inside the handler, or pass it the work " +
  'with `runstate.callThrough`.';

/** Warns of a call that has neither a job nor a run from `use`, while this process runs a durable job. */
export function warnIfUnrecorded(what: string): void {
  const [attempt] = runningAttempts;
  warnIfStray(`${what} is not recorded`, attempt);
}

/** Warns of a part that has neither a job nor a run from `use`, while this process runs a job that streams. */
export function warnIfUnstreamed(name: string): void {
  const attempt = [...runningAttempts].find(({ job }) => job.streams);
  warnIfStray(`part '${name}' is not streamed`, attempt);
}

function warnIfStray(problem: string, attempt: Execution | undefined): void {
  if (attempt === undefined || hasJobOrRun()) return;
  attempt.job.space.session.warnOnce(
    `${problem}, because its caller belongs to no job. ${REMEDY} If it is meant for no job, as in a web route, make ` +
      'the call under `runstate.use`.',
  );
}

/** Warns of a model call after its job has succeeded. A shared queue may have given it the context of that job. */
export function warnIfLate({ end, job }: Execution): void {
  if (!end.hasSucceeded) return;
  job.space.session.warnOnce(
    `a model call was refused, because it belongs to job ${job.taskId}, whose handler has ended. If it has waited in a ` +
      "queue that jobs share, one job's call can go to another's stream, history and bill. Pass work to that queue with " +
      '`runstate.callThrough`. Otherwise await the call in the handler.',
    `late call ${job.delivery.mailboxId}`,
  );
}

/** Returns the error for a wait without a history. Fails the durable job that the caller works for, if that is known. */
export function refuseWait(verb: string, message: string): ConfigError {
  const job = currentJob();
  const attempts = [...runningAttempts];
  const owner = attempts.find((attempt) => attempt.job === job);
  const cause = `${verb} was called in a \`once\` function, which cannot wait. Make that function a step.`;
  if (owner !== undefined) {
    owner.end.stop(new NonRetryableError(cause));
  } else if (job === undefined) {
    attempts[0]?.job.space.session.warn(
      `${verb} was refused, because its caller belongs to no job. A job may now continue without its answer. ${REMEDY}`,
    );
  }
  return new ConfigError(message);
}
