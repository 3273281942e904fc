/** Debug logging, and errors as text. */

import { debuglog, inspect, types } from 'node:util';
import { wellFormed } from '../json.js';

const ERROR_CHARACTERS = 2000;

/** Logs to stderr if `NODE_DEBUG=runstate` is set. */
export const debug = debuglog('runstate');

export function isError(value: unknown): value is Error {
  return value instanceof Error || types.isNativeError(value);
}

/** Formats anything that was thrown as `Name: message`, fit for storing in the cluster. */
export function describeError(error: unknown): string {
  const text = isError(error) ? `${error.name}: ${error.message}` : typeof error === 'string' ? error : inspect(error);
  return wellFormed(text.slice(0, ERROR_CHARACTERS)) || 'an empty string was thrown';
}

/** Formats anything that was thrown for a log, with its stack and cause. */
export function errorReport(error: unknown): string {
  return isError(error) ? inspect(error) : describeError(error);
}
