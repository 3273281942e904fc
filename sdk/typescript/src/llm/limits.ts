/** The quotas, pools and budgets behind a meter's options. Python's meter uses the same names and settings. */

import { checkCount, checkName, checkOptions, show } from '../arguments.js';
import { ConfigError } from '../errors.js';
import { isPlainObject } from '../json.js';
import { type Amount, formatAmount, minorUnit, parseAmount } from '../money.js';
import { budgetFields } from '../operations/budget-fields.js';
import type { Space } from '../session/space.js';
import type { Named } from '../verbs/holds.js';
import { findEntry } from './model-names.js';

// A hold waits for the first quota that is short, so the narrowest come first.
const QUOTAS = { outputTpm: 'output_tpm', inputTpm: 'input_tpm', tpm: 'tpm', rpm: 'rpm' } as const;
export const LIMIT_OPTIONS = ['rpm', 'tpm', 'inputTpm', 'outputTpm', 'concurrency', 'budget'] as const;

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
  /** Whether a 429 starts a cooldown on it. */
  pauses: boolean;
}

/** The resources that one call acquires. */
export interface Resources {
  quotas: Quota[];
  pools: Named<'permits'>[];
  budgets: Named<'budgets'>[];
}

/** Validates a meter's limits, and returns a function that gives the resources of a model. */
export function parseLimits(
  space: Space,
  name: string,
  limits: MeterLimits,
  models: Readonly<Record<string, MeterLimits>> = {},
): (model: string) => Resources {
  if (!isPlainObject(models)) {
    throw new ConfigError(`models: must be an object that maps each model to its limits, not ${show(models)}`);
  }
  const declared = parse(space, name, limits, '');
  // This quota never runs short. It only carries cooldowns.
  const cooldown = (): Quota => quota('rpm', resourceName(name, 'cooldown'), 1_000_000, 1);
  const shared = declared.quotas.length > 0 ? declared : { ...declared, quotas: [cooldown()] };
  const byModel = new Map<string, Resources>();
  for (const [model, options] of Object.entries(models)) {
    const what = `models[${show(checkName(model, 'models'))}]`;
    const own = parse(space, `${name}:${model}`, checkOptions(options, LIMIT_OPTIONS, what), `${what}.`);
    const unpaused = declared.quotas.map((each) => ({ ...each, pauses: false }));
    byModel.set(model, {
      quotas: own.quotas.length > 0 ? [...own.quotas, ...unpaused] : shared.quotas,
      pools: [...own.pools, ...shared.pools],
      budgets: [...own.budgets, ...shared.budgets],
    });
  }
  return (model) => findEntry(byModel, model) ?? shared;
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
  return { option, name, settings: { unitsLimit, windowSeconds, mode: 'TOKEN_BUCKET' }, pauses: true };
}

function resourceName(prefix: string, suffix: string): string {
  return checkName(`${prefix}:${suffix}`, `Meter: its name followed by ':${suffix}'`);
}
