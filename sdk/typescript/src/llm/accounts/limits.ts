/** The quotas, pools and budgets behind a meter's options. Python's meter uses the same names and settings. */

import { checkCount, checkName, checkOptions, show } from '../../config/arguments.js';
import { checkAtServe, declare } from '../../core/resources/declarations.js';
import type { Named } from '../../core/resources/lookup.js';
import { now, timings } from '../../core/runtime/clock.js';
import { isPlainObject } from '../../core/runtime/json.js';
import { type Amount, formatAmount, minorUnit, parseAmount } from '../../core/runtime/money.js';
import type { Space } from '../../core/session/space.js';
import type { Wire } from '../../core/transport/routes.js';
import { AuthError, ConfigError } from '../../errors.js';
import { budgetFields, type OptionalBudget, parseBudget } from '../../limits/budget-settings.js';
import { noteDeclared } from '../../runs/spending.js';
import type { TokenEstimate } from '../estimates.js';
import { findEntry } from '../models.js';
import type { Demand } from '../usage.js';
import { ALL_PAUSES, keysFor, type Pause } from './pauses.js';

// A hold waits for the first quota that is short, so the narrowest come first.
const QUOTAS = { outputTpm: 'output_tpm', inputTpm: 'input_tpm', tpm: 'tpm', rpm: 'rpm' } as const;
const QUOTA_ORDER = Object.keys(QUOTAS) as (keyof typeof QUOTAS)[];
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

