/** Declares named resources and acquires them as one hold. */

import { declare } from '../../core/resources/declarations.js';
import { type Kind, type Named, uncache } from '../../core/resources/lookup.js';
import { clamp } from '../../core/runtime/clock.js';
import { formatAmount } from '../../core/runtime/money.js';
import type { Space } from '../../core/session/space.js';
import { NotFoundError, ValidationError } from '../../errors.js';
import { adopt, giveBack, overtime } from '../acquire.js';
import type { CallHooks, Stage } from '../calls/hooks.js';
import { acquireHold, type HoldRequest, holdResource, type Requirements, Hold } from '../holds.js';

export interface Needs {
  /** `units` is an estimate. The hold acquires at least one unit, and at most the quota's limit. */
  quotas?: readonly (Named<'allowances'> & { units: number; key?: string | undefined })[];
  /** The hold acquires one slot of each. */
  pools?: readonly Named<'permits'>[];
  budgets?: readonly (Named<'budgets'> & { reserve: bigint })[];
}

/** Returns the stage that acquires a hold on declared resources. */
export function holdStage(space: Space, request: HoldRequest, use: (hold: Hold) => CallHooks): Stage {
  const [resource, { requirements, chargeOnExpiry, timeoutMs, signal }] = [holdResource(request), request];
  return {
    request: { hold: { requirements, onExpiry: chargeOnExpiry ? 'CHARGE' : undefined } },
    timeoutMs,
    overtime: timeoutMs === undefined ? undefined : overtime(resource, timeoutMs),
    async adopt({ hold }, sentAt) {
      const acquisition = await adopt(space, resource, { granted: hold!, sentAt }, signal);
      return use(new Hold(space, request, acquisition));
    },
    undo: ({ hold }) => giveBack(space, resource, hold!),
  };
}

/** Acquires a hold. If a resource was deleted or its limit lowered, this declares it again and retries. */
export async function holdDeclared(
  space: Space,
  { quotas = [], pools = [], budgets = [] }: Needs,
  request: Omit<HoldRequest, 'requirements'>,
): Promise<Hold> {
  const { signal } = request;
  const declareEach = <K extends Kind>(kind: K, resources: readonly Named<K>[]) =>
    Promise.all(resources.map(({ name, settings }) => declare(space, kind, name, settings, signal)));
  const declareQuota = async ({ name, settings, units }: (typeof quotas)[number]) => {
    const found = await declare(space, 'allowances', name, settings, signal);
    if (units <= found.unitsLimit) return found;
    uncache(space, found.id); // its limit may have been raised
    return declare(space, 'allowances', name, settings, signal);
  };
  const resolve = async (): Promise<{ ids: string[]; requirements: Requirements }> => {
    const found = await Promise.all([
      Promise.all(quotas.map(declareQuota)),
      declareEach('permits', pools),
      declareEach('budgets', budgets),
    ]);
    const requirements = {
      quotas: quotas.map(({ name, units, key }, at) => ({
        name,
        units: clamp(units, 1, found[0][at]!.unitsLimit),
        key,
      })),
      pools: pools.map(({ name }) => ({ name, units: 1 })),
      budgets: budgets.map(({ name, reserve }) => ({ name, reserve: formatAmount(reserve) })),
    };
    return { ids: found.flat().map(({ id }) => id), requirements };
  };
  for (let resolved = await resolve(); ;) {
    try {
      return await acquireHold(space, { ...request, requirements: resolved.requirements });
    } catch (error) {
      if (!(error instanceof NotFoundError || error instanceof ValidationError)) throw error;
      const stale = resolved;
      stale.ids.forEach((id) => uncache(space, id));
      resolved = await resolve();
      if (JSON.stringify(resolved) === JSON.stringify(stale)) throw error;
    }
  }
}
