/** The life cycle of a wait for other jobs: its deadline, its long polls, and the pause that may interrupt it. */

import { detach } from '../../core/runtime/call-state.js';
import { now, sleep, startTimer, timings } from '../../core/runtime/clock.js';
import { debug } from '../../core/runtime/log.js';
import { LinkedController, onAbort } from '../../core/runtime/signals.js';
import type { Session } from '../../core/session/session.js';
import type { Space } from '../../core/session/space.js';
import type { Task } from '../../core/waits/tasks.js';
import { callingJob } from '../../core/work/job-context.js';
import { type Region, regions } from '../../core/work/regions.js';
import { HANDLER } from '../history/rules.js';
import { Phase, type Target, TARGETS_MAX } from '../state/attempt-end.js';
import { Restart } from '../state/restarts.js';
import { type Execution, type JobWait, OTHER_JOBS, type Routine, routines, THROWN } from '../state/routines.js';

const SETTLE_MS = 200;
const PAUSE_MS_MAX = 86_400_000; // the job then reports its waits again, in case it has paused in a cycle

const watched = new WeakSet<AbortSignal>(); // a signal that all jobs share must not collect a listener for each pause

interface WaitOptions {
  space: Space;
  name: string;
  timeoutMs: number;
  canYield?: boolean;
  hasCallbacks?: boolean;
}

/** Runs the live part of a call, which must abort with `released`. `name` is unique in its routine. */
export async function withJobWait<T>(
  routine: Routine,
  { space, name, timeoutMs, canYield = false, hasCallbacks = false }: WaitOptions,
  work: (wait: JobWait) => Promise<T>,
): Promise<T> {
  const { job, store, jobWaits } = routine.execution;
  const wait: JobWait = {
    routine,
    name: `${job.taskId} ${job.delivery.message.attempt} ${name}`, // a failed attempt gets a new timeout
    isLocal: callingJob(space) !== undefined,
    canYield,
    since: now(),
    expiresAt: Infinity,
    until: Infinity,
    isResumed: false,
    isOverdue: false,
    targets: [],
    isBlocked: false,
    evaluations: 0,
    isCleared: false,
    released: new LinkedController(),
  };
  if (timeoutMs < Infinity) {
    const clusterMs = await regions.getStore()!.track(space.connection.transport.clusterTime());
    const note = store.history.notesIn(routine.number, 'deadline').find(({ body }) => body.deadline === wait.name);
    wait.isResumed = note !== undefined;
    wait.until = note ? (note.body.until as number) : (clusterMs + timeoutMs) / 1000;
    wait.isOverdue = hasCallbacks && wait.isResumed && 1000 * wait.until <= clusterMs;
    wait.expiresAt = now() + 1000 * wait.until - clusterMs;
  }
  // Nobody awaits what a step has left behind.
  if (routine.state === 'running' || routine.number === HANDLER) jobWaits.add(wait);
  try {
    return await work(wait);
  } catch (error) {
    throw wait.released.signal.aborted ? routine.interrupt() : error;
  } finally {
    // Even a wait that has ended must wake the job if its caller can no longer act on that.
    const isUnneeded = routine.isOrphaned && routine.pauses.length === 0;
    if (isUnneeded || (routine.phase < Phase.CLOSED && !wait.released.signal.aborted)) {
      jobWaits.delete(wait);
      routine.execution.end.noteJobEnded();
    }
  }
}

/** Keeps the job from pausing for a gather. The work does not count as running, because `accept` may never return. */
export function evaluating<T>(wait: JobWait | undefined, work: Promise<T>): Promise<T> {
  if (wait === undefined) return work;
  wait.evaluations++;
  return work.finally(() => {
    wait.routine.execution.noteProgress();
    wait.evaluations--;
  });
}

/** Returns whether a job has ended only after a deadline that passed during a pause. */
export function isLate(wait: JobWait | undefined, { endedAt }: Task): boolean {
  return wait?.isResumed === true && endedAt !== undefined && Date.parse(endedAt) / 1000 > wait.until;
}

/** Passes on a long poll. Only meanwhile can the job pause for the wait. */
export async function block<T>(wait: JobWait, targets: readonly Target[], poll: Promise<T>): Promise<T> {
  wait.targets = targets;
  wait.isBlocked = true;
  try {
    const found = await poll;
    wait.released.signal.throwIfAborted(); // or the caller would go on as if there were no pause
    return found;
  } finally {
    wait.isBlocked = false;
  }
}

