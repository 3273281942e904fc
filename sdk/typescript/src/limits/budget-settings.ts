/**
 * Validates the settings of a budget, and converts them to request fields. Invalid values throw `ConfigError`.
 *
 * `budget`, `setup`, the budget handles and the meters share them.
 */

import { checkCount, checkOptions, show } from '../config/arguments.js';
import type { BudgetFields } from '../core/resources/lookup.js';
import { type Amount, decimalToMinor, formatAmount, minorUnit, parseAmount } from '../core/runtime/money.js';
import type { Wire } from '../core/transport/routes.js';
import { ConfigError, ConflictError } from '../errors.js';

export const BUDGET_OPTIONS = ['limit', 'per', 'by', 'warnAt', 'currency', 'scale'] as const;
const PERIODS = { day: 'DAY', week: 'WEEK', month: 'MONTH', never: 'NEVER' } as const;

export type BudgetPeriod = 'day' | 'week' | 'month' | 'never';

export interface BudgetDeclaration {
  /** The spending limit. A string must fit the scale exactly. A number is rounded down to a minor unit. */
  limit: Amount;
  /**
   * When spending resets to 0, in UTC. `'run'` instead keeps a separate total for the nearest run that has a key, or else
   * the top-level run. By default, a new budget never resets.
   */
  per?: BudgetPeriod | 'run' | undefined;
  /** The name of a tag of the runs. Each of its values has a separate total. */
  by?: string | undefined;
  /** The amount of spending that emits `budget.soft-limit-reached`, at most `limit`. 0 means none. */
  warnAt?: Amount | undefined;
  /** A three-letter code. Defaults to `'USD'`. */
  currency?: string | undefined;
  /** The number of decimal places of the minor unit, from 0 to 9. Defaults to 2. */
  scale?: number | undefined;
}

/** With `limit`, the budget is created if it does not exist. Without it, the budget must exist. */
export type OptionalBudget = { [K in keyof BudgetDeclaration]?: BudgetDeclaration[K] | undefined };

/** The settings to change. Omitted ones are unchanged. */
export interface BudgetChanges {
  limit?: Amount | undefined;
  /** `'never'` stops the resets. */
  per?: BudgetPeriod | undefined;
  /** 0 removes it. */
  warnAt?: Amount | undefined;
}

/**
 * Returns the request fields for one entry of `budgets`: its options, or a plain amount as its limit.
 *
 * An empty object gives no fields: the budget must exist. Throws a `ConfigError` that starts with `what`.
 */
export function parseBudget(value: Amount | OptionalBudget, what: string): BudgetFields {
  const isAmount = typeof value === 'number' || typeof value === 'string' || typeof value === 'bigint';
  const options = isAmount ? { limit: value } : checkOptions(value, BUDGET_OPTIONS, what);
  try {
    return declaredBudget(options);
  } catch (cause) {
    throw new ConfigError(`${what}: ${(cause as Error).message}`, { cause });
  }
}

/** Returns the request fields that declare a budget, or none without `limit`. Ignores other options. */
export function declaredBudget(options: OptionalBudget): BudgetFields {
  const { limit } = options;
  if (limit === undefined) {
    const given = BUDGET_OPTIONS.find((option) => options[option] !== undefined);
    if (given === undefined) return {};
    throw new ConfigError(`${given} requires limit; add it to declare the budget, or remove ${given}`);
  }
  const fields = budgetFields({ ...options, limit });
  if (fields.limitMinor === '0') throw new ConfigError('limit: must be more than 0, or no call could start');
  return fields;
}

/** Returns the request fields that declare a budget. An undefined setting is omitted, and so is not checked. */
export function budgetFields(declaration: BudgetDeclaration): BudgetFields {
  const { limit, per, by, warnAt, currency = 'USD', scale = 2 } = declaration;
  checkCount(scale, 'scale', 0, 9);
  if (typeof currency !== 'string' || !/^[a-z]{3}$/i.test(currency)) {
    throw new ConfigError(`currency: must be three letters, such as 'USD', not ${show(currency)}`);
  }
  const limitMinor = limitField(limit, scale);
  const fields: BudgetFields = { currency: currency.toUpperCase(), scale, limitMinor };
  if (per !== undefined) Object.assign(fields, perField(per));
  if (by !== undefined) {
    if (typeof by !== 'string' || !/^[\w.-]{1,64}$/.test(by)) {
      throw new ConfigError(`by: must be the name of a run's tag, such as 'customer', not ${show(by)}`);
    }
    if (per === 'run') throw new ConfigError("by: cannot be combined with per: 'run'; declare one budget for each");
    fields.byTag = by;
  }
  if (warnAt !== undefined) fields.softLimitMinor = softLimitField(warnAt, scale, limitMinor);
  return fields;
}

/** Returns the request fields that update a budget. Throws `ConflictError` if `per` is given for a budget per run. */
export function changedFields(budget: Wire<'BudgetSettings'>, { limit, per, warnAt }: BudgetChanges): BudgetFields {
  const fields: BudgetFields = per === undefined ? {} : perField(per);
  const failure = `failed to update budget '${budget.name}'`;
  if (fields.perRun) {
    throw new ConfigError(`${failure}: per: 'run' can only be set when a budget is created; declare another budget`);
  }
  if (per !== undefined && budget.perRun) {
    throw new ConflictError(`${failure}: its per: 'run' cannot be changed; declare another budget with per: '${per}'`);
  }
  if (limit !== undefined) fields.limitMinor = limitField(limit, budget.scale);
  if (warnAt !== undefined) {
    fields.softLimitMinor = softLimitField(warnAt, budget.scale, fields.limitMinor ?? budget.limitMinor);
  }
  return fields;
}

/** Converts `limit` to minor units. A number is rounded down, because a limit is a ceiling. */
export function limitField(limit: Amount, scale: number): string {
  if (typeof limit === 'string') return decimalToMinor(limit, scale, 'limit');
  const exact = parseAmount(limit, 'limit');
  const minor = exact / minorUnit(scale);
  if (minor === 0n && exact > 0n) {
    throw new ConfigError(`limit: ${limit} is 0 at ${scale} decimal places; raise limit or scale`);
  }
  return String(minor);
}

/** Converts `per` to its request field. */
function perField(per: BudgetPeriod | 'run'): Pick<BudgetFields, 'perRun' | 'resetEvery'> {
  if (per === 'run') return { perRun: true };
  if (typeof per === 'string' && Object.hasOwn(PERIODS, per)) return { resetEvery: PERIODS[per] };
  throw new ConfigError(`per: must be 'day', 'week', 'month', 'run' or 'never', not ${show(per)}`);
}

/** Converts `warnAt` to minor units. */
function softLimitField(warnAt: Amount, scale: number, limitMinor: string): string {
  const [amount, unit] = [parseAmount(warnAt, 'warnAt'), minorUnit(scale)];
  if (amount % unit !== 0n) throw new ConfigError(`warnAt: ${warnAt} has more than ${scale} decimal places; round it`);
  const limit = BigInt(limitMinor) * unit;
  if (amount > limit) {
    throw new ConfigError(`warnAt: must be an amount of at most the limit of ${formatAmount(limit)}, not ${warnAt}`);
  }
  return String(amount / unit);
}
