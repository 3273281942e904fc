/** The context of one attempt at a job: what its handler, and everything that the handler calls, know about it. */

import { callStorage } from '../runtime/call-state.js';
import type { Space } from '../session/space.js';
import type { LeasedMessage } from './queues/deliveries.js';

const jobs = callStorage<JobContext>();

/** Returns the job whose handler is running, also in work that outlives the attempt. */
export function currentJob(): JobContext | undefined {
  return jobs.getStore();
}

export class JobContext {
  /** The space of the job. Its fields mean nothing in another space. */
  readonly space: Space;
  /** `undefined` for a plain message. */
  readonly taskId: string | undefined;
  readonly taskKey: string | undefined;
  /** The ID of the job's first generation. Needs feature level 4. */
  readonly originId: string | undefined;
  /** The time of the retry that the job works for, if any. Needs feature level 4. */
  readonly retriedAt: string | undefined;
  /** The bills that the consumer charges if it shuts down before the handler ends. */
  readonly unpaid = new Set<{ payUnknown(): Promise<void> }>();
  /** The failed `once` keys that this attempt has reopened. It reopens each only one time. */
  readonly reopened = new Set<string>();
  /** The IDs of the queues with tasks that the handler waits for, and that no worker has started. */
  pendingIn: readonly string[] = [];
  readonly #slotVacatedFor = new Set<unknown>();
  readonly #onSlotChange: () => void;

  constructor(
    readonly delivery: LeasedMessage,
    onSlotChange: () => void,
  ) {
    const { message } = delivery;
    this.space = delivery.space;
    this.taskId = message.taskId;
    this.taskKey = message.taskKey;
    this.originId = message.originId;
    this.retriedAt = message.retriedAt;
    this.#onSlotChange = onSlotChange;
  }

  /** Aborts when the attempt is cancelled, timed out, replaced or returned, but not when it ends by itself. */
  get signal(): AbortSignal {
    return this.delivery.lease.signal;
  }

  /** Throws the reason of `signal`. Unlike that, it also works in code that blocks. */
  throwIfEnded(): void {
    this.delivery.lease.throwIfLost();
  }

  /** Runs `task` as the current job. */
  enter<T>(task: () => T): T {
    return jobs.run(this, task);
  }

  /** Whether the handler counts against its consumer's concurrency. */
  get occupiesSlot(): boolean {
    return this.#slotVacatedFor.size === 0;
  }

  /** Lets the consumer start another handler for as long as any reason applies. */
  vacateSlot(reason: unknown, vacated: boolean): void {
    this.#slotVacatedFor[vacated ? 'add' : 'delete'](reason);
    this.#onSlotChange();
  }

  /** Records `pendingIn`, and vacates the slot while that includes the handler's own queue. */
  blockedOn(mailboxIds: readonly string[]): void {
    this.pendingIn = mailboxIds;
    this.vacateSlot('blocked', mailboxIds.includes(this.delivery.mailboxId));
  }
}

/**
 * Runs a wait for tasks of a queue.
 *
 * A handler that waits for its own queue vacates its concurrency slot, because the tasks might otherwise never start.
 */
export async function waitingForQueue<T>(mailboxId: string, wait: () => Promise<T>): Promise<T> {
  const job = currentJob();
  if (job?.delivery.mailboxId !== mailboxId) return wait();
  job.vacateSlot(wait, true);
  try {
    return await wait();
  } finally {
    job.vacateSlot(wait, false);
  }
}