/** Tells the attempt's end what the open waits wait for, and notes what they need in order to resume. */
export function reportOpenWaits({ job, jobWaits, end }: Execution): void {
  const awaited = [...jobWaits].flatMap(({ isLocal, targets }) => (isLocal ? targets : []));
  end.noteAwaited(awaited);
  if (!end.isPausing) return;
  try {
    jobWaits.forEach(noteDeadline);
  } catch (full) {
    end.stop(full);
  }
  const count = awaited.length + end.keptCount;
  if (count <= TARGETS_MAX) return;
  job.space.session.warnOnce(
    `job ${job.taskId} pauses while it waits for ${count} jobs, of which only the first ${TARGETS_MAX} can ` +
      'wake it. Use `gather` for so many.',
    `too many targets ${job.delivery.mailboxId}`,
  );
}

function noteDeadline(wait: JobWait): void {
  const { routine, name, until } = wait;
  const { execution } = routine;
  if (execution.check) return;
  if (execution.settings.pauseMs === undefined && !wait.released.signal.aborted) {
    return warnOfLostTimeout(wait, "It starts again at each wake, unless you set the queue's pauseAfter.");
  }
  routine.results.write();
  if (until === Infinity) return;
  // If its `accept` waits for a message, a wake would change nothing.
  if (wait.isOverdue && routine.topics.length > 0) {
    return warnOfLostTimeout(wait, 'It fires only after `accept` has its message. Give that `receive` a timeout.');
  }
  execution.end.noteDeadline(wait, wait.expiresAt);
  if (!wait.isResumed) execution.store.appendNote(routine.number, { deadline: name, until });
}

function warnOfLostTimeout({ routine, until, targets }: JobWait, remedy: string): void {
  const { job } = routine.execution;
  if (until === Infinity || targets.length === 0) return;
  job.space.session.warnOnce(
    `job ${job.taskId} pauses for a message, so the timeout of its wait for another job does not fire. ${remedy}`,
    `lost timeout ${job.delivery.mailboxId}`,
  );
}

/**
 * Decides when an attempt stops waiting for other jobs under its lease, from its creation until `stop`.
 *
 * One object decides for the whole attempt, or the loser of a race could interrupt the steps of the winner.
 */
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
    // A stopping worker starts no more jobs, so the awaited ones may never end meanwhile.
    const pauseMs = settings.pauseMs !== undefined && settings.isStopping?.() ? 0 : settings.pauseMs;
    if (pauseMs === undefined) {
      if (this.#blocked.some(({ since }) => now() >= since + timings.pauseHintMs)) {
        this.#warn('keeps its worker while it waits for other jobs. To free it, set pauseAfter.');
      }
    } else if (this.#onlyWaits(pauseMs)) {
      await sleep(SETTLE_MS); // a branch that is between two calls also looks idle if the event loop was blocked
      if (!this.#onlyWaits(pauseMs + SETTLE_MS)) return;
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

/**
 * Passes on a wait for other jobs. If a pause cuts it off, it warns when the caller's signal times out.
 *
 * Such a timer cannot wake a job that has paused.
 */
export function watchingOwnTimer<T>(signal: AbortSignal | undefined, wait: Promise<T>): Promise<T> {
  const execution = routines.getStore()?.execution;
  if (signal === undefined || execution === undefined || execution.check) return wait;
  const { space, taskId, delivery } = execution.job;
  return wait.catch((error: unknown) => {
    if (execution.end.isPausing && !execution.end.restart && !signal.aborted && !watched.has(signal)) {
      watched.add(signal);
      const text =
        `job ${taskId} has paused while it waited for another job under a timer of its own, such as ` +
        'AbortSignal.timeout. That timer cannot wake it. Pass a timeout to `result` or `gather` instead, and set the ' +
        "queue's pauseAfter.";
      onAbort(signal, warnAtTimeout(space.session, text, `own timer ${delivery.mailboxId}`));
    }
    throw error;
  });
}

/** The callback is made here, so that it keeps no attempt in memory for as long as the signal lives. */
function warnAtTimeout(session: Session, text: string, topic: string): (reason: unknown) => void {
  return (reason) => {
    if (reason instanceof Error && reason.name === 'TimeoutError') session.warnOnce(text, topic);
  };
}
