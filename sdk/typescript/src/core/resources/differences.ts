/** Explains how a resource differs from its declaration, in the options and units of its verb. */

import { inspect, isDeepStrictEqual } from 'node:util';
import { formatAmount, minorToDecimal, minorUnit, parseAmount } from '../runtime/money.js';
import type { Space } from '../session/space.js';
import type { Wire } from '../transport/routes.js';
import { getByName, type Kind, type ResourceOf, type SettingsOf } from './lookup.js';
import { isBelowSoftLimit, NOUNS } from './resource-settings.js';

/** The request fields that no update can change. */
export const IMMUTABLE: readonly string[] = ['currency', 'scale', 'perRun', 'byTag'];

const SETUP_GROUPS = { allowances: 'limits', permits: 'slots', budgets: 'budgets', mailboxes: 'queues' };
const WINDOWS: Record<number, string> = { 1: 'second', 60: 'minute', 3600: 'hour', 86_400: 'day' };

type Options = Record<string, unknown>;

export interface Difference {
  /** Whether a setting differs that no update can change. */
  immutable: boolean;
  /** The message for values that an update has replaced. */
  warning: string;
  /** The message for values that the resource never had. */
  conflict: string;
}

/** Returns `undefined` if the resource has the declared settings. */
export async function compareSettings<K extends Kind>(
  space: Space,
  kind: K,
  found: ResourceOf<K>,
  settings: SettingsOf<K>,
): Promise<Difference | undefined> {
  const [current, declared] = [await asOptions(space, kind, found), await asOptions(space, kind, settings)];
  const names = Object.keys(declared).filter((name) => !isDeepStrictEqual(declared[name], current[name]));
  if (names.length === 0) return undefined;
  const list = (options: Options): string => names.map((name) => `${name}: ${literal(options[name])}`).join(', ');
  const what = `${NOUNS[kind]} '${found.name}'`;
  const immutable = immutableOptions(names, current, declared);
  const also = isBelowSoftLimit(found, settings) ? { warnAt: 0 } : {}; // the update would fail without it
  const wanted: Options = { ...declared, ...also };

  const word = /^[\w.:/@-]+$/.test(found.name) ? found.name : `'${found.name.replaceAll("'", "'\\''")}'`;
  const call = `setup(${literal({ [SETUP_GROUPS[kind]]: { [found.name]: wanted }, update: true })})`;
  const flags = [...names, ...Object.keys(also)]
    .map((name) => `--${name === 'warnAt' ? 'warn-at' : name} ${String(wanted[name])}`)
    .join(' ');
  const command =
    kind === 'mailboxes' || names.includes('mode') ? '' : ` or run \`runstate limits set ${word} ${flags}\``;
  const remedy = immutable
    ? `A budget's ${immutable} cannot be changed. Declare the existing values, use another name, or delete the ` +
      `budget and its record of spending with \`runstate limits delete ${word} --kind budget\`.`
    : `To change it, call \`${call}\`${command}.`;
  return {
    immutable: immutable !== undefined,
    warning:
      `${what} was updated to { ${list(current)} }, but this program declares { ${list(declared)} }. ` +
      'The updated settings apply. Change the program to match them.',
    conflict: `${what} already exists with { ${list(current)} }, not { ${list(declared)} }. ${remedy}`,
  };
}

/** Names the differing options that no update can change, if there are any. */
function immutableOptions(names: string[], current: Options, declared: Options): string | undefined {
  if (names.includes('currency') || names.includes('scale')) return 'currency and scale';
  const perRun = names.includes('per') && [current.per, declared.per].includes('run');
  return perRun || names.includes('by') ? "per: 'run' and by" : undefined;
}

function literal(value: unknown): string {
  return inspect(value, { depth: null, breakLength: Infinity, compact: Infinity });
}

/** Converts the settings in a request or response to the options of a verb. */
async function asOptions(space: Space, kind: Kind, fields: object): Promise<Options> {
  if (kind === 'allowances') {
    const { unitsLimit, windowSeconds, mode } = fields as Wire<'AllowanceSettings'>;
    return { max: unitsLimit, per: WINDOWS[windowSeconds] ?? `${windowSeconds}s`, ...(mode && { mode }) };
  }
  if (kind === 'permits') return { max: (fields as Wire<'PoolDeclared'>).units };
  if (kind === 'budgets') {
    const { limitMinor, perRun, resetEvery, byTag, softLimitMinor, currency, scale } = fields as SettingsOf<'budgets'>;
    const major = (minor?: string | null): number | string => amount(BigInt(minor ?? 0) * minorUnit(scale!));
    const per = perRun ? 'run' : resetEvery?.toLowerCase();
    return {
      limit: major(limitMinor),
      ...(per && { per }),
      ...(byTag && { by: byTag }),
      ...(softLimitMinor !== undefined && { warnAt: major(softLimitMinor) }),
      currency,
      scale,
    };
  }
  const { maxAttempts, requirements, onFailure } = fields as SettingsOf<'mailboxes'>;
  const plain = {
    ...(maxAttempts !== undefined && { attempts: maxAttempts }),
    ...(onFailure && { onFailure: onFailure.toLowerCase() }),
  };
  if (requirements === undefined) return plain;
  const { pools, quotas, budgets } = requirements ?? {};
  const reserves = (budgets ?? []).map(async (each) => {
    const reserve =
      each.reserve ?? minorToDecimal(each.reserveMinor!, (await getByName(space, 'budgets', each.name)).scale);
    return { name: each.name, reserve: amount(parseAmount(reserve, 'reserve')) };
  });
  return {
    ...plain,
    slots: only(pools?.map(units)),
    limit: only(quotas?.map(units)),
    budget: only(await Promise.all(reserves)),
  };
}

function amount(value: bigint): number | string {
  const text = formatAmount(value);
  return String(Number(text)) === text ? Number(text) : text;
}

function units({ name, units = 1 }: { name: string; units?: number }): unknown {
  return units === 1 ? name : { name, units };
}

/** Returns `null`, the only value, or the whole list if another client declared several. */
function only(values: unknown[] = []): unknown {
  return values.length > 1 ? values : (values[0] ?? null);
}
