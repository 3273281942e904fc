/**
 * Generates idempotency keys, numbers their attempts, and collects the keys whose responses need not be stored.
 *
 * A key is `SESSION:NUMBER:RANDOM`. Acknowledging only saves memory: an unacknowledged response expires by itself.
 *
 * An attempt without a response may still reach the cluster. The next attempt has a higher number, so if the cluster
 * rejects that one, it rejects the earlier ones too. A rejected first attempt makes the cluster store nothing.
 */

import { randomBytes } from 'node:crypto';

import { now } from '../runtime/clock.js';

const BATCH_WEIGHT = 256;
// Copies of a process restored from one VM snapshot share the session and the counter. The random suffix keeps them
// from getting each other's responses, and they have separate sessions again after this much wall time.
const SESSION_MS = 60_000;
const RETENTION_MS = 900_000; // how long the cluster remembers a key

export class IdempotencyKeys {
  #session = '';
  #sessionBegan = -Infinity;
  #number = 0;
  readonly #finished: string[] = [];
  #finishedWeight = 0;
  readonly #inDoubt = new Map<string, { next: number; usedAt: number }>(); // least recently used first

  /** Returns a key that no other request has. */
  next(): string {
    if (Math.abs(Date.now() - this.#sessionBegan) > SESSION_MS) {
      [this.#session, this.#sessionBegan, this.#number] = [randomBytes(10).toString('hex'), Date.now(), 0];
    }
    return `${this.#session}:${++this.#number}:${randomBytes(4).toString('hex')}`;
  }

  /** Returns the number of the key's next attempt. Above 1, an earlier attempt may still be applied. */
  attempt(key: string): number {
    const next = this.#inDoubt.get(key)?.next;
    if (next !== undefined) this.#remember(key, next);
    return next ?? 1;
  }

  /** Records that an attempt with this key was sent, and that its outcome is unknown. */
  noteUnanswered(key: string): void {
    this.#remember(key, this.attempt(key) + 1);
  }

  #remember(key: string, next: number): void {
    this.#inDoubt.delete(key);
    this.#inDoubt.set(key, { next, usedAt: now() });
    for (const [oldest, { usedAt }] of this.#inDoubt) {
      if (usedAt >= now() - RETENTION_MS) break;
      this.#inDoubt.delete(oldest);
    }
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
