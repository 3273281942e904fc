/** Validates the key that selects one tenant's, host's or model's share of a quota or pool. */

import { show } from '../../config/arguments.js';
import { ConfigError } from '../../errors.js';

const KEY_CHARACTERS = 512;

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
