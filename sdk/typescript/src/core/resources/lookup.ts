/**
 * Looks up quotas, pools, budgets and queues by name. Each result is cached per client.
 *
 * A quota, pool or budget can be deleted, and its name can then belong to a new ID. Requests for a cached ID therefore
 * go through `withCurrent`, which costs nothing until one fails.
 */

import { show } from '../../config/arguments.js';
import { ConfigError, NotFoundError } from '../../errors.js';
import type { Space } from '../session/space.js';
import { type BodyOf, operation, type RequestParts, type ResponseOf, type Wire } from '../transport/routes.js';

const KEY_CHARACTERS = 512;

/** The collection of a resource in the HTTP API. */
export type Kind = 'allowances' | 'permits' | 'budgets' | 'mailboxes';
type ByName<K extends Kind> = `PUT /${K}/by-name/{name}`;
export type SettingsOf<K extends Kind> = BodyOf<ByName<K>> & object;
export type ResourceOf<K extends Kind> = ResponseOf<ByName<K>>;

/** Identifies a resource by name or by ID. */
export type ResourceRef = { name: string } | { id: string };

/**
 * Returns the server's description of a named resource, without using the cache.
 *
 * With `settings`, this creates the resource, or throws `ConflictError` if it exists with others. Without, it throws
 * `NotFoundError` if the resource does not exist, except that it creates a queue.
 */
export async function putByName<K extends Kind>(
  space: Space,
  kind: K,
  name: string,
  settings: SettingsOf<K> | undefined,
): Promise<ResourceOf<K>> {
  if (settings && 'resetEvery' in settings && settings.resetEvery === 'NEVER') {
    settings = { ...settings, perRun: false }; // a budget per run never resets either, but is another cap
  }
  const parts = { params: { name }, body: settings ?? {} } as unknown as RequestParts<ByName<K>>;
  return (await space.send<ResourceOf<K>>(operation<ByName<K>>(`PUT /${kind}/by-name/{name}`, parts))).body;
}

/** Returns a cached resource, whose changeable settings may be outdated. Throws `NotFoundError`. */
export function getByName<K extends Kind>(
  space: Space,
  kind: K,
  name: string,
  signal?: AbortSignal,
): Promise<ResourceOf<K>> {
  return space.cached([kind, name, {}], () => putByName(space, kind, name, undefined), signal);
}

/** Removes every cached lookup and declaration of a resource. */
export function uncache(space: Space, id: string): void {
  space.connection.cache.discard((value) => (value as { id?: string } | undefined)?.id === id);
}

/** Calls `use` with the cached resource that `resolve` returns, and again with its successor if it was deleted. */
export async function withCurrent<R extends { id: string }, T>(
  space: Space,
  resolve: () => Promise<R>,
  use: (resource: R) => Promise<T>,
): Promise<T> {
  for (let resource = await resolve(); ;) {
    try {
      return await use(resource);
    } catch (error) {
      if (!(error instanceof NotFoundError)) throw error;
      const staleId = resource.id;
      uncache(space, staleId);
      resource = await resolve();
      if (resource.id === staleId) throw error; // something else was not found, such as the run
    }
  }
}

/** Calls `use` with the budget that has this name now. */
export function withBudget<T>(
  space: Space,
  name: string,
  signal: AbortSignal | undefined,
  use: (budget: ResourceOf<'budgets'>) => Promise<T>,
): Promise<T> {
  return withCurrent(space, () => getByName(space, 'budgets', name, signal), use);
}

/** Calls `use` with the ID of a quota or pool. A reference by name follows the name to a new resource. */
export function withId<T>(
  space: Space,
  kind: 'allowances' | 'permits',
  ref: ResourceRef,
  signal: AbortSignal | undefined,
  use: (id: string) => Promise<T>,
): Promise<T> {
  if ('id' in ref) return use(ref.id);
  return withCurrent(
    space,
    () => getByName(space, kind, ref.name, signal),
    ({ id }) => use(id),
  );
}

/** Returns the ID of an existing queue. Throws `NotFoundError`. */
export async function mailboxIdOf(space: Space, ref: ResourceRef, signal?: AbortSignal): Promise<string> {
  if ('id' in ref) return ref.id;
  const find = async (): Promise<string> => {
    const found = (await space.call('GET /mailboxes', {})).mailboxes.find(({ name }) => name === ref.name);
    if (found) return found.id;
    const remedy = `create it with mailboxes.ensure('${ref.name}')`;
    throw new NotFoundError(`queue '${ref.name}' does not exist in this space; ${remedy}`, { status: 404 });
  };
  return space.cached(['mailboxes', ref.name], find, signal);
}

/** Names a resource in messages. */
export function describeRef(ref: ResourceRef): string {
  return 'id' in ref ? ref.id : `'${ref.name}'`;
}

/** Consecutive windows, a sliding window, or continuous refill. */
export type QuotaMode = Wire<'AllowanceSettings'>['mode'];

export type BudgetFields = Wire<'BudgetsDeclareRequest'>;

export type Budget = Wire<'BudgetSettings'>;

/** Returns whether the budget keeps a total for each run, or for each value of a tag. */
export function isSplit({ perRun, byTag }: Budget): boolean {
  return Boolean(perRun || byTag);
}

export interface Named<K extends Kind> {
  name: string;
  settings: SettingsOf<K>;
}

// --------------------------------------------------------------------- the keys of a quota or pool

/** A string of 1 to 512 characters, or an integer, which stands for its decimal form. */
export type LimitKey = string | number | bigint;

export interface Keyed {
  /** Gives this key its own usage and wait queue, with the resource's settings. */
  key?: LimitKey;
}

export function checkKey(key: unknown): string {
  if (typeof key === 'bigint' || Number.isSafeInteger(key)) return String(key);
  if (typeof key === 'string' && key !== '' && [...key].length <= KEY_CHARACTERS) return key;
  throw new ConfigError(`key: must be a string of 1 to ${KEY_CHARACTERS} characters or an integer, not ${show(key)}`);
}

/** Returns the `key` option. An explicit `undefined` is rejected, or a missing tenant ID would select the shared limit. */
export function keyOption(options: Keyed): string | undefined {
  return 'key' in options ? checkKey(options.key) : undefined;
}

/** Names a key of a resource in messages. */
export function withKey(label: string, key: string | undefined): string {
  return key === undefined ? label : `${label} (key ${show(key)})`;
}
