/** Looks up quotas, pools, budgets and queues by name. Each result is cached per client. */

import { NotFoundError } from '../errors.js';
import type { Space } from '../session/space.js';
import { type BodyOf, operation, type RequestParts, type ResponseOf } from '../transport/routes.js';

/** The collection of a resource in the HTTP API. */
export type Kind = 'allowances' | 'permits' | 'budgets' | 'mailboxes';
type ByName<K extends Kind> = `PUT /${K}/by-name/{name}`;
export type SettingsOf<K extends Kind> = BodyOf<ByName<K>>;
export type ResourceOf<K extends Kind> = ResponseOf<ByName<K>>;

/** Identifies a resource by name or by ID. */
export type ResourceRef = { name: string } | { id: string };

/**
 * Returns the server's description of a named resource.
 *
 * With `settings`, this creates the resource, or throws `ConflictError` if it exists with others. Without, it throws
 * `NotFoundError` if the resource does not exist, except that it creates a queue.
 */
export function getByName<K extends Kind>(
  space: Space,
  kind: K,
  name: string,
  { settings, signal }: { settings?: SettingsOf<K>; signal?: AbortSignal | undefined } = {},
): Promise<ResourceOf<K>> {
  const parts = { params: { name }, body: settings ?? {} } as unknown as RequestParts<ByName<K>>;
  const request = operation<ByName<K>>(`PUT /${kind}/by-name/{name}`, parts);
  return space.cached([request], async () => (await space.send<ResourceOf<K>>(request)).body, signal);
}

/** Returns the ID of an existing resource. Throws `NotFoundError`. */
export async function resolveId(space: Space, kind: Kind, ref: ResourceRef, signal?: AbortSignal): Promise<string> {
  if ('id' in ref) return ref.id;
  if (kind !== 'mailboxes') return (await getByName(space, kind, ref.name, { signal })).id;
  const find = async (): Promise<string> => {
    const found = (await space.call('GET /mailboxes', {})).mailboxes.find(({ name }) => name === ref.name);
    if (found) return found.id;
    const remedy = `create it with mailboxes.ensure('${ref.name}')`;
    throw new NotFoundError(`queue '${ref.name}' does not exist in this space; ${remedy}`, { status: 404 });
  };
  return space.cached([kind, ref.name], find, signal);
}

/** Names a resource in messages. */
export function describeRef(ref: ResourceRef): string {
  return 'id' in ref ? ref.id : `'${ref.name}'`;
}
