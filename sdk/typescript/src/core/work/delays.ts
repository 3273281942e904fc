/** The error with which a handler pauses its job. */

import { delayMs, type Duration } from '../../config/durations.js';

/**
 * Throw this in a handler to pause its job for a while, without using an attempt.
 *
 * The handler runs again from its start after the delay, or after `job.wake()`.
 */
export class RetryLater extends Error {
  override readonly name: string = 'RetryLater';
  readonly delayMs: number;

  /** @param delay How long to wait, up to 365 days. */
  constructor(delay: Duration) {
    const ms = Math.ceil(delayMs(delay, 'RetryLater'));
    super(`retry in ${ms / 1000} s; only a queue handler can pause its job this way`);
    this.delayMs = ms;
  }
}
