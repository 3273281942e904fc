/** In a durable job, `gather` is a step, so a replay sends no job again. */

import { hashArguments } from '../../keys.js';
import { describe, type Description, rebuild } from '../../operations/durable/exceptions.js';
import { runStep } from '../../operations/durable/flows.js';
import { interruptible } from '../../operations/durable/regions.js';
import { routines } from '../../operations/durable/routines.js';
import type { Space } from '../../session/space.js';
import { Job, TaskFailedError } from '../jobs.js';

type Item = { result: unknown } | { error: Description };

/** Returns the result of `collect`. In a step, that gets the default name of its group. */
export async function gatherAsStep(
  space: Space,
  queue: string,
  identity: unknown[],
  collect: (name?: string) => Promise<unknown[]>,
): Promise<unknown[]> {
  const [routine, errors] = [routines.getStore(), [TaskFailedError]];
  if (routine === undefined) return collect();
  let isImported = false;
  const afterImport = (items: unknown): unknown => ((isImported = true), items);
  const encode = (item: unknown): Item =>
    item instanceof TaskFailedError ? { error: describe(item, errors) } : { result: item };
  const decode = (item: Item): unknown => {
    if ('result' in item) return item.result;
    const error = rebuild(item.error, errors) as TaskFailedError;
    const jobId = isImported ? undefined : error.jobId;
    return Object.assign(error, { jobId, job: jobId && new Job(space, jobId, { name: queue }) });
  };
  const run = async (key: string): Promise<Item[]> => (await collect(key)).map(encode);
  const step = { name: `gather:${queue}`, identity: hashArguments(['gather', identity]), run, errors, afterImport };
  return ((await interruptible(() => runStep(routine, step))) as Item[]).map(decode);
}
