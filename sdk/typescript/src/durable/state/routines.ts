/** The state of one attempt at a durable job, and of its running routines. */

import { callStorage, detach } from '../../core/runtime/call-state.js';
import { now, sleep, startTimer, waitAtMost } from '../../core/runtime/clock.js';
import { abortable, LinkedController, onAbort, withController } from '../../core/runtime/signals.js';
import type { JobContext } from '../../core/work/job-context.js';
import { Refusals } from '../../core/work/refusals.js';
import { type Interrupted, type Region, regions } from '../../core/work/regions.js';
import { markFinal } from '../../core/work/verdicts.js';
import { ConfigError, isRunstateError, NonRetryableError } from '../../errors.js';
import type { Choice } from '../../streams/choices.js';
import { digest, type Made, type MadeRequest, type Unmatched } from '../history/divergence.js';
import { Embeddings, Facts } from '../history/facts.js';
import { type Body, HANDLER, type HistoryRecord, Replay } from '../history/rules.js';
import type { Companion, Fields, Store } from '../history/store.js';
import { DateWatch, explainTools, ToolWatch } from '../warnings.js';
import { AttemptEnd, type Pause, Phase, type Target } from './attempt-end.js';
import { ChangeLog } from './changed-arguments.js';
import { RecordedResults } from './recorded-results.js';
import { Restart } from './restarts.js';

/** The shortest wait for a time of `Execution.now`, which may stand still. */
export const TICK_MS = 50;
/** The name of a wait for jobs in `Pause.name`. */
export const OTHER_JOBS = 'other jobs';

export const routines = callStorage<Routine>();
/** Each requests a slot of a `callThrough` around the caller, and resolves once that is granted. */
export const deferredSlots = callStorage<readonly (() => Promise<void>)[]>();
/** The attempts of this process that are not closed yet. */
export const runningAttempts = new Set<Execution>();
export const THROWN: ReadonlySet<State> = new Set(['threw', 'failed']);

/** Runs `task` so that its calls are not recorded. */
export function outsideHistory<T>(task: () => T): T {
  return routines.getStore() === undefined ? task() : routines.run(undefined!, () => regions.run(undefined!, task));
}

/**
 * Passes on an unrecorded call of the SDK. If it has a name, a pause lets it finish, until the attempt is closed.
 *
 * A postponement also waits for one that `isPaid`, because the next attempt would repeat its work.
 */
export function keepingBusy<T>(name: string | undefined, call: Promise<T>, { isPaid = false } = {}): Promise<T> {
  const execution = routines.getStore()?.execution;
  if (name === undefined || execution === undefined) return call;
  const { job, end, settings } = execution;
  const region = regions.getStore()!;
  const mayFinish = isPaid && !end.closed.aborted;
  const finish = (): unknown => mayFinish && end.isPostponed && waitAtMost(call, settings.stallMs);
  void region.track(abortable(call, end.closed).catch(finish));
  const cancelWarning = region.whenHandlerLeft(() => {
    if (!execution.end.isPausing) return;
    job.space.session.warn(
      `job ${job.taskId} pauses for a message before ${name} has finished, so that may start again at its next wake. ` +
        `After a wait, other branches continue for ${settings.stallMs / 1000} s. Make the call inside a step, or set a ` +
        'longer replayTimeout.',
    );
  });
  return call.finally(cancelWarning);
}

/**
 * Returns an error that fails the caller's job without a retry.
 *
 * A durable job fails even if its framework hides the error, or passes it only to the model.
 */
export function failingJob(message: string): ConfigError {
  routines.getStore()?.execution.end.stop(new NonRetryableError(message));
  return markFinal(new ConfigError(message));
}

/** What the handler must reach in a replay check: the last record of its history, or its result. */
export type CheckMode = 'history' | 'result';

