/** Validates and declares the quotas, pools, budgets and queues that verbs use. */

import {
  checkCount,
  checkName,
  checkOptions,
  type Duration,
  durationMs,
  type Per,
  show,
  windowSeconds,
} from '../arguments.js';
import { ConfigError, ConflictError } from '../errors.js';
import type { BudgetDeclaration } from '../handles/budgets.js';
import type { QuotaMode } from '../handles/quotas.js';
import { isPlainObject } from '../json.js';
import { LEASE_SECONDS } from '../operations/acquire.js';
import { budgetSettings } from '../operations/budgets.js';
import { getByName, type Kind, type ResourceOf, type SettingsOf } from '../operations/lookup.js';
import type { Space } from '../session/space.js';

/** With `max` and `per`, the quota is created if it does not exist. Without them, it must exist. */
export interface LimitDeclaration {
  /** The number of units per window. */
  max?: number | undefined;
  /** The window: `'second'`, `'minute'`, `'hour'`, `'day'`, or a duration in whole seconds such as `'10s'`. */
  per?: Per | undefined;
  /** How the window is counted. By default, a new quota is `FIXED` and an existing one may have any mode. */
  mode?: QuotaMode | undefined;
}

export interface SlotsDeclaration {
  /** The pool's capacity. With it, the pool is created if it does not exist. Without it, the pool must exist. */
  max?: number | undefined;
}

/** With `limit`, the budget is created if it does not exist. Without it, the budget must exist. */
export type OptionalBudget = { [K in keyof BudgetDeclaration]?: BudgetDeclaration[K] | undefined };

/** The resources of a space, by name. Empty settings only check that a resource exists. */
export interface SetupOptions {
  limits?: Record<string, LimitDeclaration> | undefined;
  slots?: Record<string, SlotsDeclaration> | undefined;
  budgets?: Record<string, OptionalBudget> | undefined;
}

// For each kind: its name in messages, and the option that sets each request field.
const TERMS: Record<Kind, [string, Record<string, string>]> = {
  allowances: ['limit', { unitsLimit: 'max', windowSeconds: 'per', mode: 'mode' }],
  permits: ['pool', { units: 'max' }],
  budgets: ['budget', { limitMinor: 'limit', currency: 'currency', scale: 'scale' }],
  mailboxes: ['queue', { maxAttempts: 'attempts', requirements: 'slots, limit or budget' }],
};
const MODES: readonly QuotaMode[] = ['FIXED', 'SLIDING', 'TOKEN_BUCKET'];

export function limitSettings({ max, per, mode }: LimitDeclaration): SettingsOf<'allowances'> {
  if (max === undefined && per === undefined && mode === undefined) return {};
  if (max === undefined || per === undefined) {
    throw new ConfigError("declaring a limit requires both max and per, such as { max: 60, per: 'minute' }");
  }
  if (mode !== undefined && !MODES.includes(mode)) {
    throw new ConfigError(`mode: must be one of ${MODES.join(', ')}, not ${show(mode)}`);
  }
  return { unitsLimit: checkCount(max, 'max'), windowSeconds: windowSeconds(per), mode };
}

export function slotsSettings({ max }: SlotsDeclaration): SettingsOf<'permits'> {
  return max === undefined ? {} : { units: checkCount(max, 'max') };
}

export function declaredBudget(space: Space, { limit, currency, scale }: OptionalBudget): SettingsOf<'budgets'> {
  if (limit !== undefined) {
    const settings = budgetSettings(space, limit, currency, scale);
    if (settings.limitMinor === '0') throw new ConfigError('limit: must be more than 0, or no call could start');
    return settings;
  }
  if (currency === undefined && scale === undefined) return {};
  throw new ConfigError('currency and scale require limit; add it to declare the budget, or remove them');
}

/** Converts a verb's `lease` option to whole seconds. */
export function leaseSeconds(lease: Duration = LEASE_SECONDS): number {
  const seconds = Math.round(durationMs(lease, 'lease') / 1000);
  if (seconds >= 5 && seconds <= 600) return seconds;
  throw new ConfigError(
    `lease: must be from 5 seconds to 10 minutes, not ${show(lease)}. ` +
      'Longer work needs no longer lease, because the client renews it.',
  );
}

/** Creates or looks up a resource. The server reports a conflict in HTTP field names, so this adds the option names. */
export async function declare<K extends Kind>(
  space: Space,
  kind: K,
  name: string,
  settings: SettingsOf<K>,
  signal?: AbortSignal,
): Promise<ResourceOf<K>> {
  try {
    return await getByName(space, kind, name, { settings, signal });
  } catch (error) {
    if (!(error instanceof ConflictError && Array.isArray(error.details.differs))) throw error;
    const [noun, options] = TERMS[kind];
    const differing = (error.details.differs as string[]).map((field) => options[field] ?? field).join(' and ');
    throw new ConflictError(`failed to declare ${noun} '${name}' with this ${differing}: ${error.message}`, error);
  }
}

export async function setup(space: Space, options: SetupOptions): Promise<void> {
  checkOptions(options, ['limits', 'slots', 'budgets'], 'setup');
  const parse = <K extends Kind, D>(
    kind: K,
    group: keyof SetupOptions,
    declarations: Record<string, D> | undefined,
    read: (declaration: D) => SettingsOf<K>,
  ): (() => Promise<unknown>)[] => {
    if (declarations !== undefined && !isPlainObject(declarations)) {
      throw new ConfigError(`${group}: must be an object that maps names to settings, not ${show(declarations)}`);
    }
    return Object.entries(declarations ?? {}).map(([name, declaration]) => {
      try {
        const settings = read(declaration);
        checkName(name, 'name');
        return () => declare(space, kind, name, settings);
      } catch (cause) {
        throw new ConfigError(`${group}['${name}']: ${(cause as Error).message}`, { cause });
      }
    });
  };
  // All settings are validated before the first request.
  const declarations = [
    ...parse('allowances', 'limits', options.limits, (each) =>
      limitSettings(checkOptions(each, ['max', 'per', 'mode'], 'setup')),
    ),
    ...parse('permits', 'slots', options.slots, (each) => slotsSettings(checkOptions(each, ['max'], 'setup'))),
    ...parse('budgets', 'budgets', options.budgets, (each) =>
      declaredBudget(space, checkOptions(each, ['limit', 'currency', 'scale'], 'setup')),
    ),
  ];
  await Promise.all(declarations.map((send) => send()));
}
