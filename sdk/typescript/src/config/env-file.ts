/**
 * Reads `./.runstate/env`, in which `runstate up` records how to reach its local cluster.
 *
 * The file also holds the operator key. Only the client's variables are returned, and none enters the environment.
 */

import { readFileSync } from 'node:fs';
import { parseEnv } from 'node:util';
import { ConfigError } from '../errors.js';

export const ENV_FILE = '.runstate/env';

const CLIENT_VARIABLE = /^RUNSTATE_(API_KEY|SPACE_ID|ENDPOINTS|BASE_URL|CA_FILE|DISCOVER_NODES)$/;

/** Returns the client's variables, or `undefined` if there is no file. Throws `ConfigError` if it is unreadable. */
export function readEnvFile(): Record<string, string | undefined> | undefined {
  let text: string;
  try {
    text = new TextDecoder('utf-8', { fatal: true }).decode(readFileSync(ENV_FILE));
  } catch (error) {
    const { code, message } = error as NodeJS.ErrnoException;
    if (code === 'ENOENT' || code === 'ENOTDIR') return undefined;
    if (code === 'ERR_ENCODING_INVALID_ENCODED_DATA') {
      throw new ConfigError(`failed to read ${ENV_FILE}: it is not UTF-8 text. Save it as UTF-8.`);
    }
    throw new ConfigError(
      `failed to read ${ENV_FILE}: ${message}. Fix the file, or export the variables that \`runstate up\` prints.`,
    );
  }
  const variables = Object.entries(parseEnv(text));
  return Object.fromEntries(variables.filter(([name, value]) => CLIENT_VARIABLE.test(name) && value !== ''));
}