/** The settings of a durable queue. */
export interface ExecutionSettings {
  /** How long a replay may be stuck, and how long other branches may continue after a wait. */
  stallMs: number;
  /** The version of the worker's code. */
  version: number;
  /** How long the content is kept after the job has succeeded. */
  keepMs: number | undefined;
  /** The tools that need not be steps. */
  repeatableTools: readonly RegExp[];
  /** After how long a job that only waits for other jobs pauses. */
  pauseMs: number | undefined;
  /** What its jobs stream. */
  stream: Choice | undefined;
  /** Whether the queue is the failure hook of another. */
  isHook?: boolean;
  /** Whether the queue has a failure hook that undoes its steps. */
  hasUndo?: boolean;
  /** Returns whether the worker is shutting down. */
  isStopping?(): boolean;
  /** Returns the queue's delay after a failure of this attempt. */
  backoffMs?(): number;
  /** Returns whether the queue's `nonRetryable` matches an error. */
  isListed?(error: unknown): boolean;
}

/** One call of `result` or `gather`. job-waits.ts has its life cycle. */
export interface JobWait {
  routine: Routine;
  /** Identifies the note of its deadline. */
  name: string;
  /** Whether its jobs are in the space of the waiting job. Otherwise they cannot wake that. */
  isLocal: boolean;
  /** Whether it is a step that runs none of the program's code, so that starting it again costs nothing. */
  canYield: boolean;
  since: number;
  /** Its deadline by `now()`. */
  expiresAt: number;
  /** The same in the cluster's time, in seconds. */
  until: number;
  /** Whether an earlier delivery has noted that deadline. */
  isResumed: boolean;
  /** Whether it is a gather with callbacks, whose deadline had already passed when it resumed. */
  isOverdue: boolean;
  /** What it last saw unfinished. */
  targets: readonly Target[];
  /** Whether it is in a long poll. */
  isBlocked: boolean;
  /** The number of its results that the program's code is evaluating. */
  evaluations: number;
  /** Whether the cluster knows of it, and suspects no deadlock. */
  isCleared: boolean;
  /** Ends it with an interrupt. */
  released: LinkedController;
}

/** A model's stream that has yet to be recorded. */
export interface OpenStream {
  /** Returns whether its caller has aborted it, so that it is about to be recorded. */
  isAborted(): boolean;
  /** Returns whether its caller has taken none of the waiting chunks for so long, without closing it. */
  isUnreadFor(ms: number): boolean;
}

/** A call in a routine. Only one without a record has `digests`. */
export interface NotedCall extends Made {
  digests?: Record<string, string>;
}

/**
 * How far the function of a routine has come. A step has "failed" once no further try follows its error.
 *
 * There is no state "left", because an interrupt leaves a `Region`, of which a routine can have several.
 */
export type State = 'running' | 'returned' | 'threw' | 'failed';

/** The durable part of an `Attempt`, which all its routines share. */
export class Execution {
  /** Decides how it ends. */
  readonly end: AttemptEnd;
  /** The number of consecutive restarts before this attempt that added nothing to the history. */
  idleRestarts = 0;
  /** Whether a request has been matched by its conversation. */
  hasGuessed = false;
  /** Whether the handler has called `jobVersion`. */
  hasReadVersion = false;
  /** Whether a request has been sent again without its stale thinking. */
  hasDroppedThinking = false;
  /** Whether the model call that ended last has failed. */
  hasModelFailed = false;
  /** Whether its handler has ended while calls were running, as after a race. */
  hasLeftCalls = false;
  /** The model requests of an offline replay. */
  requests: MadeRequest[] | undefined;
  readonly dates: DateWatch;
  /** Follows the tool calls of its handler. */
  readonly tools: ToolWatch;
  /** The credentials of its model requests. A client may add them to an error, which a step then records. */
  readonly secrets = new Set<string>();
  /** The passes through the routines that have begun, by their numbers. */
  readonly replays = new Map<number, Replay>();
  /** When a record was last returned, or will be, by `now`. */
  progressAt: number;
  /** The waits for other jobs that are open or were cut off. */
  readonly jobWaits = new Set<JobWait>();
  /** The region of the handler, once that has started. */
  region: Region | undefined;
  #now = -Infinity;

