/**
 * Reads `./.runstate/env`, in which `runstate up` records how to reach its local cluster.
 *
 * The file also holds the operator key. Only the client's variables are returned, and none enters the environment.
 */

import { readFileSync } from 'node:fs';
import { ConfigError } from './errors.js';

export const ENV_FILE = '.runstate/env';

const ASSIGNMENT =
  /^\s*(?:export\s+)?(RUNSTATE_(?:API_KEY|SPACE_ID|ENDPOINTS|BASE_URL|CA_FILE|DISCOVER_NODES))\s*=\s*(.*)/;
const WORD_PART = /'([^']*)'|"((?:[^"\\]|\\.)*)"|([^\s'"#]+)/gy;

/** Returns the client's variables, or `undefined` if there is no file. Throws `ConfigError` if it is unreadable. */
export function readEnvFile(): Record<string, string | undefined> | undefined {
  let data: Buffer;
  try {
    data = readFileSync(ENV_FILE);
  } catch (error) {
    const { code, message } = error as NodeJS.ErrnoException;
    if (code === 'ENOENT' || code === 'ENOTDIR') return undefined;
    throw new ConfigError(
      `failed to read ${ENV_FILE}: ${message}. Fix the file, or export the variables that \`runstate up\` prints.`,
    );
  }
  if (data[0] === 0xfe && data[1] === 0xff && data.length % 2 === 0) data.swap16();
  const text = data.toString(data[0] === 0xff && data[1] === 0xfe ? 'utf16le' : 'utf8'); // PowerShell writes UTF-16
  if (text.includes('\0')) {
    throw new ConfigError(
      `failed to read ${ENV_FILE}: it is UTF-32, or UTF-16 without a byte order mark. Save it as UTF-8.`,
    );
  }
  const assignments = text.split(/\r?\n/).map((line) => ASSIGNMENT.exec(line));
  return Object.fromEntries(
    assignments.flatMap((match) => (match ? [[match[1]!, unquote(match[2]!) || undefined]] : [])),
  );
}

/** Removes a value's shell quotes and a comment after it. */
function unquote(value: string): string {
  if (!/^['"]/.test(value)) return value.split(/(?:^|\s)#/)[0]!.trim();
  const parts = [...value.matchAll(WORD_PART)];
  return parts
    .map(([, single, double, bare]) => single ?? double?.replace(/\\(["\\])/g, '$1') ?? bare)
    .join('')
    .trim();
}
