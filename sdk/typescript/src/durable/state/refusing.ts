/** Refuses a call that no further attempt could make. */

import { markFinal } from '../../core/work/verdicts.js';
import { ConfigError, NonRetryableError } from '../../errors.js';
import { routines } from './routines.js';

/**
 * Returns an error that fails the caller's job without a retry.
 *
 * A durable job fails even if its framework hides the error, or passes it only to the model.
 */
export function failingJob(message: string): ConfigError {
  routines.getStore()?.execution.end.stop(new NonRetryableError(message));
  return markFinal(new ConfigError(message));
}
