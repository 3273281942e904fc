/** The `slots`, `limit` and `budget` options of `queue`: the resources that admission acquires with each job. */

import { checkCallback, checkCount, checkName, checkOptions } from '../config/arguments.js';
import { getByName } from '../core/resources/lookup.js';
import { type Amount, formatAmount, minorUnit, roundToMinor } from '../core/runtime/money.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import type { Cost } from '../core/work/charges.js';
import { parseReserve } from './budget.js';

/** The name of an existing pool or quota, alone for one unit or with a number of units. */
export type UnitsOption = string | { name: string; units?: number };

export interface RequirementOptions<R> {
  /** The pool slots that each job holds. */
  slots?: UnitsOption | undefined;
  /** The quota units that each job takes. */
  limit?: UnitsOption | undefined;
  /** The existing budget that each job is charged to. `reserve` and `cost` work as in `budget`. */
  budget?: { name: string; reserve: Amount; cost?: (result: R) => Amount | PromiseLike<Amount> } | undefined;
}

export interface BudgetRequirement {
  name: string;
  reserve: bigint;
  cost: Cost | undefined;
  /** Returns the reserve rounded half up, as the Python SDK declares it. Any other value would conflict. */
  reserveMinor(scale: number): string;
}

export class Requirements {
  readonly budget: BudgetRequirement | undefined;
  readonly #pools: Wire<'UnitsNeeded'>[] | undefined;
  readonly #quotas: Wire<'UnitsNeeded'>[] | undefined;

  constructor({ slots, limit, budget }: RequirementOptions<never>) {
    this.#pools = parseUnits(slots, 'slots');
    this.#quotas = parseUnits(limit, 'limit');
    if (budget === undefined) return;
    const { name, reserve, cost } = checkOptions(budget, ['name', 'reserve', 'cost'], 'budget');
    checkCallback(cost, 'cost');
    const reserveMinor = (scale: number): string => roundToMinor(reserve, scale);
    this.budget = { name: checkName(name, 'budget'), reserve: parseReserve(reserve), cost, reserveMinor };
  }

  /** What each option requires, for comparison with another definition. */
  get byOption(): Record<keyof RequirementOptions<never>, unknown> {
    const { name, reserve } = this.budget ?? {};
    return { slots: this.#pools, limit: this.#quotas, budget: [name, reserve] };
  }

  /** Returns the `requirements` request field. Throws `NotFoundError` if the budget does not exist. */
  async toWire(space: Space, signal: AbortSignal | undefined): Promise<Wire<'Requirements'> | undefined> {
    const [pools, quotas, budget] = [this.#pools, this.#quotas, this.budget];
    if (budget === undefined) return (pools ?? quotas) && { pools, quotas };
    const { scale } = await getByName(space, 'budgets', budget.name, signal);
    const needsExact = budget.reserve % minorUnit(scale) !== 0n;
    const reserve = needsExact ? formatAmount(budget.reserve) : undefined;
    return { pools, quotas, budgets: [{ name: budget.name, reserveMinor: budget.reserveMinor(scale), reserve }] };
  }
}

function parseUnits(option: UnitsOption | undefined, what: string): Wire<'UnitsNeeded'>[] | undefined {
  if (option === undefined) return undefined;
  const { name, units = 1 } =
    typeof option === 'string' ? { name: option } : checkOptions(option, ['name', 'units'], what);
  return [{ name: checkName(name, what), units: checkCount(units, `${what}.units`) }];
}
