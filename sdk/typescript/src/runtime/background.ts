/** Runs the cleanup that no caller waits for, such as releasing a grant whose caller has gone. */

import { waitAtMost } from './clock.js';
import { attach, detach } from './detached.js';
import { debug } from './log.js';

const GRACE_MS = 3000; // how long the end of the process, or closing the client, waits for a task

export class Background {
  readonly #graces = new Set<Promise<void>>();

  /** Starts a task. It keeps the process alive only for the grace period. */
  spawn(task: () => Promise<unknown>): void {
    const running = detach(async () => task()).catch((error: unknown) => debug('a background task failed: %s', error));
    const grace = attach(() => waitAtMost(running, GRACE_MS)).finally(() => this.#graces.delete(grace));
    this.#graces.add(grace);
  }

  /** Waits until each task has ended or used its grace period. */
  async drain(): Promise<void> {
    await Promise.all(this.#graces);
  }
}
