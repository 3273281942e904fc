/** What the callers of a named `gather` must agree on, in both SDKs: its inputs, and the order of its results. */

import { createHash } from 'node:crypto';
import type { Space } from '../../core/session/space.js';
import type { BodyOf, Wire } from '../../core/transport/routes.js';
import type { Task } from '../../core/waits/tasks.js';
import { callingJob } from '../../core/work/job-context.js';
import { ConflictError } from '../../errors.js';
import type { JobRequest } from '../options.js';

const DIFFERENCES: Record<string, string> = {
  mailboxId: 'another queue',
  condition: 'another need',
  threshold: 'another need',
  expectedMembers: 'other inputs',
  fingerprint: 'other inputs',
};

/** Creates the group, or returns the existing one. An abort undoes nothing, because other callers may have joined. */
export async function joinNamedGroup(
  space: Space,
  fields: BodyOf<'POST /task-groups'> & { name: string },
  jobs: readonly JobRequest[],
  signal: AbortSignal,
): Promise<Wire<'GroupCreated'>> {
  const caller = callingJob(space);
  const owner = caller?.originId === undefined ? undefined : { ownerKey: caller.taskKey, ownerId: caller.originId };
  const ownerOnly = caller && !caller.origin.sharesNamedGathers;
  const body = { ...fields, ...owner, ownerOnly, fingerprint: fingerprint(jobs) };
  try {
    return await space.call('POST /task-groups', { body, signal });
  } catch (error) {
    if (!(error instanceof ConflictError && 'differs' in error.details)) throw error;
    const differs = error.details.differs as string[];
    // Keys include the queue's name, so another queue always changes the fingerprint too.
    const causes = new Set(
      (differs.includes('mailboxId') ? ['mailboxId'] : differs).map((field) => DIFFERENCES[field]),
    );
    throw new ConflictError(
      `gather '${fields.name}' already exists in this run with ${[...causes].join(' and ')}; ` +
        'repeat the first call to rejoin it, or use another name',
      error,
    );
  }
}

/** The keys are distinct. They are sorted as UTF-8, whose order differs from that of JavaScript's strings. */
function fingerprint(jobs: readonly JobRequest[]): string {
  const keys = jobs.map(({ taskKey }) => Buffer.from(taskKey)).sort((a, b) => a.compare(b));
  return createHash('sha256').update(keys.join('\n')).digest('hex');
}

/** Returns when a job has ended. A cancellation that the cluster has not recorded yet comes last. */
export function endTime({ endedAt }: Task): number {
  return endedAt === undefined ? Number.MAX_SAFE_INTEGER : Date.parse(endedAt);
}

/** Orders jobs by their end, then by ID. */
export function byEnd(a: Task, b: Task): number {
  return endTime(a) - endTime(b) || (a.id < b.id ? -1 : 1);
}
