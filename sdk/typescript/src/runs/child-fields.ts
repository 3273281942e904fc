/** Validates the key and the tags of a child run, for both handles and verbs. */

import { show } from '../config/arguments.js';
import { checkKey } from '../core/resources/limit-keys.js';
import { isPlainObject } from '../core/runtime/json.js';
import { ConfigError } from '../errors.js';

const TAGS_MAX = 8;
const TAG_NAME = /^[\w.-]{1,64}$/;
const TAG_VALUE = /^.{1,128}$/su;

export interface ChildIdentity {
  /** Identifies a child among those of its parent. The key gives the same run, even an ended one, until it is purged. */
  key?: string | undefined;
  /** Up to 8 short strings that filter runs and group spending. They cannot change, and descendants inherit them. */
  tags?: Readonly<Record<string, string>> | undefined;
}

export interface ChildFields {
  key: string | undefined;
  tags: Record<string, string> | undefined;
}

/** Validates a key and tags, and returns them as request fields. */
export function childFields({ key, tags = {} }: ChildIdentity): ChildFields {
  if (!isPlainObject(tags) || Object.keys(tags).length > TAGS_MAX) {
    const example = "{ customer: 'acme' }";
    throw new ConfigError(
      `tags: must be an object of up to ${TAGS_MAX} strings, such as ${example}, not ${show(tags)}`,
    );
  }
  for (const [name, value] of Object.entries(tags)) {
    if (!TAG_NAME.test(name)) {
      throw new ConfigError(`tags: a name must have 1 to 64 letters, digits, '_', '.' or '-', not ${show(name)}`);
    }
    if (typeof value !== 'string' || !TAG_VALUE.test(value)) {
      throw new ConfigError(`tags.${name}: must be a string of 1 to 128 characters, not ${show(value)}`);
    }
  }
  return {
    key: key === undefined ? undefined : checkKey(key),
    tags: Object.keys(tags).length === 0 ? undefined : { ...tags },
  };
}
