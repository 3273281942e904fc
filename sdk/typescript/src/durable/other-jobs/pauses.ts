/**
 * Decides when an attempt stops waiting for other jobs under its lease.
 *
 * One object decides for the whole attempt, or the loser of a race could interrupt the steps of the winner.
 */

import { now, sleep, startTimer } from '../../core/runtime/clock.js';
import { detach } from '../../core/runtime/detached.js';
import { debug } from '../../core/runtime/log.js';
import { timings } from '../../core/runtime/timings.js';
import type { Region } from '../../core/work/regions.js';
import { Phase, TARGETS_MAX } from '../state/attempt-end.js';
import { Restart } from '../state/restarts.js';
import { type JobWait, OTHER_JOBS, type Routine, THROWN } from '../state/routines.js';

const SETTLE_MS = 200;
const PAUSE_MS_MAX = 86_400_000; // the job then reports its waits again, in case it has paused in a cycle

/** Watches the waits of one attempt, from its creation until `stop`. */
export class Pauser {
  #polledAt = now();
  #cancelTimer: (() => void) | undefined;

  constructor(
    private readonly handler: Routine,
    private readonly region: Region,
  ) {
    if (!handler.execution.check) detach(() => this.#schedule());
  }

  stop(): void {
    this.#cancelTimer?.();
    this.#cancelTimer = undefined;
  }

  #schedule(): void {
    this.#cancelTimer = startTimer(timings.pauseCheckMs, () => {
      void this.#check()
        .catch((error: unknown) => debug('failed to check whether a job can pause: %s', error))
        .then(() => this.#cancelTimer && this.#schedule());
    });
  }

  get #blocked(): JobWait[] {
    return [...this.handler.execution.jobWaits].filter(
      ({ isBlocked, released }) => isBlocked && !released.signal.aborted,
    );
  }

  async #check(): Promise<void> {
    const { settings, end } = this.handler.execution;
    // No code can read the results of a step that the handler has left behind.
    if (end.hasSucceeded) this.#blocked.forEach(({ released }) => released.abort());
    if (this.#blocked.length === 0) return;
    if (settings.pauseMs === undefined) {
      if (this.#blocked.some(({ since }) => now() >= since + timings.pauseHintMs)) {
        this.#warn('keeps its worker while it waits for other jobs. To free it, set pauseAfter.');
      }
    } else if (this.#onlyWaits(settings.pauseMs)) {
      await sleep(SETTLE_MS); // a branch that is between two calls also looks idle if the event loop was blocked
      if (!this.#onlyWaits(settings.pauseMs + SETTLE_MS)) return;
      const obstacle = this.#findObstacle();
      if (obstacle !== undefined) this.#warn(`cannot pause, because ${obstacle}.`);
      else if (this.#blocked.every(({ isCleared }) => isCleared)) return this.#pause();
    }
    if (now() < this.#polledAt + timings.messagePollMs) return;
    this.#polledAt = now();
    this.#yieldToFailure();
    await this.#yieldToMessages();
  }

  /** Returns whether every call in progress has waited for so long. */
  #onlyWaits(ms: number): boolean {
    const { execution } = this.handler;
    const { job, end } = execution;
    const steps = new Set(this.#blocked.flatMap(({ routine }) => routine.lineage.slice(0, -1))); // each counts as running
    // The next try of such a step has work to do, and `#yieldToFailure` lets it start.
    if ([...steps].some(({ state }) => THROWN.has(state))) return false;
    const hasEnded = end.phase === Phase.CLOSED && !end.isPausing; // so the job may not need its steps
    return (
      !hasEnded &&
      this.region.runningCount === steps.size &&
      this.#blocked.length > 0 &&
      job.otherWaits === 0 &&
      !job.isReleasing &&
      this.#blocked.every(({ evaluations }) => evaluations === 0) &&
      now() >= this.region.activeAt + ms &&
      execution.now() >= execution.progressAt + ms
    );
  }

  #findObstacle(): string | undefined {
    const { job, end } = this.handler.execution;
    const waits = this.#blocked;
    if (job.holdsResources)
      return "its code holds a claim, a slot or a budget's reservation. Release that before the wait";
    if (waits.flatMap(({ targets }) => targets).length + end.keptCount > TARGETS_MAX) {
      return `it waits for more than ${TARGETS_MAX} separate jobs. Use \`gather\` for so many`;
    }
    if (!waits.every(({ isLocal }) => isLocal)) {
      return 'it waits for a job of another space. Let that job send it a message instead';
    }
    return undefined;
  }

  #pause(): void {
    const { execution } = this.handler;
    if (execution.end.interrupt === undefined) {
      for (const { routine } of this.#blocked) routine.pause(OTHER_JOBS, now() + PAUSE_MS_MAX);
    }
    execution.end.close();
    this.#blocked.forEach(({ released }) => released.abort());
  }

  /** Interrupts the steps that hold up a failed attempt or try. Their jobs may need an answer from the next one. */
  #yieldToFailure(): void {
    const { job, settings, end } = this.handler.execution;
    for (const { routine, canYield, released } of this.#blocked) {
      const steps = routine.lineage.slice(0, -1);
      const failedAt = steps.findIndex(({ state }) => THROWN.has(state));
      const hasEnded = failedAt >= 0 || THROWN.has(this.handler.state) || end.interrupt !== undefined;
      if (steps.length === 0 || !hasEnded) continue;
      const repeatedSteps = failedAt >= 0 ? failedAt : steps.length;
      const mayRestart = (canYield && repeatedSteps <= 1) || settings.pauseMs !== undefined;
      if (mayRestart && !job.holdsResources) {
        released.abort();
      } else if (settings.isStopping?.() !== true) {
        // A shutdown interrupts the attempt without an error, and its timeout ends this wait.
        this.#warn(
          'has met an error, but cannot start again until one of its steps has finished waiting for other jobs. If ' +
            'those wait for its reply, set pauseAfter, and hold no claim or slot around that wait.',
        );
      }
    }
  }

  /** Interrupts the gathers that hold up an answered `receive`. Their jobs may be waiting for its reply. */
  async #yieldToMessages(): Promise<void> {
    const { execution, topics } = this.handler;
    const { job, store, settings } = execution;
    if (topics.length > 0) await store.poll(topics);
    for (const wait of store.hasMessage(this.handler.pauses) ? this.#blocked : []) {
      const caller = wait.routine.parent;
      if (caller === undefined) continue; // a `receive` cuts it off anyway
      if (wait.canYield && !job.holdsResources && store.hasMessage(caller.pauses)) {
        wait.routine.pause(OTHER_JOBS, now());
        execution.end.noteRestart(new Restart('it has a message to receive'));
        wait.released.abort();
      } else if (settings.pauseMs === undefined) {
        this.#warn(
          'has a message that it cannot receive while one of its steps waits for other jobs. If those wait for its ' +
            'reply, set pauseAfter, which lets that step start again.',
        );
      }
    }
  }

  #warn(text: string): void {
    const { space, delivery } = this.handler.execution.job;
    space.session.warnOnce(`${delivery.description} ${text}`, `${text} ${delivery.mailboxId}`);
  }
}
