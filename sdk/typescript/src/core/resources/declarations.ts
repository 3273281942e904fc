/**
 * Validates and declares the quotas, pools, budgets and queues that verbs use.
 *
 * A declaration creates the resource or checks its settings. If an update has replaced the declared values, the program
 * keeps running under the cluster's, with one warning. Values that the resource never had are a conflict.
 * Messages explain a difference in the options and units of the verb.
 */

import { inspect, isDeepStrictEqual } from 'node:util';
import {
  checkCount,
  delayMs,
  type Duration,
  durationMs,
  type Per,
  show,
  windowSeconds,
} from '../../config/arguments.js';
import { AuthError, ConfigError, ConflictError, NotFoundError } from '../../errors.js';
import { formatAmount, minorToDecimal, minorUnit, parseAmount } from '../runtime/money.js';
import type { Space } from '../session/space.js';
import type { Wire } from '../transport/routes.js';
import {
  getByName,
  type Kind,
  putByName,
  type QuotaMode,
  type ResourceOf,
  type SettingsOf,
  withCurrent,
} from './lookup.js';
import { isBelowSoftLimit, NOUNS, update } from './resource-settings.js';

const AGENT_ATTEMPTS = 10; // with the default backoff, they outlast an outage of at least four minutes

/** The request fields that no update can change. */
const IMMUTABLE: readonly string[] = ['currency', 'scale', 'perRun', 'byTag'];

const SETUP_GROUPS = { allowances: 'limits', permits: 'slots', budgets: 'budgets', mailboxes: 'queues' };
const WINDOWS: Record<number, string> = { 1: 'second', 60: 'minute', 3600: 'hour', 86_400: 'day' };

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

/** A resource's current settings. `replaced` lists the request fields whose declared values an update has replaced. */
type Declared<K extends Kind> = ResourceOf<K> & { replaced?: string[] };

const MODES: readonly QuotaMode[] = ['FIXED', 'SLIDING', 'TOKEN_BUCKET'];

/** The latest declaration of each limit by a client's verbs and meters. */
const inCode = new WeakMap<Space, Map<string, { kind: Kind; name: string; settings: SettingsOf<Kind> }>>();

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

export function checkAttempts(attempts: number): number {
  return checkCount(attempts, 'attempts', 1, 100);
}

/** Converts a verb's `lease` option to whole seconds. */
export function leaseSeconds(lease: Duration | undefined): number | undefined {
  if (lease === undefined) return undefined;
  const seconds = Math.round(durationMs(lease, 'lease') / 1000);
  if (seconds >= 5 && seconds <= 600) return seconds;
  throw new ConfigError(
    `lease: must be from 5 seconds to 10 minutes, not ${show(lease)}. ` +
      'Longer work needs no longer lease, because the client renews it.',
  );
}

/** Converts a verb's `ttl` option to whole milliseconds. */
export function ttlMs(ttl: Duration | undefined): number | undefined {
  return ttl === undefined ? undefined : Math.ceil(delayMs(ttl, 'ttl'));
}

/** Like `declareNow`, but sends only a client's first declaration of these settings. */
export function declare<K extends Kind>(
  space: Space,
  kind: K,
  name: string,
  settings: SettingsOf<K>,
  signal?: AbortSignal,
): Promise<Declared<K>> {
  return space.cached([kind, name, settings], () => declareNow(space.pin(), kind, name, settings), signal);
}

/** Makes a worker of this client check a declaration before it takes a job. Sends no request. */
export function checkAtServe<K extends Kind>(space: Space, kind: K, name: string, settings: SettingsOf<K>): void {
  if (Object.values(settings).every((value) => value === undefined)) return;
  inCode.getOrInsertComputed(space, () => new Map()).set(`${kind} ${name}`, { kind, name, settings });
}

/** Throws `ConflictError` if a limit in the client's code differs from the stored one. Creates nothing. */
export async function checkDeclarations(space: Space, signal: AbortSignal): Promise<void> {
  for (const { kind, name, settings } of [...(inCode.get(space)?.values() ?? [])]) {
    if (alreadyDeclared(space, kind, name, settings) !== undefined) continue;
    try {
      await getByName(space, kind, name, signal);
      await declare(space, kind, name, settings, signal);
    } catch (error) {
      if (!(error instanceof NotFoundError)) throw error;
    }
  }
}

