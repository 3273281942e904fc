/** Parses the declaration of a budget, which `budget`, `setup` and meters share. */

import { checkOptions } from '../../config/arguments.js';
import type { BudgetFields } from '../../core/resources/lookup.js';
import type { Amount } from '../../core/runtime/money.js';
import type { Space } from '../../core/session/space.js';
import { ConfigError } from '../../errors.js';
import { BUDGET_OPTIONS, type BudgetDeclaration, budgetFields } from '../budget-settings.js';

/** With `limit`, the budget is created if it does not exist. Without it, the budget must exist. */
export type OptionalBudget = { [K in keyof BudgetDeclaration]?: BudgetDeclaration[K] | undefined };

/**
 * Returns the request fields for one entry of `budgets`: its options, or a plain amount as its limit.
 *
 * An empty object gives no fields: the budget must exist. Throws a `ConfigError` that starts with `what`.
 */
export function parseBudget(space: Space, value: Amount | OptionalBudget, what: string): BudgetFields {
  const isAmount = typeof value === 'number' || typeof value === 'string' || typeof value === 'bigint';
  const options = isAmount ? { limit: value } : checkOptions(value, BUDGET_OPTIONS, what);
  try {
    return declaredBudget(space, options);
  } catch (cause) {
    throw new ConfigError(`${what}: ${(cause as Error).message}`, { cause });
  }
}

/** Returns the request fields that declare a budget, or none without `limit`. Ignores other options. */
export function declaredBudget(space: Space, options: OptionalBudget): BudgetFields {
  const { limit } = options;
  if (limit === undefined) {
    const given = BUDGET_OPTIONS.find((option) => options[option] !== undefined);
    if (given === undefined) return {};
    throw new ConfigError(`${given} requires limit; add it to declare the budget, or remove ${given}`);
  }
  const fields = budgetFields(space, { ...options, limit });
  if (fields.limitMinor === '0') throw new ConfigError('limit: must be more than 0, or no call could start');
  return fields;
}
