/** The `setup` verb: declares or updates a space's quotas, pools, budgets and queues in one place. */

import { checkName, checkOptions, show } from '../config/arguments.js';
import {
  checkAttempts,
  declareNow,
  declareOrUpdate,
  type LimitDeclaration,
  limitSettings,
  type SlotsDeclaration,
  slotsSettings,
} from '../core/resources/declarations.js';
import type { Kind, SettingsOf } from '../core/resources/lookup.js';
import { isPlainObject } from '../core/runtime/json.js';
import type { Amount } from '../core/runtime/money.js';
import type { Space } from '../core/session/space.js';
import { ConfigError } from '../errors.js';
import { type OptionalBudget, parseBudget } from './budget-settings.js';
import { Requirements, type UnitsOption } from './requirements.js';

const HOOK_KINDS = { notify: 'NOTIFY', undo: 'UNDO', none: 'NONE' } as const;

/**
 * The options of `queue` that the cluster stores.
 *
 * `slots`, `limit` and `budget` are set together: if any is given, even as `null`, the queue requires only those given.
 */
export interface QueueDeclaration {
  attempts?: number | undefined;
  slots?: UnitsOption | null | undefined;
  limit?: UnitsOption | null | undefined;
  budget?: { name: string; reserve: Amount } | null | undefined;
  /** The kind of its failure hook. */
  onFailure?: 'notify' | 'undo' | 'none' | undefined;
}

/** The resources of a space, by name. Empty settings only check that a quota, pool or budget exists. */
export interface SetupOptions {
  limits?: Record<string, LimitDeclaration> | undefined;
  slots?: Record<string, SlotsDeclaration> | undefined;
  /** A plain amount means `{ limit: amount }`. */
  budgets?: Record<string, Amount | OptionalBudget> | undefined;
  queues?: Record<string, QueueDeclaration> | undefined;
  /** Whether to change existing resources to these settings. Code that declares the earlier ones keeps running. */
  update?: boolean | undefined;
}

export async function setup(space: Space, options: SetupOptions): Promise<void> {
  const { update = false } = checkOptions(options, ['limits', 'slots', 'budgets', 'queues', 'update'], 'setup');
  if (typeof update !== 'boolean') throw new ConfigError(`update: must be true or false, not ${show(update)}`);
  const declare = <K extends Kind>(kind: K, name: string, settings: SettingsOf<K>): Promise<unknown> =>
    (update ? declareOrUpdate : declareNow)(space, kind, name, settings);

  // All settings are validated before the first request.
  const limits = parse('limits', options.limits, (each) =>
    limitSettings(checkOptions(each, ['max', 'per', 'mode'], 'setup')),
  );
  const pools = parse('slots', options.slots, (each) => slotsSettings(checkOptions(each, ['max'], 'setup')));
  const budgets = entries('budgets', options.budgets).map(
    ([name, each, what]) => [name, parseBudget(each, what)] as const,
  );
  const queues = parse('queues', options.queues, queueSettings);

  await finishAll([
    ...limits.map(([name, settings]) => declare('allowances', name, settings)),
    ...pools.map(([name, settings]) => declare('permits', name, settings)),
    ...budgets.map(([name, settings]) => declare('budgets', name, settings)),
  ]);
  // Queues may require those resources.
  await finishAll(
    queues.map(async ([name, { maxAttempts, required, onFailure }]) => {
      const requirements = required && ((await required.toWire(space, undefined)) ?? {});
      return declare('mailboxes', name, { maxAttempts, requirements, onFailure });
    }),
  );
}

function queueSettings(
  declaration: QueueDeclaration,
): Pick<SettingsOf<'mailboxes'>, 'maxAttempts' | 'onFailure'> & { required?: Requirements } {
  const { attempts, slots, limit, budget, onFailure } = checkOptions(
    declaration,
    ['attempts', 'slots', 'limit', 'budget', 'onFailure'],
    'setup',
  );
  if (onFailure !== undefined && !Object.hasOwn(HOOK_KINDS, onFailure)) {
    throw new ConfigError(`onFailure: must be 'notify', 'undo' or 'none', not ${show(onFailure)}`);
  }
  const required = { slots: slots ?? undefined, limit: limit ?? undefined, budget: budget ?? undefined };
  return {
    maxAttempts: attempts === undefined ? undefined : checkAttempts(attempts),
    onFailure: onFailure && HOOK_KINDS[onFailure],
    required: [slots, limit, budget].some((each) => each !== undefined) ? new Requirements(required) : undefined,
  };
}

/** Returns each resource's name, its declaration, and how messages refer to it. */
function entries<D>(group: string, declarations: Record<string, D> | undefined): [string, D, string][] {
  if (declarations !== undefined && !isPlainObject(declarations)) {
    throw new ConfigError(`${group}: must be an object that maps names to settings, not ${show(declarations)}`);
  }
  return Object.entries(declarations ?? {}).map(([name, declaration]) => {
    const what = `${group}['${name}']`;
    return [checkName(name, `${what}: name`), declaration, what];
  });
}

/** Returns the name and validated settings of each resource. Throws a `ConfigError` that names it. */
function parse<D, S>(
  group: string,
  declarations: Record<string, D> | undefined,
  read: (declaration: D) => S,
): [string, S][] {
  return entries(group, declarations).map(([name, declaration, what]) => {
    try {
      return [name, read(declaration)];
    } catch (cause) {
      throw new ConfigError(`${what}: ${(cause as Error).message}`, { cause });
    }
  });
}

/** Throws the first error only once all calls have ended, so that nothing changes after `setup` has returned. */
async function finishAll(calls: Promise<unknown>[]): Promise<void> {
  for (const outcome of await Promise.allSettled(calls)) if (outcome.status === 'rejected') throw outcome.reason;
}
