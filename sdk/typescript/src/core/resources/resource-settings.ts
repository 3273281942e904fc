/**
 * Updates and deletes quotas, pools, budgets and queues by name.
 *
 * A name is looked up again for each change, because another process may have replaced the resource.
 */

import { checkName } from '../../config/arguments.js';
import { ConfigError, ConflictError, ValidationError } from '../../errors.js';
import { type Amount, formatAmount, minorToDecimal, parseAmount } from '../runtime/money.js';
import type { Space } from '../session/space.js';
import type { ResponseOf, Wire } from '../transport/routes.js';
import { type Kind, mailboxIdOf, putByName, type ResourceOf, type SettingsOf, uncache } from './lookup.js';

export const NOUNS = { allowances: 'limit', permits: 'pool', budgets: 'budget', mailboxes: 'queue' } as const;

interface Updated {
  allowances: ResponseOf<'PATCH /allowances/{allowanceId}'>;
  permits: ResponseOf<'PATCH /permits/{permitId}'>;
  budgets: ResponseOf<'PATCH /budgets/{budgetId}'>;
  mailboxes: ResponseOf<'PATCH /mailboxes/{mailboxId}'>;
}

async function findId(space: Space, kind: Kind, name: string): Promise<string> {
  checkName(name, NOUNS[kind]);
  // A PUT would create a queue.
  return kind === 'mailboxes' ? mailboxIdOf(space, { name }) : (await putByName(space, kind, name, {})).id;
}

/** Changes the request fields that are defined, and returns the new settings. `found` saves the lookup. */
export async function update<K extends Kind>(
  space: Space,
  kind: K,
  name: string,
  changes: SettingsOf<K>,
  found?: ResourceOf<K>,
): Promise<Updated[K]> {
  const what = `${NOUNS[kind]} '${name}'`;
  if (Object.values(changes).every((value) => value === undefined)) {
    throw new ConfigError(`failed to update ${what}: no setting was given; pass at least one`);
  }
  const id = found?.id ?? (await findId(space, kind, name));
  if (found !== undefined && isBelowSoftLimit(found, changes)) {
    const { softLimitMinor, scale } = found as ResourceOf<'budgets'>;
    throw new ValidationError(
      `failed to lower the limit of ${what} below its warnAt of ${minorToDecimal(softLimitMinor!, scale)}. ` +
        'Pass a lower warnAt too, or 0 to remove it.',
    );
  }
  try {
    const { body } = await space.send<Updated[K]>({ method: 'PATCH', path: `/${kind}/${id}`, body: changes });
    if (kind === 'mailboxes') uncache(space, id); // jobs are sent according to the cached settings
    return body;
  } catch (error) {
    if (!(error instanceof ConflictError && 'spent' in error.details)) throw error;
    const { spent, reserved } = error.details as Record<'spent' | 'reserved', Amount>;
    const used = formatAmount(parseAmount(spent, 'spent') + parseAmount(reserved, 'reserved'));
    const remedy = 'Choose a limit of at least that amount.';
    throw new ConflictError(`failed to lower the limit of ${what}: ${used} is spent or reserved. ${remedy}`, error);
  }
}

/** Returns whether the changes lower a budget's limit below a soft limit that they keep. */
export function isBelowSoftLimit(found: object, changes: object): boolean {
  const { limitMinor, softLimitMinor } = changes as SettingsOf<'budgets'>;
  if (!limitMinor || softLimitMinor !== undefined) return false;
  return BigInt(limitMinor) < BigInt((found as ResourceOf<'budgets'>).softLimitMinor ?? 0);
}

/** Deletes a quota, pool or budget. Throws `NotFoundError`, or `ConflictError` while it is in use. */
export async function remove(space: Space, kind: Exclude<Kind, 'mailboxes'>, name: string): Promise<void> {
  const id = await findId(space, kind, name);
  await space.send({ method: 'DELETE', path: `/${kind}/${id}` });
  uncache(space, id);
}

export async function setPaused(space: Space, name: string, paused: boolean): Promise<Wire<'MailboxSettings'>> {
  const params = { mailboxId: await findId(space, 'mailboxes', name) };
  return space.call(`POST /mailboxes/{mailboxId}/${paused ? 'pause' : 'resume'}`, { params });
}
