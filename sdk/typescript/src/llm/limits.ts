/** The quotas, pools and budgets behind a meter's options. Python's meter uses the same names and settings. */

import { checkCount, checkName, checkOptions, show } from '../arguments.js';
import { AuthError, ConfigError } from '../errors.js';
import { isPlainObject } from '../json.js';
import { type Amount, formatAmount, minorUnit, parseAmount } from '../money.js';
import { budgetFields } from '../operations/billing/settings.js';
import { noteDeclared } from '../operations/billing/spending.js';
import type { Space } from '../session/space.js';
import { type OptionalBudget, parseBudget } from '../verbs/budget-settings.js';
import { declare } from '../verbs/declarations.js';
import type { Named } from '../verbs/holds.js';
import type { TokenEstimate } from './estimates.js';
import { findEntry } from './model-names.js';
import { ALL_PAUSES, keysFor, type Pause } from './pauses.js';
import type { Demand } from './usage.js';

// A hold waits for the first quota that is short, so the narrowest come first.
const QUOTAS = { outputTpm: 'output_tpm', inputTpm: 'input_tpm', tpm: 'tpm', rpm: 'rpm' } as const;
export const LIMIT_OPTIONS = ['rpm', 'tpm', 'inputTpm', 'outputTpm', 'concurrency', 'budget'] as const;
const SHARED_COOLDOWN = 'llm:cooldown'; // a meter without quotas has a key in it, for the pauses that have no host
const BUDGETS_PER_CALL = 4;
const QUOTAS_PER_HOLD = 8;

/** A budget in dollars. Without `limit`, it must exist. */
export type MeterBudget = Omit<OptionalBudget, 'currency' | 'scale'>;

export interface MeterLimits {
  /** Requests per minute. */
  rpm?: number | undefined;
  /** Input and output tokens per minute. */
  tpm?: number | undefined;
  /** Input tokens per minute. */
  inputTpm?: number | undefined;
  /** Output tokens per minute. */
  outputTpm?: number | undefined;
  /** The number of calls in progress. */
  concurrency?: number | undefined;
  /** The spending limit in dollars, in whole cents, such as `'50'`. */
  budget?: Amount | undefined;
}

export interface Quota extends Named<'allowances'> {
  option: keyof typeof QUOTAS;
  /** The pauses after a 429 that start a cooldown on it. */
  pauses: readonly Pause[];
  key?: string;
}

/** The resources that one call acquires. */
export interface Resources {
  quotas: Quota[];
  pools: Named<'permits'>[];
  budgets: Named<'budgets'>[];
}

/** The resources of one meter, by model. */
export class Limits {
  readonly #name: string;
  readonly #omitsOnPurpose: boolean;
  readonly #shared: Resources;
  readonly #byModel = new Map<string, Resources>();
  /** Names the meter in the keys of its pauses. One without quotas bypasses the pauses of the others. */
  readonly #pauseOwner: string;

  /** Throws `ConfigError` if an option of `Meter` is invalid. */
  constructor(
    space: Space,
    name: string,
    limits: MeterLimits,
    models: Readonly<Record<string, MeterLimits>> = {},
    budgets?: Readonly<Record<string, Amount | MeterBudget>>,
  ) {
    if (!isPlainObject(models)) {
      throw new ConfigError(`models: must be an object that maps each model to its limits, not ${show(models)}`);
    }
    const shared = (this.#shared = parse(space, name, limits, ''));
    this.#name = name;
    this.#pauseOwner = shared.quotas.length > 0 ? name : `${name}:cooldown`;
    shared.budgets = checkBudgets([...parseBudgets(space, budgets === undefined ? {} : budgets), ...shared.budgets]);
    this.#omitsOnPurpose = budgets !== undefined && Object.keys(budgets).length === 0;
    const unpaused = shared.quotas.map((each) => ({ ...each, pauses: [] }));
    for (const [model, options] of Object.entries(models)) {
      const what = `models[${show(checkName(model, 'models'))}]`;
      const own = parse(space, `${name}:${model}`, checkOptions(options, LIMIT_OPTIONS, what), `${what}.`);
      this.#byModel.set(model, {
        quotas: own.quotas.length > 0 ? [...own.quotas, ...unpaused] : shared.quotas,
        pools: [...own.pools, ...shared.pools],
        budgets: checkBudgets([...own.budgets, ...shared.budgets]),
      });
    }
    for (const resources of [shared, ...this.#byModel.values()]) {
      for (const budget of resources.budgets) noteDeclared(budget.name, budget.settings);
    }
  }

  /** Returns whether a call of this model is charged money. */
  hasBudget(model: string): boolean {
    return this.#declared(model).budgets.length > 0;
  }

  get hasModels(): boolean {
    return this.#byModel.size > 0;
  }

  /** The meter's name, unless its calls are charged to the budget of that name, or it was given empty `budgets`. */
  get unchargedName(): string | undefined {
    return this.#omitsOnPurpose || this.#shared.budgets.some(({ name }) => name === this.#name)
      ? undefined
      : this.#name;
  }

