/**
 * Keeps a job's failure hook from starting while code of an attempt that has ended is still running.
 *
 * A step cannot always be aborted. If its effect came after the hook had cleaned up, nothing would undo it.
 */

import { now, sleep } from '../runtime/clock.js';
import { debug } from '../runtime/log.js';
import { onAbort } from '../runtime/signals.js';
import type { LeasedMessage } from './deliveries.js';

const HOLD_MS = 30_000;
const RENEW_MS = 5000;
const CHECK_MS = 100;
const HOLD_MS_MAX = 600_000; // the cluster waits no longer

/** The hold of one delivery. It begins by itself if the lease is lost. */
export class HookHold {
  readonly #received: LeasedMessage;
  readonly #isRunning: () => boolean;
  #firstSent: Promise<void> | undefined;

  /** @param isRunning Returns whether the handler or a step is running. */
  constructor(received: LeasedMessage, isRunning: () => boolean) {
    this.#received = received;
    this.#isRunning = isRunning;
    onAbort(received.lease.signal, () => void this.#begin());
  }

  /** Holds the hook before an outcome is reported that could start it. */
  async precedeOutcome(): Promise<void> {
    if (this.#isRunning()) await this.#begin();
  }

  #begin(): Promise<void> {
    const { background } = this.#received.space.session;
    return (this.#firstSent ??= new Promise((onSent) => background.spawn(() => this.#hold(onSent))));
  }

  async #hold(onSent: () => void): Promise<void> {
    const until = now() + HOLD_MS_MAX;
    let renewAt = now();
    while (this.#isRunning() && now() < until) {
      if (now() >= renewAt) {
        await this.#send(HOLD_MS);
        onSent();
        renewAt = now() + RENEW_MS;
      }
      await sleep(CHECK_MS);
    }
    onSent();
    await this.#send(0); // also if it has sent no hold, because the cluster would wait for the lease to expire
  }

  async #send(holdMs: number): Promise<void> {
    const { space, message, lease } = this.#received;
    const request = { params: { messageId: message.id }, body: { token: lease.proof.token, holdMs } };
    try {
      await space.call('POST /messages/{messageId}/hold-hook', request);
    } catch (error) {
      // A hold is renewed soon, and expires by itself.
      debug('failed to hold back or release the failure hook of %s: %s', lease.label, error);
    }
  }
}