  constructor(
    readonly job: JobContext,
    readonly store: Store,
    readonly settings: ExecutionSettings,
    readonly check?: CheckMode,
  ) {
    this.end = new AttemptEnd(settings.pauseMs !== undefined, job.signal);
    this.dates = new DateWatch(store);
    this.tools = new ToolWatch(settings.repeatableTools);
    this.progressAt = this.now();
  }

  /** Returns the time by which the attempt can be stuck. It stands still while the cluster is unreachable. */
  now(): number {
    this.#now = Math.max(this.#now, now() - this.job.space.unreachableMs());
    return this.#now;
  }

  /** Calls `callback` once `now` has reached a deadline, unless that becomes infinite. Returns what cancels this. */
  watchDeadline(deadline: () => number, callback: () => void): () => void {
    let cancel = (): void => {};
    const check = (): void => {
      const ms = deadline() - this.now();
      if (ms <= 0) callback();
      else if (ms < Infinity) cancel = detach(() => startTimer(Math.max(ms, TICK_MS), check));
    };
    check();
    return () => cancel();
  }

  /** Notes that the replay has advanced, or will once a timer of the program has fired. */
  noteProgress(withinMs = 0): void {
    this.progressAt = Math.max(this.progressAt, this.now() + withinMs);
  }

  /** Reports a wait that cannot end in this attempt. Other branches continue for a while. */
  pause(wait: Omit<Pause, 'closesAt'>): void {
    const { end } = this;
    const isFirst = end.phase === Phase.OPEN;
    // Closing a check would hide a stuck branch as a pause.
    end.notePause({ ...wait, closesAt: this.check ? Infinity : this.now() + this.settings.stallMs });
    if (!isFirst) return;
    const cancel = this.watchDeadline(
      () => end.closesAt,
      () => end.close(),
    );
    onAbort(end.closed, cancel);
  }

  /** Returns an error if a replay of the handler or of these unfinished steps would run a tool again. */
  refuseTools(steps: readonly Routine[] = []): NonRetryableError | undefined {
    const names = [this, ...steps].map(({ tools }) => tools.repeated()).find(Boolean);
    return names && !this.store.origin.mayRepeatTools ? new NonRetryableError(explainTools(names)) : undefined;
  }

  /** Decides how the attempt ends. Returns its error, or `undefined` if the handler's own result or error stands. */
  conclude(): unknown {
    const waiting = this.end.pauses.flatMap((pause) => pause.routines as Routine[]);
    const refusal = this.end.isPausing && !this.check && this.refuseTools(waiting);
    if (refusal) this.end.stop(refusal);
    const { hasAppended, hasWritten } = this.store;
    const isOverdue = this.now() >= this.end.closesAt;
    const decision = this.end.decide(now(), { isOverdue, hasAppended, hasWritten });
    this.end.settle(decision);
    if (decision.targets) this.job.delivery.awaited = decision.targets;
    return decision.error;
  }
}

