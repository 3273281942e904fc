/** Checks the inputs and results that the cluster stores. */

import { ConfigError, ResultTooLargeError } from '../errors.js';
import { NotJson, parse, stringify } from '../json.js';
import { describeError } from '../runtime/log.js';

const PAYLOAD_BYTES = 65_536;

/** The type of a result after it was stored: JSON has no `undefined`, so callers get `null` instead. */
export type Stored<T> = T extends undefined ? null : T;

/** Returns a copy of the value as other processes will read it. Throws if it is not JSON, or is too large. */
export function copyPayload(value: unknown, what: 'input' | 'result'): unknown {
  let text: string;
  try {
    text = stringify(value ?? null, what);
  } catch (error) {
    const problem = error instanceof NotJson ? error.message : `reading it threw ${describeError(error)}`;
    throw new ConfigError(
      `failed to store the ${what} as JSON: ${problem}. ` +
        'Use only plain objects, arrays, strings, finite numbers, bigints, booleans and null.',
      { cause: error instanceof NotJson ? undefined : error },
    );
  }
  const bytes = Buffer.byteLength(text);
  if (bytes > PAYLOAD_BYTES) {
    throw new ResultTooLargeError(
      `failed to store the ${what}: its size of ${bytes} bytes exceeds ${PAYLOAD_BYTES} bytes. ` +
        'Store it elsewhere and pass a reference.',
    );
  }
  return parse(text);
}
