/**
 * Decides how an attempt at a durable job ends. Its calls, waits and watchers only report what has happened.
 *
 * This module does no I/O and reads no clock. sdk/fixtures/attempt-ends.json specifies it for both SDKs.
 */

import { DELAY_MS_MAX } from '../../config/arguments.js';
import { clamp } from '../../core/runtime/clock.js';
import { LinkedController } from '../../core/runtime/signals.js';
import type { Wire } from '../../core/transport/routes.js';
import { RetryLater } from '../../core/work/verdicts.js';
import type { HistoryRecord } from '../history/rules.js';
import { LEFT_BEHIND, Restart } from './restarts.js';

/** The cluster's limit for one postponement. */
export const TARGETS_MAX = 256;
// The estimate of the cluster's time varies by a second, so a deadline that has just passed can seem to be ahead again.
const DUE_RESTART_MS = 500;

export type Target = Wire<'AwaitedTarget'>;
/** A handler has "raised" if its error is no failure, but a wait or a refusal of its own. */
export type HandlerEnd = 'returned' | 'failed' | 'raised' | 'interrupted';

/** How far an attempt or one of its routines has come. No call starts from CLOSED on. */
export const Phase = {
  OPEN: 0,
  PAUSING: 1, // a wait has found no message, and other branches continue
  CLOSED: 2, // no further call may start
  INTERRUPTED: 3, // the error that ends the attempt is known
  UNWINDING: 4, // of a routine only: an interrupt may be the cause of an error in it
} as const;
export type Phase = (typeof Phase)[keyof typeof Phase];

/** A wait that cannot end in this attempt. */
export interface Pause {
  /** Its deadline, by `now()`. */
  resumesAt: number;
  /** Until when other branches may continue, by `Execution.now`. */
  closesAt: number;
  /** What it waits for. */
  name: string;
  /** The routines around it. */
  routines: readonly object[];
  /** Its record, if it waits for a message on one of the `topics`. */
  start?: HistoryRecord | undefined;
  topics: readonly string[];
}

/** How an attempt ends. */
export interface Decision {
  /** What it ends with, or `undefined` if the handler's own result or error stands. */
  error: unknown;
  /** The `waits` of its postponement. */
  targets?: Target[] | undefined;
}

export interface Progress {
  /** Whether `closesAt` has passed. */
  isOverdue: boolean;
  /** Whether the attempt has recorded a call or an outcome. */
  hasAppended: boolean;
  /** Whether it has added any record, even if only a note. */
  hasWritten: boolean;
}

/** The facts that decide how one attempt ends. */
export class AttemptEnd {
  /** The error that ends the attempt, even if the handler returns. */
  interrupt: unknown;
  /** What ends the attempt in place of a pause. */
  restart: Restart | undefined;
  handler: HandlerEnd | undefined;
  /** Whether the handler has returned before anything else ended the attempt. */
  hasSucceeded = false;
  readonly #closed: LinkedController;
  readonly #pauses = new Set<Pause>();
  readonly #deadlines = new Map<object, number>();
  readonly #keptGroups: string[] = [];
  #awaited: readonly Target[] = [];
  #isClosed = false;
  #hasPaused = false;

  /**
   * @param mayRestart Whether the queue allows the job to start again although it has no message.
   * @param lost Aborts when the attempt is ended from outside.
   */
  constructor(
    private mayRestart: boolean,
    private readonly lost?: AbortSignal,
  ) {
    this.#closed = new LinkedController([lost]);
  }

  /** Wakes the waiting calls once no further call may start. */
  get closed(): AbortSignal {
    return this.#closed.signal;
  }