/** The handler or one step call, while it runs. Its methods throw `Interrupted`. */
export class Routine {
  readonly replay: Replay;
  readonly tools: ToolWatch;
  /** What its steps have changed in their arguments. */
  readonly changes: ChangeLog;
  /** If its step was interrupted before, returns an error if it has now made a change twice. */
  checkRerun: (() => Error | undefined) | undefined;
  readonly embeddings: Embeddings;
  readonly facts: Facts;
  readonly results: RecordedResults;
  /** Those of budgets, for its own unrecorded calls. */
  readonly refusals = new Refusals();
  /** How far its function has come. */
  state: State = 'running';
  /** The errors that its steps have thrown in it, with their outcomes. */
  readonly errors = new Map<unknown, HistoryRecord>();
  /** When one of its calls has failed, by `now()`, until that error has had time to end it. */
  errorAt: number | undefined;
  /** The number of errors whose records are being written. Their time has not begun. */
  unwrittenErrors = 0;
  /** What it did instead of a record, as of when that was overtaken. */
  readonly stallCauses = new Map<HistoryRecord, string>();
  /** The number of its steps that have overtaken a record, and are running. */
  runningAhead = 0;
  /** Whether two of its calls have overlapped. */
  hasBranches = false;
  #openCalls = 0;
  /** The number of its own model calls so far. */
  modelCalls = 0;
  /** The number of its `part` blocks so far, by name. */
  readonly streamParts = new Map<string, number>();
  /** Its own responses that are still being read, by the promise of their end. */
  readonly responses = new Map<Promise<unknown>, OpenStream>();
  /** Wakes its calls: by the record that each waits to return, or `undefined` for live ones. */
  readonly #waiting = new Map<HistoryRecord | undefined, LinkedController>();
  /** Its calls that had no record although records were left. */
  readonly unmatched: Unmatched[] = [];
  readonly #warnings = new Map<string, () => void>();

  /** @param key The idempotency key of a step. */
  constructor(
    readonly execution: Execution,
    readonly number = HANDLER,
    readonly name = '',
    readonly key = '',
    readonly parent?: Routine,
  ) {
    this.replay = new Replay(execution.store.history, number);
    this.results = new RecordedResults(execution.store, number, this.replay, parent?.results, () => this.hasBranches);
    this.changes = new ChangeLog(execution.store.id);
    this.tools = parent ? new ToolWatch(execution.settings.repeatableTools) : execution.tools;
    this.embeddings = new Embeddings(execution.store, number);
    this.facts = new Facts(execution.store, number);
    execution.replays.set(number, this.replay);
  }

  /** This routine and those that enclose it. */
  get lineage(): Routine[] {
    return [this, ...(this.parent?.lineage ?? [])];
  }

  /** The numbers of this routine and of those that enclose it. */
  get numbers(): number[] {
    return this.lineage.map(({ number }) => number);
  }

  /** The phase for its calls in the current region. */
  get phase(): Phase {
    return this.phaseIn(regions.getStore());
  }

  /** Returns the phase for its calls in a region: that of the attempt, or a later one. */
  phaseIn(region: Region | undefined): Phase {
    const { job, end } = this.execution;
    if (region?.isLeft || !(end.interrupt === undefined || end.isPostponed)) return Phase.UNWINDING;
    if (end.phase >= Phase.CLOSED) return end.phase;
    return THROWN.has(this.state) || job.delivery.lease.isLost || end.closed.aborted ? Phase.CLOSED : end.phase;
  }

  /** Whether a step around it has ended, so that no code could read an answer. */
  get isOrphaned(): boolean {
    return this.lineage.some(({ number, state }) => number !== HANDLER && state !== 'running');
  }

  /** The waits in it, at any depth, that cannot end in this attempt. */
  get pauses(): Pause[] {
    return this.execution.end.pauses.filter(({ routines }) => routines.includes(this));
  }

  /** The topics of those that wait for a message. */
  get topics(): string[] {
    return this.pauses.flatMap(({ topics }) => topics);
  }

  /** Reports a wait that cannot end in this attempt. */
  pause(name: string, resumesAt: number, start?: HistoryRecord, topics: readonly string[] = []): void {
    this.execution.pause({ name, resumesAt, routines: this.lineage, start, topics });
  }

