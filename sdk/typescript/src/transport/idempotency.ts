/**
 * Generates idempotency keys, and collects those whose responses the cluster no longer needs to store.
 *
 * A key is `SESSION:NUMBER:RANDOM`. Acknowledging only saves memory: an unacknowledged response expires by itself.
 */

import { randomBytes } from 'node:crypto';

const BATCH_WEIGHT = 256;
// Copies of a process restored from one VM snapshot share the session and the counter. The random suffix keeps them
// from getting each other's responses, and they have separate sessions again after this much wall time.
const SESSION_MS = 60_000;

export class IdempotencyKeys {
  #session = '';
  #sessionBegan = -Infinity;
  #number = 0;
  readonly #finished: string[] = [];
  #finishedWeight = 0;

  /** Returns a key that no other request has. */
  next(): string {
    if (Math.abs(Date.now() - this.#sessionBegan) > SESSION_MS) {
      [this.#session, this.#sessionBegan, this.#number] = [randomBytes(10).toString('hex'), Date.now(), 0];
    }
    return `${this.#session}:${++this.#number}:${randomBytes(4).toString('hex')}`;
  }

  /**
   * Records that a key will not be sent again. Returns a batch to acknowledge when one is full.
   *
   * @param weight How many ordinary responses the key's response is worth.
   */
  finish(key: string, weight: number): string[] | undefined {
    this.#finished.push(key);
    if ((this.#finishedWeight += weight) < BATCH_WEIGHT) return undefined;
    this.#finishedWeight = 0;
    return this.#finished.splice(0);
  }
}