/** Gives an agent's queue `AGENT_ATTEMPTS`, unless it has been given another number. */
export async function declareAgentAttempts(space: Space, name: string, signal?: AbortSignal): Promise<void> {
  const send = async (): Promise<void> => {
    try {
      await putByName(space.pin(), 'mailboxes', name, { maxAttempts: AGENT_ATTEMPTS });
    } catch (error) {
      if (error instanceof ConflictError) return;
      if (!(error instanceof AuthError)) throw error;
      // A conflict takes precedence, so the queue has no number.
      space.session.warn(
        `agent '${name}' has fewer than its ${AGENT_ATTEMPTS} attempts, because this API key may not configure queues. ` +
          `Call \`runstate.setup({ queues: { '${name}': { attempts: ${AGENT_ATTEMPTS} } } })\` with a key that may.`,
      );
    }
  };
  await space.cached(['mailboxes', name, 'agent'], send, signal);
}

/** Returns the result of an earlier `declare` with these settings, if there was one. Sends no request. */
export function alreadyDeclared<K extends Kind>(
  space: Space,
  kind: K,
  name: string,
  settings: SettingsOf<K>,
): Declared<K> | undefined {
  return space.peek([kind, name, settings]) as Declared<K> | undefined;
}

/** Declares a resource and calls `use` with it. If it has been deleted, this declares it again and repeats the call. */
export function withDeclared<K extends Kind, T>(
  space: Space,
  kind: K,
  name: string,
  settings: SettingsOf<K>,
  signal: AbortSignal | undefined,
  use: (resource: ResourceOf<K>) => Promise<T>,
): Promise<T> {
  return withCurrent(space, () => declare(space, kind, name, settings, signal), use);
}

/** Creates or looks up a resource. Throws `ConflictError` if it exists and never had these settings. */
export async function declareNow<K extends Kind>(
  space: Space,
  kind: K,
  name: string,
  settings: SettingsOf<K>,
): Promise<Declared<K>> {
  try {
    return await putByName(space, kind, name, settings);
  } catch (error) {
    if (!isDifference(error)) throw error;
    const { earlier, differs } = error.details;
    const found = await putByName(space, kind, name, earlier ? { ...settings, acceptEarlier: true } : undefined);
    const difference = await compareSettings(space, kind, found, settings);
    if (difference === undefined) return putByName(space, kind, name, settings); // another process has just set them
    if (!earlier) throw new ConflictError(difference.conflict, error);
    space.session.warnOnce(difference.warning, `updated ${found.id}`);
    return { ...found, replaced: differs as string[] };
  }
}

/** Creates a resource, or gives the existing one these settings. Throws `ConflictError` if an immutable one differs. */
export async function declareOrUpdate<K extends Kind>(
  space: Space,
  kind: K,
  name: string,
  settings: SettingsOf<K>,
): Promise<void> {
  try {
    await putByName(space, kind, name, settings);
  } catch (error) {
    if (!isDifference(error)) throw error;
    const found = await putByName(space, kind, name, undefined);
    const difference = await compareSettings(space, kind, found, settings);
    if (difference?.immutable) throw new ConflictError(difference.conflict, error);
    const changes = Object.entries(settings).filter(([field]) => !IMMUTABLE.includes(field));
    await update(space, kind, name, Object.fromEntries(changes) as SettingsOf<K>, found);
  }
}

function isDifference(error: unknown): error is ConflictError {
  return error instanceof ConflictError && 'differs' in error.details;
}

// --------------------------------------------------------------------- differences from a declaration

type Options = Record<string, unknown>;

interface Difference {
  /** Whether a setting differs that no update can change. */
  immutable: boolean;
  /** The message for values that an update has replaced. */
  warning: string;
  /** The message for values that the resource never had. */
  conflict: string;
}

/** Returns `undefined` if the resource has the declared settings. */
async function compareSettings<K extends Kind>(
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

  const word = shellWord(found.name);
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

/** Quotes an argument of a command that an error suggests. */
export function shellWord(text: string): string {
  return /^[\w.:/@-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}
