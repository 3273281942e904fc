/**
 * The rules for calls to the further servers, which SDK 0.4.0 did not meter.
 *
 * A program of that release may call them without a tag that a budget needs, or take the meter's slot itself. Unless the
 * meter is strict or the caller is an agent, such a call goes without that one limit.
 */

import { heldLeases } from '../operations/deadlocks/waits.js';
import { currentJob } from '../operations/job-context.js';
import { declare } from '../verbs/declarations.js';
import type { Run } from '../verbs/runs.js';
import type { Resources } from './limits.js';

export type Further = 'lenient' | 'enforced';

export const FURTHER_FORMAT = 4; // a history that began in an earlier one may lack these calls

/** Returns the resources that the caller can acquire. `report` gets each other one, with the reason. */
export async function withoutObstacles(
  run: Run,
  { quotas, pools, budgets }: Resources,
  report: (obstacle: string) => void,
  signal: AbortSignal | undefined,
): Promise<Resources> {
  const { space } = run;
  const { tags } = await run.info(signal);
  const held = [...heldLeases().map(({ identity }) => identity), ...(currentJob()?.delivery.message.grants ?? [])];
  const kept: Resources = { quotas, pools: [], budgets: [] };
  for (const budget of budgets) {
    const { byTag } = await declare(space, 'budgets', budget.name, budget.settings, signal);
    if (byTag === undefined || Object.hasOwn(tags, byTag)) kept.budgets.push(budget);
    else report(`budget '${budget.name}', because their run lacks the tag '${byTag}'`);
  }
  for (const pool of pools) {
    const params = { permitId: (await declare(space, 'permits', pool.name, pool.settings, signal)).id };
    const usage = held.length > 0 ? await space.call('GET /permits/{permitId}', { params, signal }) : undefined;
    if (usage === undefined || usage.unitsAvailable > 0 || !usage.grants.some(({ id }) => held.includes(id))) {
      kept.pools.push(pool);
    } else report(`pool '${pool.name}' while it is full, because their caller holds one of its slots`);
  }
  return kept;
}