  /** Returns the resources that a call acquires. Throws `ConfigError` if the cluster cannot provide them. */
  async resolve(space: Space, demand: Demand, signal: AbortSignal | undefined): Promise<Resources> {
    const resources = this.#declared(demand.model);
    for (const { name, settings } of resources.budgets.filter((each) => each.settings.currency === undefined)) {
      const { currency } = await declare(space, 'budgets', name, settings, signal);
      if (currency !== 'USD') {
        throw new ConfigError(`budgets: '${name}' is in ${currency}, but a meter charges dollars; use a budget in USD`);
      }
    }
    const quotas =
      resources.quotas.length > 0 ? resources.quotas : [{ ...cooldownQuota(SHARED_COOLDOWN), key: this.#name }];
    if (demand.server === undefined) return { ...resources, quotas };
    const hasOwnQuota = resources.quotas.length > this.#shared.quotas.length;
    const keys = await this.#pauseKeys(space, demand, hasOwnQuota, signal);
    if (keys.length === 0 || quotas.length + keys.length > QUOTAS_PER_HOLD) return { ...resources, quotas };
    return { ...resources, quotas: [...quotas.map((each) => ({ ...each, pauses: [] })), ...keys] };
  }

  /** Returns the keys that carry a call's pauses, or none if the API key may not create their quotas. */
  async #pauseKeys(space: Space, demand: Demand, hasOwnQuota: boolean, signal?: AbortSignal): Promise<Quota[]> {
    const keys = keysFor(this.#pauseOwner, space.id, demand, hasOwnQuota).map((key) => ({
      ...cooldownQuota(key.name),
      ...key,
    }));
    for (const key of keys) {
      if (!(await canDeclare(space, key, signal))) return [];
    }
    return keys;
  }

  #declared(model: string): Resources {
    return findEntry(this.#byModel, model) ?? this.#shared;
  }
}

/** Returns the units that a call with these tokens takes from a quota. */
export function unitsOf({ option }: Pick<Quota, 'option'>, { inputTokens, outputTokens }: TokenEstimate): number {
  return { rpm: 1, tpm: inputTokens + outputTokens, inputTpm: inputTokens, outputTpm: outputTokens }[option];
}

function parseBudgets(space: Space, budgets: Readonly<Record<string, Amount | MeterBudget>>): Named<'budgets'>[] {
  if (!isPlainObject(budgets)) {
    throw new ConfigError(`budgets: must be an object that maps each name to a budget, not ${show(budgets)}`);
  }
  return Object.entries(budgets).map(([name, value]) => {
    const what = `budgets[${show(checkName(name, 'budgets'))}]`;
    const options =
      typeof value === 'object' ? checkOptions(value, ['limit', 'per', 'by', 'warnAt'], what) : { limit: value };
    const isEmpty = typeof value === 'object' && value.limit === undefined;
    const limit = isEmpty ? undefined : wholeCents(options.limit!, `${what}: limit`);
    return { name, settings: parseBudget(space, { ...options, limit }, what) };
  });
}

/** Returns the budgets of one call, if one hold can take them all. */
function checkBudgets(budgets: Named<'budgets'>[]): Named<'budgets'>[] {
  const names = budgets.map(({ name }) => name);
  const repeated = names.find((name, index) => names.indexOf(name) < index);
  if (repeated !== undefined) {
    throw new ConfigError(
      `budgets: '${repeated}' is also the name of the budget that the option budget declares; remove one of them`,
    );
  }
  if (names.length > BUDGETS_PER_CALL) {
    throw new ConfigError(
      `budgets: a call can be charged to at most ${BUDGETS_PER_CALL} budgets, but would have ${names.length}: ${names.join(', ')}`,
    );
  }
  return budgets;
}

/** `where` precedes the name of an option in error messages. */
function parse(space: Space, prefix: string, limits: MeterLimits, where: string): Resources {
  const resources: Resources = { quotas: [], pools: [], budgets: [] };
  for (const option of Object.keys(QUOTAS) as Quota['option'][]) {
    if (limits[option] === undefined) continue;
    const units = checkCount(limits[option], where + option);
    resources.quotas.push(quota(option, resourceName(prefix, QUOTAS[option]), units, 60));
  }
  const { concurrency, budget } = limits;
  if (concurrency !== undefined) {
    const units = checkCount(concurrency, `${where}concurrency`);
    resources.pools.push({ name: resourceName(prefix, 'concurrency'), settings: { units } });
  }
  if (budget !== undefined) {
    const settings = budgetFields(space, { limit: wholeCents(budget, `${where}budget`) });
    resources.budgets.push({ name: checkName(prefix, 'Meter'), settings });
  }
  return resources;
}

/** Returns the budget as a decimal string. Throws `ConfigError` instead of rounding it. */
function wholeCents(budget: Amount, what: string): string {
  if (isPlainObject(budget)) throw new ConfigError(`${what}: must be an amount; pass other settings in budgets`);
  try {
    const amount = parseAmount(budget, what);
    if (amount > 0n && amount % minorUnit(2) === 0n) return formatAmount(amount);
  } catch (error) {
    if (!(error instanceof ConfigError)) throw error;
  }
  throw new ConfigError(
    `${what}: must be at least 0.01 dollars, in whole cents, such as 50 or '0.25', not ${show(budget)}`,
  );
}

function quota(option: Quota['option'], name: string, unitsLimit: number, windowSeconds: number): Quota {
  return { option, name, settings: { unitsLimit, windowSeconds, mode: 'TOKEN_BUCKET' }, pauses: ALL_PAUSES };
}

/** Returns a quota that never runs short, and only carries cooldowns. */
function cooldownQuota(name: string): Quota {
  return quota('rpm', name, 1_000_000, 1);
}

/** Returns whether a quota exists, or the API key may create it. */
function canDeclare(space: Space, { name, settings }: Quota, signal: AbortSignal | undefined): Promise<boolean> {
  const tryOnce = async (): Promise<boolean> => {
    try {
      await declare(space, 'allowances', name, settings, undefined);
      return true;
    } catch (error) {
      if (error instanceof AuthError && error.code === 'FORBIDDEN') return false;
      throw error;
    }
  };
  return space.cached(['pauses', name], tryOnce, signal);
}

function resourceName(prefix: string, suffix: string): string {
  return checkName(`${prefix}:${suffix}`, `Meter: its name followed by ':${suffix}'`);
}
