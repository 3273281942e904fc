/** The error with which a handler pauses its job. */

import { delayMs, type Duration } from '../../durations.js';
import type { Space } from '../../session/space.js';

/**
 * Throw this in a handler to pause its job for a while, without using an attempt. Needs feature level 3.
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

/** Returns what a handler threw, or the error that replaces a `RetryLater` below feature level 3. */
export async function handlerError(space: Space, thrown: unknown): Promise<unknown> {
  try {
    if (thrown instanceof RetryLater) await space.requireLevel(3, 'RetryLater');
    return thrown;
  } catch (error) {
    return error;
  }
}