/** The resources of one meter, by model: those that it declares, and those that were stored at its last `refresh`. */
export class Limits {
  /** Whether the meter's options name a budget for any call. */
  readonly declaresBudget: boolean;
  /** Whether it has empty `budgets` and no other budget, and so charges nothing. */
  readonly omitsOnPurpose: boolean;
  readonly #name: string;
  readonly #shared: Resources;
  readonly #byModel = new Map<string, Resources>();
  readonly #declaredNames: string[] = [];
  #stored: StoredLimits | undefined;
  #storedShared = noResources();
  #storedByModel = new Map<string, Resources>();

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
    const shared = (this.#shared = parse(name, limits, ''));
    this.#name = name;
    shared.budgets = checkBudgets([...parseBudgets(budgets === undefined ? {} : budgets), ...shared.budgets]);
    for (const [model, options] of Object.entries(models)) {
      const what = `models[${show(checkName(model, 'models'))}]`;
      const own = parse(`${name}:${model}`, checkOptions(options, LIMIT_OPTIONS, what), `${what}.`);
      checkBudgets([...own.budgets, ...shared.budgets]);
      this.#byModel.set(model, own);
    }
    const declared = [shared, ...this.#byModel.values()];
    this.declaresBudget = declared.some((resources) => resources.budgets.length > 0);
    this.omitsOnPurpose = budgets !== undefined && !this.declaresBudget;
    for (const { quotas, pools, budgets } of declared) {
      for (const quota of quotas) checkAtServe(space, 'allowances', quota.name, quota.settings);
      for (const pool of pools) checkAtServe(space, 'permits', pool.name, pool.settings);
      for (const budget of budgets) {
        checkAtServe(space, 'budgets', budget.name, budget.settings);
        noteDeclared(budget.name, budget.settings);
      }
      this.#declaredNames.push(...[...quotas, ...pools, ...budgets].map((each) => each.name));
    }
  }

  /** Adds the limits that are stored under the meter's name. */
  async refresh(space: Space, signal?: AbortSignal): Promise<void> {
    const stored = await readStored(space, this.#name, this.#declaredNames, signal);
    if (stored === this.#stored) return;
    this.#stored = stored;
    this.#storedByModel = parseStored(
      this.#name,
      this.omitsOnPurpose ? { ...stored.names, budgets: [] } : stored.names,
    );
    this.#storedShared = this.#storedByModel.get('') ?? noResources();
    this.#storedByModel.delete('');
  }

  /** Returns the limits of a call of this model. Throws `ConfigError` if it has too many budgets. */
  of(model: string): Resources {
    const declared = findEntry(this.#byModel, model) ?? noResources();
    const own = withStored(declared, findEntry(this.#storedByModel, model), this.#shared);
    const shared = withStored(this.#shared, this.#storedShared, declared);
    const unpaused = (): Quota[] => shared.quotas.map((each) => ({ ...each, pauses: [] }));
    return {
      quotas: own.quotas.length > 0 ? [...own.quotas, ...unpaused()] : shared.quotas,
      pools: [...own.pools, ...shared.pools],
      budgets: checkBudgets([...own.budgets, ...shared.budgets]),
    };
  }

  /** Returns whether a call of this model is charged money. */
  hasBudget(model: string): boolean {
    return this.of(model).budgets.length > 0;
  }

  /** Whether any call is charged money. */
  get hasAnyBudget(): boolean {
    return this.declaresBudget || (!this.omitsOnPurpose && Boolean(this.#stored?.names.budgets.length));
  }

  /** Whether the cluster stores a limit under the meter's name that its options lack. */
  get hasOmitted(): boolean {
    const stored = Object.values(this.#stored?.names ?? {}).flat();
    return stored.some((name) => !this.#declaredNames.includes(name));
  }

  /** Whether any model has a limit of its own. */
  get hasModelLimits(): boolean {
    const own = [...this.#byModel.values(), ...this.#storedByModel.values()];
    return own.some(({ quotas, pools, budgets }) => quotas.length + pools.length + budgets.length > 0);
  }

  /** Returns the resources that a call with these limits acquires. Throws `ConfigError` if they do not suit a meter. */
  async resolve(
    space: Space,
    demand: Demand,
    signal: AbortSignal | undefined,
    resources = this.of(demand.model),
  ): Promise<Resources> {
    for (const { name, settings } of resources.budgets.filter((each) => each.settings.currency === undefined)) {
      const { currency } = await declare(space, 'budgets', name, settings, signal);
      if (currency !== 'USD') {
        throw new ConfigError(`budgets: '${name}' is in ${currency}, but a meter charges dollars; use a budget in USD`);
      }
    }
    const quotas =
      resources.quotas.length > 0 ? resources.quotas : [{ ...cooldownQuota(SHARED_COOLDOWN), key: this.#name }];
    if (demand.server === undefined) return { ...resources, quotas };
    const hasOwnQuota = [this.#byModel, this.#storedByModel].some(
      (each) => findEntry(each, demand.model)?.quotas.length,
    );
    const keys = await this.#pauseKeys(space, demand, hasOwnQuota, signal);
    if (keys.length === 0 || quotas.length + keys.length > QUOTAS_PER_HOLD) return { ...resources, quotas };
    return { ...resources, quotas: [...quotas.map((each) => ({ ...each, pauses: [] })), ...keys] };
  }

  /** Returns the keys that carry a call's pauses, or none if the API key may not create their quotas. */
  async #pauseKeys(space: Space, demand: Demand, hasOwnQuota: boolean, signal?: AbortSignal): Promise<Quota[]> {
    const hasQuota = this.#shared.quotas.length + this.#storedShared.quotas.length > 0;
    const keys = keysFor(hasQuota ? this.#name : `${this.#name}:cooldown`, space.id, demand, hasOwnQuota).map(
      (key) => ({
        ...cooldownQuota(key.name),
        ...key,
      }),
    );
    for (const key of keys) {
      if (!(await canDeclare(space, key, signal))) return [];
    }
    return keys;
  }
}

function noResources(): Resources {
  return { quotas: [], pools: [], budgets: [] };
}

/** Returns the declared resources, with the stored ones that neither they nor the call's `others` have. */
function withStored(declared: Resources, stored: Resources | undefined, others: Resources): Resources {
  if (stored === undefined) return declared;
  const omitted = <T extends { name: string }>(limits: T[], ...known: T[][]): T[] =>
    limits.filter(({ name }) => !known.flat().some((each) => each.name === name));
  const quotas = [...declared.quotas, ...omitted(stored.quotas, declared.quotas)];
  return {
    quotas: quotas.sort((a, b) => QUOTA_ORDER.indexOf(a.option) - QUOTA_ORDER.indexOf(b.option)),
    pools: [...declared.pools, ...omitted(stored.pools, declared.pools)],
    budgets: [...declared.budgets, ...omitted(stored.budgets, declared.budgets, others.budgets)],
  };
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

/** Returns the units that a call with these tokens takes from a quota. */
export function unitsOf({ option }: Pick<Quota, 'option'>, { inputTokens, outputTokens }: TokenEstimate): number {
  return { rpm: 1, tpm: inputTokens + outputTokens, inputTpm: inputTokens, outputTpm: outputTokens }[option];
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

// ------------------------------------------------------------------ the meter's options

/** `where` precedes the name of an option in error messages. */
function parse(prefix: string, limits: MeterLimits, where: string): Resources {
  const resources = noResources();
  for (const option of QUOTA_ORDER) {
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
    const settings = budgetFields({ limit: wholeCents(budget, `${where}budget`) });
    resources.budgets.push({ name: checkName(prefix, 'Meter'), settings });
  }
  return resources;
}

function parseBudgets(budgets: Readonly<Record<string, Amount | MeterBudget>>): Named<'budgets'>[] {
  if (!isPlainObject(budgets)) {
    throw new ConfigError(`budgets: must be an object that maps each name to a budget, not ${show(budgets)}`);
  }
  return Object.entries(budgets).map(([name, value]) => {
    const what = `budgets[${show(checkName(name, 'budgets'))}]`;
    const options =
      typeof value === 'object' ? checkOptions(value, ['limit', 'per', 'by', 'warnAt'], what) : { limit: value };
    const isEmpty = typeof value === 'object' && value.limit === undefined;
    const limit = isEmpty ? undefined : wholeCents(options.limit!, `${what}: limit`);
    return { name, settings: parseBudget({ ...options, limit }, what) };
  });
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

function resourceName(prefix: string, suffix: string): string {
  return checkName(`${prefix}:${suffix}`, `Meter: its name followed by ':${suffix}'`);
}

// ------------------------------------------------------------------ stored limits

class StoredLimits {
  readonly readAt = now();

  constructor(readonly names: Wire<'LimitNames'>) {}
}

/**
 * Returns a recent list of the limits under a meter's name, which the meter applies even if it omits them.
 *
 * Only meters that declare the same limits share a list, because one that was read for another meter may be older than
 * the limits which that meter has created.
 */
async function readStored(
  space: Space,
  name: string,
  declared: readonly string[],
  signal: AbortSignal | undefined,
): Promise<StoredLimits> {
  const read = async (): Promise<StoredLimits> =>
    new StoredLimits(await space.call('GET /limits', { query: { name } }));
  const key = ['stored limits', name, declared];
  const stored = await space.cached(key, read, signal);
  if (now() - stored.readAt < timings.storedLimitsMs) return stored;
  space.connection.cache.discard((value) => value === stored);
  return space.cached(key, read, signal);
}

/** Makes the next calls read their lists again, because a limit may have been deleted. */
export function forgetStored(space: Space): void {
  space.connection.cache.discard((value) => value instanceof StoredLimits);
}

/** Returns the stored limits by model. Those of all models are under ''. */
function parseStored(meter: string, names: StoredLimits['names']): Map<string, Resources> {
  const found = new Map<string, Resources>();
  const of = (model: string): Resources => found.getOrInsertComputed(model, noResources);
  const modelOf = (name: string, suffix: string): string => name.slice(meter.length + 1, -suffix.length);
  for (const name of names.budgets) of(name.slice(meter.length + 1)).budgets.push({ name, settings: {} });
  const ending = (all: string[], suffix: string): string[] =>
    all.filter((name) => name.endsWith(suffix) && name !== meter);
  for (const name of ending(names.permits, ':concurrency'))
    of(modelOf(name, ':concurrency')).pools.push({ name, settings: {} });
  for (const option of QUOTA_ORDER) {
    const suffix = `:${QUOTAS[option]}`;
    for (const name of ending(names.allowances, suffix)) {
      of(modelOf(name, suffix)).quotas.push({ option, name, settings: {}, pauses: ALL_PAUSES });
    }
  }
  return found;
}
