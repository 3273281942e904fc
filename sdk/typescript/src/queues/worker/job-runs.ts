/** The runs in which a worker's handlers work. A run is kept only while it has a handler, and entering it is free. */

import { onAbort } from '../../core/runtime/signals.js';
import type { LeasedMessage } from '../../core/work/deliveries.js';
import { Run, usedRun } from '../../runs/run.js';

export class JobRuns {
  readonly #home: Run;
  readonly #isUsed: boolean;
  /** The jobs of one run share it, so that it is polled once. */
  readonly #entered = new Map<string, { run: Run; jobs: number; unlink(): void }>();

  /** `home` is the worker's run, and `isUsed` says whether `use` selected it. */
  constructor(home: Run, isUsed: boolean) {
    this.#home = home;
    this.#isUsed = isUsed;
  }

  /** Calls `work` under `use` of the run that came with the job, or else with the worker's own run. */
  async enter({ space, message }: LeasedMessage, work: (run: Run) => Promise<void>): Promise<void> {
    const home = this.#home;
    if (message.run === undefined) return this.#isUsed ? usedRun.run(home, work, home) : work(home);
    const { id } = message.run;
    if (id === home.knownId) return usedRun.run(home, work, home);
    let entered = this.#entered.get(id);
    if (entered === undefined) {
      const run = Run.admitted(space, message.run);
      const unlink = onAbort(home.signal, (cause) => run.markStopped("the worker's run has ended", cause));
      this.#entered.set(id, (entered = { run, jobs: 0, unlink }));
    }
    entered.jobs++;
    try {
      await usedRun.run(entered.run, work, entered.run);
    } finally {
      if (--entered.jobs === 0 && this.#entered.delete(id)) entered.unlink();
    }
  }
}
