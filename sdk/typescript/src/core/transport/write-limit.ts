/**
 * Limits a client's new writes in flight, so that one producer cannot overload a node.
 *
 * Writes of one kind wait in FIFO order. The kinds take turns, so a backlog of jobs does not stall the client's other
 * calls.
 *
 * The queue needs no timeout of its own. Every write in flight ends within its timeout, also in an outage or when the
 * client is closed, and passes its slot on.
 */

import { keepAlive, now } from '../runtime/clock.js';
import { abortable } from '../runtime/signals.js';
import { nextTurn } from '../runtime/turns.js';

export const WRITES_MAX = 512;

// Not listed: whatever renews or ends work, a worker's polls, cached lookups, and bulk requests, which are sequential.
const NEW_WORK = new RegExp(
  '^/v1/spaces/[^/]+/(?:' +
    '(barriers|calls/begin|claims|events|holds|once/acquire|once/forget|schedules|scopes|task-groups|tasks|timers)' +
    '|(barriers/by-name|runs|timers/by-name)/[^/]+' +
    '|[^/]+/(?!by-name/)[^/]+/(acquire|arrive|consume|join|join-task|messages|requeue|reserve|retry|tasks|wait|wake)' +
    ')$',
);

/** Returns the kind of work that a write to this path starts, or `undefined` if the write is not limited. */
export function newWorkKind(path: string): string | undefined {
  const match = NEW_WORK.exec(path);
  return match?.[1] ?? match?.[2] ?? match?.[3];
}

/** A node of a linked list, because `shift` on a long array takes linear time. */
interface Waiter {
  start: () => void;
  next?: Waiter;
}

export class WriteLimit {
  readonly #waiting = new Map<string, { first: Waiter; last: Waiter }>(); // by kind, in the order of their turns
  #inFlight = 0;
  #servedAt = -Infinity;
  #failedAt = -Infinity;

  /** Takes a slot if one is free. Otherwise the write must `wait`. */
  tryAcquire(): boolean {
    if (this.#inFlight >= WRITES_MAX) return false;
    this.#inFlight++;
    return true;
  }

  /** Waits for a slot. Returns the milliseconds at the end of the wait in which writes failed and none was served. */
  async wait(kind: string, signal: AbortSignal | undefined): Promise<number> {
    const began = now();
    const turn = new Promise<void>((start) => {
      const [waiter, queue] = [{ start }, this.#waiting.get(kind)];
      if (queue === undefined) this.#waiting.set(kind, { first: waiter, last: waiter });
      else queue.last = queue.last.next = waiter;
    });
    try {
      await keepAlive(abortable(turn, signal)); // the writes in flight may all be detached
    } catch (error) {
      void turn.then(() => this.release());
      throw error;
    }
    await nextTurn(); // writes that separate responses have woken share a batch
    return Math.max(this.#failedAt - Math.max(began, this.#servedAt), 0);
  }

  /** Records the outcome of a write. A rejection counts as served, unless its cause is an outage or overload. */
  record(served: boolean): void {
    if (served) this.#servedAt = now();
    else this.#failedAt = now();
  }

  /** Passes a slot to the next write, or frees it. */
  release(): void {
    const [next] = this.#waiting;
    if (next === undefined) return void this.#inFlight--;
    const [kind, { first, last }] = next;
    this.#waiting.delete(kind);
    if (first.next !== undefined) this.#waiting.set(kind, { first: first.next, last });
    first.start();
  }
}
