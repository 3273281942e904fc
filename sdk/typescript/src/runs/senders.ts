/** Counts the calls of a job or a `once` function, so that each of its attempts gives a call the same identity. */

import { hashArguments } from '../core/identity/keys.js';
import { contexts } from '../core/work/context.js';
import { currentJob } from '../core/work/job-context.js';

/** A number for each key of an input. */
export type Counts = Map<string, number>;

const sendsByAttempt = new WeakMap<object, Counts>();

export function increment(counts: Counts, inputKey: string): number {
  const count = (counts.get(inputKey) ?? 0) + 1;
  counts.set(inputKey, count);
  return count;
}

/** Returns what identifies this call in each attempt of the innermost `once` function or job, if there is one. */
export function countCall(identity: string): string | undefined {
  const sender = findSender();
  if (sender === undefined) return undefined;
  if (!sendsByAttempt.has(sender.attempt)) sendsByAttempt.set(sender.attempt, new Map());
  return hashArguments([...sender.identity, increment(sendsByAttempt.get(sender.attempt)!, identity)]);
}

/** Returns the sender's present attempt, and what all its attempts share. */
function findSender(): { attempt: object; identity: unknown[] } | undefined {
  const job = currentJob();
  for (let frame = contexts.getStore(); frame && frame.context.jobId === job?.jobId; frame = frame.outer) {
    const { once } = frame.call;
    if (once) return { attempt: once, identity: [once.key, once.workId] };
  }
  if (job === undefined) return undefined;
  // An imported `originId` alone can be another job's. What `consume` receives has none.
  return { attempt: job, identity: job.originId ? [job.originId, job.taskKey] : [job.delivery.message.id] };
}