  get phase(): Phase {
    if (this.interrupt !== undefined) return Phase.INTERRUPTED;
    if (this.#isClosed) return Phase.CLOSED;
    return this.#pauses.size > 0 ? Phase.PAUSING : Phase.OPEN;
  }

  get pauses(): Pause[] {
    return [...this.#pauses];
  }

  /** Whether the attempt ends only because of its waits. */
  get isPausing(): boolean {
    if (this.#hasPaused) return true;
    return this.#pauses.size > 0 && this.interrupt === undefined && this.handler !== 'failed' && !this.lost?.aborted;
  }

  /** Whether the interrupt only delays the job, so that it puts no outcome of a running call in doubt. */
  get isPostponed(): boolean {
    return this.interrupt instanceof RetryLater && !(this.interrupt instanceof Restart);
  }

  /** Until when other branches may continue after the first wait, by `Execution.now`. */
  get closesAt(): number {
    return this.#pauses.values().next().value?.closesAt ?? Infinity;
  }

  /** The number of targets that only keep a group. */
  get keptCount(): number {
    return this.#keptGroups.length;
  }

  /**
   * Returns whether the job starts again at once if a pause may have left a branch behind.
   *
   * Otherwise a lead that listens for questions while it plans would sleep before it has sent its sub-agents.
   */
  restartsForLateCalls(hasAppended: boolean): boolean {
    return this.mayRestart && hasAppended && this.interrupt === undefined;
  }

  // ------------------------------------------------------------------ events

  notePause(pause: Pause): void {
    this.#pauses.add(pause);
  }

  /** Forgets waits whose answers no code can read. */
  withdraw(pauses: readonly Pause[]): void {
    for (const pause of pauses) this.#pauses.delete(pause);
  }

  /** Notes that a wait for other jobs has ended beside a pause. Nothing else would wake the job for its branch. */
  noteJobEnded(): void {
    this.mayRestart ||= this.#pauses.size > 0;
  }

  /** Limits a pause by the deadline of a wait that has none of its own, because the other wait cuts it off. */
  noteDeadline(wait: object, at: number): void {
    this.#deadlines.set(wait, at);
  }

  /** Notes the unfinished jobs and groups of the waits that were open at the end. */
  noteAwaited(targets: readonly Target[]): void {
    this.#awaited = targets;
  }

  /** Notes a group from which a replay must read results. */
  keepGroup(groupId: string): void {
    this.#keptGroups.push(groupId);
  }

  /** Notes that a pause would sleep through work that can be done now. */
  noteRestart(restart: Restart): void {
    this.restart = restart;
  }

  noteHandlerEnd(how: HandlerEnd): void {
    this.hasSucceeded = how === 'returned' && this.phase === Phase.OPEN;
    this.handler = how;
    this.close();
  }

  /** Lets no further call start. */
  close(): void {
    this.#isClosed = true;
    this.#closed.abort();
  }

  /** Closes the attempt, and ends it with an error. */
  stop(cause: unknown): void {
    this.interrupt = prevailing(this.interrupt, cause);
    this.close();
  }

  // ------------------------------------------------------------------ the decision

  /** Returns how the attempt ends at the time `now`. This changes nothing. */
  decide(now: number, { isOverdue, hasAppended, hasWritten }: Progress): Decision {
    if (this.hasSucceeded) return { error: undefined };
    // A failure takes precedence over a wait in another branch, or it would stay unreported until the wait ends.
    if (this.handler === 'failed') return { error: this.interrupt };
    if (this.#pauses.size === 0) {
      // Only a wait that has been withdrawn since can have interrupted the handler without a cause.
      const hasNoCause = this.interrupt === undefined && this.handler !== 'raised';
      return { error: hasNoCause ? new Restart(LEFT_BEHIND) : this.interrupt, targets: this.#targets() };
    }
    const resumesAt = Math.min(...this.pauses.map((pause) => pause.resumesAt), ...this.#deadlines.values());
    const ms = clamp(Math.ceil(resumesAt - now), 0, DELAY_MS_MAX);
    let ending: RetryLater;
    if (isOverdue && this.restartsForLateCalls(hasAppended)) ending = new Restart(LEFT_BEHIND);
    else if (this.restart) ending = this.restart;
    else if (ms === 0 && !hasWritten)
      ending = new Restart('the deadline of one of its waits has passed', DUE_RESTART_MS);
    else ending = new RetryLater(`${ms}ms`);
    return { error: prevailing(this.interrupt, ending), targets: this.#targets() };
  }

  /** Makes a decision final. */
  settle({ error }: Decision): void {
    this.#hasPaused = this.isPausing;
    if (error !== undefined) this.stop(error);
  }

  #targets(): Target[] | undefined {
    const { isPausing } = this;
    const flags = isPausing ? {} : { keepOnly: true }; // the end of a job must not shorten a RetryLater
    const targets = [
      ...this.#awaited.map((target) => ({ suspected: true, ...target, ...flags })),
      ...this.#keptGroups.map((groupId) => ({ groupId, keepOnly: true })),
    ];
    return isPausing || targets.length > 0 ? targets.slice(0, TARGETS_MAX) : undefined;
  }
}

/** The first cause counts, except that an error or a shorter wait replaces a wait. */
function prevailing(first: unknown, later: unknown): unknown {
  const delayMs = later instanceof RetryLater ? later.delayMs : -1;
  return first === undefined || (first instanceof RetryLater && delayMs < first.delayMs) ? later : first;
}
