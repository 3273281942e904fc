/**
 * Decides for which retry a reopened member of a durable job's own `gather` works.
 *
 * A member that was cancelled with its lead is *resumed*, and behaves as if it had kept running. It does not get the time
 * of the lead's retry, or it would reopen the failures that it has already gone on without, and could change a result that
 * a person has approved. If it then fails, the retry reaches it, as it reaches any older job that fails late.
 */

import type { Task } from '../../core/waits/tasks.js';
import { NotFoundError } from '../../errors.js';

/** No failure is older than this. Without any time, the cluster would use that of the reopening. */
const NO_RETRY = '1970-01-01T00:00:00.000Z';

type Lead = Pick<Task, 'retriedAt' | 'retryOf'>;
type Read = (taskId: string) => Promise<Task>;

/** Returns whether a member has failed without having worked for its lead's retry. */
export function failedAfterResuming(member: Task, retriedAt = NO_RETRY): boolean {
  return member.state === 'FAILED' && member.resent === true && member.retriedAt! < retriedAt;
}

/** Returns the `retriedAt` with which to reopen each member, by its ID. */
export async function retryTimes(
  lead: Lead,
  members: readonly Task[],
  read: Read,
  hasNeed: boolean,
): Promise<Map<string, string>> {
  const { retriedAt = NO_RETRY } = lead;
  // A call that misses a numeric `need` cancels its other members too. The retry of its failed lead reaches those.
  const mayBeUnneeded = ({ state, endedAt = retriedAt }: Task): boolean =>
    hasNeed && state === 'CANCELLED' && endedAt < retriedAt;
  const cancellations = members.some(mayBeUnneeded) ? await cancellationTimes(lead, read) : [];
  const retryTime = (member: Task): string => {
    if (member.state === 'FAILED') {
      // The cluster reopens only a job that is older than this time.
      return new Date(Math.max(Date.parse(retriedAt), Date.parse(member.createdAt) + 1)).toISOString();
    }
    const isResumed =
      !mayBeUnneeded(member) || cancellations.some((at) => member.createdAt <= at && at <= member.endedAt!);
    return isResumed ? (member.retriedAt ?? NO_RETRY) : retriedAt;
  };
  return new Map(members.map((member) => [member.id, retryTime(member)]));
}

/** Returns when earlier generations of the lead were cancelled, as far as they have not been purged. */
async function cancellationTimes({ retryOf }: Lead, read: Read): Promise<string[]> {
  const times: string[] = [];
  try {
    while (retryOf !== undefined) {
      const earlier = await read(retryOf);
      if (earlier.state === 'CANCELLED') times.push(earlier.endedAt!);
      retryOf = earlier.retryOf;
    }
  } catch (error) {
    if (!(error instanceof NotFoundError)) throw error;
  }
  return times;
}
