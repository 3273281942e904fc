/**
 * Validates and declares the quotas, pools, budgets and queues that verbs use.
 *
 * A declaration creates the resource or checks its settings. If an update has replaced the declared values, the program
 * keeps running under the cluster's, with one warning. Values that the resource never had are a conflict.
 */

import { checkCount, show } from '../../config/arguments.js';
import { delayMs, type Duration, durationMs, type Per, windowSeconds } from '../../config/durations.js';
import { AuthError, ConfigError, ConflictError, NotFoundError } from '../../errors.js';
import type { Space } from '../session/space.js';
import { compareSettings, IMMUTABLE } from './differences.js';
import {
  getByName,
  type Kind,
  putByName,
  type QuotaMode,
  type ResourceOf,
  type SettingsOf,
  withCurrent,
} from './lookup.js';
import { update } from './resource-settings.js';

const AGENT_ATTEMPTS = 10; // with the default backoff, they outlast an outage of at least four minutes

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