  /** Passes on one of its calls, and notes whether that overlaps another. */
  during<T>(call: Promise<T>): Promise<T> {
    this.hasBranches ||= this.#openCalls > 0;
    this.#openCalls++;
    return call.finally(() => this.#openCalls--);
  }

  /** Warns of code that a replay cannot repeat. In a step, that matters only if a nested step or wait follows. */
  warnIfReplayed(topic: string, warn: () => void): void {
    if (this.number === HANDLER) warn();
    else this.#warnings.set(topic, warn);
  }

  /** Call this before a step or a wait runs in the routine. A replay must repeat all that has come before. */
  prepareStart(): void {
    this.embeddings.write();
    this.#warnings.forEach((warn) => warn());
  }

  /** Notes a call that is made now, and the record that it matches. */
  noteCall(made: Made, record: HistoryRecord | undefined): NotedCall {
    if (record) return made;
    const call = { ...made, digests: digest(made) };
    if (this.replay.awaited) this.unmatched.push(call);
    return call;
  }

  /** Passes the turn in the replay to the next record. */
  noteReturned(record: HistoryRecord): void {
    const { replay } = this;
    this.execution.noteProgress();
    const passed = replay.noteReturned(record);
    for (const each of [record, ...passed, replay.awaited]) {
      this.#waiting.get(each)?.abort();
      this.#waiting.delete(each);
    }
  }

  /** Lets the turn of a record pass without its caller. Other calls may still wait for it. */
  skip(record: HistoryRecord): void {
    if (this.replay.awaited === record) this.noteReturned(record);
    else this.replay.unclaimed.add(record);
  }

  /** Stops waiting for the calls that would get the recorded results of other jobs. */
  skipNotes(): void {
    this.replay.dueNotes().forEach((note) => this.noteReturned(note));
  }

  /** Sleeps until a record is next or the attempt is closed, but no longer than `ms`. */
  sleepUntilTurn(record: HistoryRecord | undefined, ms: number): Promise<void> {
    const turn = this.#waiting.get(record) ?? new LinkedController();
    this.#waiting.set(record, turn);
    return withController([turn.signal, this.execution.end.closed], ({ signal }) => sleep(ms, signal).catch(() => {}));
  }

  /** Wakes all calls that wait for their turns. */
  wakeAll(): void {
    this.#waiting.forEach((turn) => turn.abort());
    this.#waiting.clear();
  }

  /** Notes that a call has failed, so that other branches start nothing for a moment. */
  noteError(): void {
    this.errorAt = now();
  }

  /** Records something in the routine. */
  async append(fields: Fields, body: Body, companion?: Companion): Promise<HistoryRecord> {
    if (fields.failed) this.unwrittenErrors++;
    try {
      this.results.write();
      this.facts.write();
      if (fields.failed) this.noteError(); // an outcome in the same write may free a permit first
      const record = await this.execution.store.append(
        { ...fields, parent: this.number || undefined },
        body,
        companion,
      );
      if (fields.failed) this.noteError();
      return record;
    } catch (error) {
      const hasMissedAnswer = isRunstateError(error) && 'missedAnswer' in error.details;
      throw this.interrupt(hasMissedAnswer ? new Restart('one of its waits was answered just as it ended') : error);
    } finally {
      if (fields.failed) this.unwrittenErrors--;
    }
  }

  /** Ends the attempt if a check has found that the replay has not restored the arguments of a step. */
  refuseChanges(error: Error | undefined): void {
    if (error && !this.execution.store.origin.mayLoseChanges) throw this.interrupt(error);
  }

  /** Passes on a request of the SDK. Its error ends the attempt, because a replay would not repeat it. */
  guard<T>(request: Promise<T>): Promise<T> {
    return request.catch((error: unknown) => Promise.reject(this.interrupt(error)));
  }

  /** Discards the records that may have caused the routine's failure, and returns whether there were any. */
  async discardTails(): Promise<boolean> {
    const { store } = this.execution;
    const doubtful = store.history.toDiscard(this.number);
    store.discardTails(doubtful);
    await store.flushed;
    return doubtful.length > 0;
  }

  /** Ends the attempt with `cause`, or else only cuts the routine short. Returns the error to throw. */
  interrupt(cause?: unknown): Interrupted {
    if (cause !== undefined) this.execution.end.stop(cause);
    return regions.getStore()!.cut();
  }
}
