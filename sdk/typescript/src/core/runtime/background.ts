/** Runs the cleanup that no caller waits for, such as releasing a grant whose caller has gone. */

import { attach, detach } from './call-state.js';
import { startTimer, timings, waitAtMost } from './clock.js';
import { debug } from './log.js';

const delayed = new Map<() => void, Background>(); // the functions that start delayed tasks, and their owners
let watchesExit = false;

function startDelayed(owner?: Background): void {
  for (const [start, each] of [...delayed]) if (each === (owner ?? each)) start();
}

export class Background {
  readonly #graces = new Set<Promise<void>>();

  /** Starts a task. It keeps the process alive only for the grace period. */
  spawn(task: () => Promise<unknown>): void {
    const running = detach(async () => task()).catch((error: unknown) => debug('a background task failed: %s', error));
    const grace = attach(() => waitAtMost(running, timings.graceMs)).finally(() => this.#graces.delete(grace));
    this.#graces.add(grace);
  }

  /** Spawns a task after a delay, or earlier if the client is closed or the process has nothing else to do. */
  spawnLater(ms: number, task: () => Promise<unknown>): void {
    const start = (): void => {
      cancel();
      delayed.delete(start);
      this.spawn(task);
    };
    const cancel = detach(() => startTimer(ms, start));
    delayed.set(start, this);
    // Only once, or a task that delays itself again would keep the process from ending.
    if (!watchesExit) process.once('beforeExit', () => startDelayed());
    watchesExit = true;
  }

  /** Waits until each task has ended or used its grace period. */
  async drain(): Promise<void> {
    startDelayed(this);
    await Promise.all(this.#graces);
  }
}
