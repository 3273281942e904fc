/** The state of one attempt at a durable job, and the turns of its calls in the replay. */

import { setImmediate } from 'node:timers/promises';
import { DELAY_MS_MAX } from '../../durations.js';
import { DivergedError, isRunstateError } from '../../errors.js';
import { callStorage } from '../../runtime/call-state.js';
import { now, sleep, startTimer } from '../../runtime/clock.js';
import { detach } from '../../runtime/detached.js';
import { abortable, LinkedController, onAbort, whenAborted, withController } from '../../runtime/signals.js';
import { timings } from '../../runtime/timings.js';
import { Refusals, routineRefusals } from '../billing/refusals.js';
import { RetryLater } from '../consuming/delays.js';
import type { JobContext } from '../job-context.js';
import { AttemptEnd, type Pause, Phase, type Target } from './attempt-end.js';
import { failureText, shorten } from './content.js';
import { ChildNotes } from './other-jobs/child-notes.js';
import { DateWatch } from './warnings/dates.js';
import {
  CHANGED_QUESTION,
  describe,
  digest,
  explain,
  type Made,
  NO_MODEL_CALL,
  type Unmatched,
} from './warnings/divergence.js';
import { Embeddings } from './embeddings.js';
import { type Interrupted, type Region, regions } from './regions.js';
import { LEFT_BEHIND, Restart, UNFIT_RESULT } from './restarts.js';
import { type Body, HANDLER, type HistoryRecord, isStart, Replay } from './rules.js';
import { type Companion, type Fields, LOGGED_CHARACTERS, type Store } from './store.js';
import { ToolWatch } from './warnings/tools.js';

const SIBLING_STALL_MS = 1000; // for which a wait lets the replay of another step stand still
const POLL_MS = 10;
const TRIAL_STALL_MS = 3000; // replaces `stallMs` for a new call after a late result, which the history may not fit
/** Of `stallMs`, so that a note gives way before any other call finds the replay stuck. */
export const NOTE_STALL_SHARE = 0.5;
/** The name of a wait for jobs in `Region.wait`. */
export const OTHER_JOBS = 'other jobs';

export const routines = callStorage<Routine>();
/** Each requests a slot of a `callThrough` around the caller, and resolves once that is granted. */
export const deferredSlots = callStorage<readonly (() => Promise<void>)[]>();
/** The attempts of this process that are not closed yet. */
export const runningAttempts = new Set<Execution>();

/** Runs `task` so that its calls are not recorded. */
export function outsideHistory<T>(task: () => T): T {
  return routines.getStore() === undefined ? task() : routines.run(undefined!, () => regions.run(undefined!, task));
}

/** Passes on an unrecorded call of the SDK. If it has a name, a pause lets it finish, until the attempt is closed. */
export function keepingBusy<T>(name: string | undefined, call: Promise<T>): Promise<T> {
  const execution = routines.getStore()?.execution;
  if (name === undefined || execution === undefined) return call;
  const { job, end, settings } = execution;
  const region = regions.getStore()!;
  void region.track(abortable(call, end.closed));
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
  /** Whether new jobs follow the rules of `agent`. */
  isAgent: boolean;
  /** Whether its jobs stream their text. */
  streams: boolean;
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
  readonly dates: DateWatch;
  /** The credentials of its model requests. A client may add them to an error, which a step then records. */
  readonly secrets = new Set<string>();
  /** The passes through the routines that have begun, by their numbers. */
  readonly replays = new Map<number, Replay>();
  /** When a record was last returned. */
  progressAt = now();
  /** The waits for other jobs that are open or were cut off. */
  readonly jobWaits = new Set<JobWait>();

  constructor(
    readonly job: JobContext,
    readonly store: Store,
    readonly settings: ExecutionSettings,
    readonly check?: CheckMode,
  ) {
    this.end = new AttemptEnd(settings.pauseMs !== undefined, job.signal);
    this.dates = new DateWatch(store);
  }

  /** Returns the time by which the attempt can be stuck. */
  now(): number {
    return now();
  }

  /** Whether an interrupt may be the cause of an error in a region. */
  isUnwinding(region = regions.getStore()!): boolean {
    return this.end.phase === Phase.INTERRUPTED || region.isLeft;
  }

  /**
   * Waits until other unfinished steps have replayed their records, unless they stall.
   *
   * Otherwise a step that sends reminders until this wait ends would stop before its last record, and diverge.
   */
  async letReplaysFinish(): Promise<void> {
    const isReplaying = (step: number): boolean => !this.replays.has(step) || !!this.replays.get(step)!.awaited;
    while (now() < this.progressAt + SIBLING_STALL_MS && this.store.history.openSteps().some(isReplaying)) {
      if (this.end.closed.aborted) return;
      await sleep(POLL_MS);
    }
  }

  /** Reports a wait that cannot end in this attempt. Other branches continue for a while. */
  pause(wait: Omit<Pause, 'closesAt'>): void {
    const { end, settings } = this;
    // Closing a check would hide a stuck branch as a pause.
    if (end.phase === Phase.OPEN && !this.check) {
      const cancel = detach(() => startTimer(settings.stallMs, () => end.close()));
      onAbort(end.closed, cancel);
    }
    end.notePause({ ...wait, closesAt: this.check ? Infinity : this.now() + settings.stallMs });
  }

  /** Decides how the attempt ends. Returns its error, or `undefined` if the handler's own result or error stands. */
  conclude(): unknown {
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
  readonly embeddings: Embeddings;
  readonly results: ChildNotes;
  /** Those of budgets, for its own unrecorded calls. */
  readonly refusals = new Refusals();
  /** Whether its function has thrown an error of its own, and only its running steps are left. */
  hasThrown = false;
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
  readonly #unmatched: Unmatched[] = [];
  readonly #warnings = new Map<string, () => void>();

  /** @param key The idempotency key of a step. */
  constructor(
    readonly execution: Execution,
    readonly number: number,
    readonly key = '',
    readonly parent?: Routine,
  ) {
    this.results = new ChildNotes(execution.store, number, execution.job.taskId!);
    if (execution.check) this.results.cancelTrial(); // the history was recorded under the notes
    this.replay = new Replay(execution.store.history, number);
    this.results.onTrial.forEach((note) => this.replay.noteReturned(note));
    this.tools = new ToolWatch(execution.settings.repeatableTools);
    this.embeddings = new Embeddings(execution.store, number);
    execution.replays.set(number, this.replay);
  }

  /** This routine and those that enclose it. */
  get lineage(): Routine[] {
    return [this, ...(this.parent?.lineage ?? [])];
  }

  /** Whether no further call may start in the current region. */
  get isClosed(): boolean {
    const { job, end } = this.execution;
    return job.delivery.lease.isLost || end.closed.aborted || this.execution.isUnwinding();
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

  /** Runs the routine's own function in the current region. It returns only after all its records have been replayed. */
  async run<T>(fn: () => Promise<T>): Promise<T> {
    const region = regions.getStore()!;
    const result = routines.run(this, () => routineRefusals.run(this.refusals, fn));
    void Promise.resolve(result).then(
      () => this.#warnIfRaced(region),
      () => {},
    );
    const value = await region.waitFor(result).finally(() => this.#noteEnd(region));
    this.skipNotes(false);
    await this.#waitForTurn(undefined);
    if (this.execution.store.isAgent) {
      // A client may end a stream at its timeout without reading the error, which is then not recorded yet.
      await Promise.allSettled([...this.responses].flatMap(([ended, stream]) => (stream.isAborted() ? [ended] : [])));
    }
    if (region.state === 'running' && !this.execution.isUnwinding(region)) this.#throwIfModelHasFailed();
    return value;
  }

  /** Some clients end a stream without throwing its error, so that the routine returns an empty answer. */
  #throwIfModelHasFailed(): void {
    const { store } = this.execution;
    const failure = store.history.unhandledFailure(this.number);
    // An open stream is a later call, although it has no record yet.
    if (failure === undefined || this.responses.size > 0) return;
    const who = this.number === HANDLER ? 'its handler' : 'a step';
    const text = shorten(failureText(failure.body), LOGGED_CHARACTERS);
    const problem = `${who} returned although its last call of model '${failure.name ?? ''}' had failed (${text})`;
    if (store.isAgent)
      throw new Error(`${problem}. To go on without that answer, call another model or a step after it.`);
    store.warnOfPlainRule(
      'hidden model error',
      `may get an incomplete result, because ${problem}. To fail such attempts, define its queue with \`runstate.agent\`.`,
    );
  }

  /** If its function has ended by itself, nobody awaits the waits for jobs that it leaves open, and no part follows. */
  #noteEnd({ state }: Region): void {
    const { jobWaits, store } = this.execution;
    if (state !== 'running' || this.isClosed) return;
    for (const wait of jobWaits) if (wait.routine === this) jobWaits.delete(wait);
    store.stream?.endRoutine(this.number, this.streamParts);
  }

  /** A wait that found no message never settles, so code that returns has not awaited it. */
  #warnIfRaced({ wait }: Region): void {
    const { job } = this.execution;
    if (wait === undefined) return;
    const remedy =
      wait === OTHER_JOBS
        ? 'With pauseAfter, put long work beside a wait for a job into a step.'
        : 'Use `receiveAny(topics, { timeout })` for the first of several messages.';
    job.space.session.warn(
      `job ${job.taskId} sleeps until its wait for '${wait}' ends, although the code around that wait has returned. ` +
        `Nothing wins a race against a wait. ${remedy}`,
    );
  }

  /** Warns of code that a replay cannot repeat. In a step, that matters only if a nested step or wait follows. */
  warnIfReplayed(topic: string, warn: () => void): void {
    if (this.number === HANDLER) warn();
    else this.#warnings.set(topic, warn);
  }

  /** Call this before a step or a wait runs in the routine. A replay must repeat all that has come before. */
  prepareStart(): void {
    this.embeddings.write();
    if (this.results.lacksRoom) this.execution.store.warnOfLostNotes();
    this.#warnings.forEach((warn) => warn());
  }

  /** Notes a call that is made now, and the record that it matches. */
  noteCall(made: Made, record: HistoryRecord | undefined): NotedCall {
    if (record) return made;
    const call = { ...made, digests: digest(made) };
    if (this.replay.awaited) this.#unmatched.push(call);
    return call;
  }

  /**
   * Waits until a record may be returned.
   *
   * The check of an unfinished job withholds a routine's last result, because the code after it may never have run.
   */
  async play(record: HistoryRecord, call: NotedCall): Promise<void> {
    await this.#waitForTurn(record, call);
    await this.during(setImmediate()); // or this record could overtake the next call of the previous record's caller
    this.noteReturned(record);
    if (this.execution.check === 'history' && !this.replay.awaited && !isStart(record)) throw this.stopChecking(call);
  }

  /** Passes the turn in the replay to the next record. */
  noteReturned(record: HistoryRecord): void {
    this.execution.progressAt = now();
    this.replay.noteReturned(record);
    const { awaited } = this.replay;
    this.#waiting.get(awaited)?.abort();
    this.#waiting.delete(awaited);
  }

  /** Stops returning the results of other jobs in order, so that a note never makes a replay diverge. */
  skipNotes(isStalled: boolean): void {
    const { job } = this.execution;
    this.replay.dueNotes().forEach((note) => this.noteReturned(note));
    if (!isStalled) return;
    job.space.session.warn(
      `job ${job.taskId} has not repeated its waits for other jobs in their recorded order, so a race between them may ` +
        'end differently. Make the same calls at every replay, and limit a wait with its own timeout. If the handler ' +
        'is only slow, set a longer replayTimeout.',
    );
  }

  /** Waits until the earlier records of the routine have been returned. Without a record, that is all of them. */
  async #waitForTurn(record: HistoryRecord | undefined, call?: NotedCall): Promise<void> {
    const { execution } = this;
    const since = now();
    while (!this.replay.isNext(record)) {
      if (execution.end.closed.aborted) throw this.interrupt();
      const isNote = this.replay.awaited!.kind === 'note';
      const mayNotFit = !record && this.lineage.some(({ results }) => results.hasDeviated);
      const longestMs = execution.settings.stallMs * (isNote ? NOTE_STALL_SHARE : 1);
      const stallMs = mayNotFit && !isNote ? Math.min(longestMs, TRIAL_STALL_MS) : longestMs;
      const ms = Math.max(since, execution.progressAt) + stallMs - now();
      if (ms > 0) await this.sleepUntilTurn(record, ms);
      else if (isNote) this.skipNotes(true);
      else throw this.interrupt(this.#endStuckReplay(call));
    }
  }

  /** Returns whether a call is waiting for the turn of a record. */
  isWaitingFor(record: HistoryRecord): boolean {
    return this.#waiting.has(record);
  }

  /** Sleeps until a record is next or the attempt is closed, but no longer than `ms`. */
  sleepUntilTurn(record: HistoryRecord | undefined, ms: number): Promise<void> {
    const turn = this.#waiting.get(record) ?? new LinkedController();
    this.#waiting.set(record, turn);
    return withController([turn.signal, this.execution.end.closed], ({ signal }) => sleep(ms, signal).catch(() => {}));
  }

  #endStuckReplay(call: NotedCall | undefined): Error {
    if (this.lineage.some(({ results }) => results.restore())) {
      return new Restart(UNFIT_RESULT);
    }
    const { store, job, check, settings } = this.execution;
    const tail = check === 'result' ? [] : this.replay.toDiscardIfStuck();
    const awaited = this.replay.awaited!;
    const then = this.replay.nextStart();
    const cause = explain(awaited, this.#unmatched, call);
    store.discard(tail);
    if (tail[0] !== undefined) {
      job.space.session.warn(
        `job ${job.taskId} restarts and pays again from ${describe(tail[0])} on, because its handler did not repeat ` +
          `that call. ${cause}`,
      );
      return new Restart(`it did not repeat ${describe(tail[0])}`);
    }
    const after = then ? `, and ${describe(then)} comes after it` : '';
    let problem = `the handler did not repeat ${describe(awaited)} within ${settings.stallMs / 1000} s${after}. ${cause}`;
    const hasModelCall = store.history.recordsWith('key').some(({ kind }) => kind === 'model');
    if (!(hasModelCall || cause === CHANGED_QUESTION)) problem += ` ${NO_MODEL_CALL}`;
    if (check) return new DivergedError(problem);
    return new DivergedError(
      `${problem} If its code ` +
        `has changed, raise the queue's version, keep the old code for \`jobVersion() <= ${store.version}\`, and retry ` +
        "the job. Otherwise it may depend on a value that no step returned, such as the time, a tool's result or a " +
        'session: see "Replayable handlers" in the manual. To repeat all work from ' +
        'there, including side effects and approvals, run ' +
        `\`runstate retry ${job.taskId} --from-step ${awaited.ends ?? awaited.number}\`. ` +
        'If it is only slow, set a longer replayTimeout.',
    );
  }

  /**
   * Runs new work after the replay. `afterResponses` also waits until open streams are recorded.
   *
   * Otherwise a crash could lose the reply that asked for the work. A check enters only a step that `resumes`.
   */
  async live<T>(
    work: () => Promise<T>,
    call?: NotedCall,
    { afterResponses = false, resumes = false, isRetry = false } = {},
  ): Promise<T> {
    const { settings, store, check } = this.execution;
    await this.#waitForTurn(undefined, call);
    if (check && !resumes) throw this.stopChecking(call!);
    for (const request of deferredSlots.getStore() ?? []) {
      await Promise.race([request(), whenAborted(this.execution.end.closed)]);
    }
    if (afterResponses) {
      const ended = Promise.allSettled(this.responses.keys());
      if (this.responses.size > 0) this.#warnOfUnreadStreams(ended);
      await ended;
    }
    if (this.isClosed) {
      if (call && this.execution.end.isPausing) this.#warnLeftBehind(call);
      throw this.interrupt();
    }
    // Any other job may first tell its customer in a step, as it could with SDK 0.4.0.
    if (store.isAgent) this.throwIfCutShortByCap();
    if (settings.isStopping?.()) throw this.interrupt(new RetryLater(0));
    try {
      store.requireRoom();
    } catch (error) {
      throw this.interrupt(error);
    }
    return isRetry ? work() : this.during(regions.getStore()!.track(work())); // its first try still counts as running
  }

  /** Until `ended`, watches for a stream that holds up a step or a wait although nobody reads it. */
  #warnOfUnreadStreams(ended: Promise<unknown>): void {
    const { job } = this.execution;
    const ms = timings.unreadStreamMs;
    const awaited = [...this.responses.keys()];
    const check = (): void => {
      if (!awaited.some((each) => this.responses.get(each)?.isUnreadFor(ms))) return;
      job.space.session.warnOnce(
        `job ${job.taskId} cannot start a step or a wait until a model's stream has ended, and nothing reads that ` +
          'stream meanwhile. Read it to its end or close it first, and call no step or `receive` inside its loop.',
        `unread stream ${job.delivery.mailboxId}`,
      );
    };
    const timer = setInterval(check, ms).unref();
    void ended.then(() => clearInterval(timer));
  }

  /**
   * With `failAtCap`, records nothing more of a routine that has caught the refusal of a spent budget.
   *
   * A replay would not meet the refusal again, so the job would succeed with what the routine had made of it.
   */
  throwIfCutShortByCap(): void {
    if (this.execution.job.failsAtCap && this.refusals.cap) throw this.interrupt(this.refusals.cap);
  }

  /** Ends a branch of a check that has nothing left to replay. Like a wait, it lets the others continue. */
  stopChecking(call: NotedCall): Interrupted {
    const { execution } = this;
    if (execution.end.closed.aborted) return this.interrupt();
    if (execution.check === 'result') {
      return this.interrupt(new DivergedError(`the handler comes to ${describe(call)}, which has no record.`));
    }
    this.pause(call.kind, now() + DELAY_MS_MAX);
    return regions.getStore()!.cut(call.kind);
  }

  #warnLeftBehind({ name }: NotedCall): void {
    const { execution } = this;
    const { job, settings } = execution;
    if (execution.end.restartsForLateCalls(execution.store.hasAppended)) {
      execution.end.noteRestart(new Restart(LEFT_BEHIND));
    }
    if (execution.end.restart) return;
    const awaited = this.lineage.at(-1)!.topics.length > 0 ? 'a message' : OTHER_JOBS;
    job.space.session.warn(
      `job ${job.taskId} pauses for ${awaited}, so its parallel call of '${name}' starts only at its next wake. After ` +
        `a wait, other branches continue only while they run steps, model calls or \`once\`, and for ${settings.stallMs / 1000} s. ` +
        'Put each tool and all other slow work into a step, or set a longer replayTimeout.',
    );
  }

  /** Call this before each record of the routine. During its replay, a recorded call may still need the open jobs. */
  writeChildNotes(): void {
    if (!this.replay.awaited) this.results.write(this.hasBranches);
  }

  /** Call this before a record that depends on what the routine has seen. */
  noteProgress(): void {
    this.results.hasWithheld = false;
    for (const routine of this.lineage) if (routine.results.endTrial()) routine.writeChildNotes();
  }

  /** Records something in the routine. */
  async append(fields: Fields, body: Body, companion?: Companion): Promise<HistoryRecord> {
    try {
      // A step's error is no progress, because the step may poll for what its caller has gone without.
      if (fields.kind !== 'note' && !(fields.kind === 'outcome' && fields.failed)) this.noteProgress();
      this.writeChildNotes();
      return await this.execution.store.append({ ...fields, parent: this.number || undefined }, body, companion);
    } catch (error) {
      const hasMissedAnswer = isRunstateError(error) && 'missedAnswer' in error.details;
      throw this.interrupt(hasMissedAnswer ? new Restart('one of its waits was answered just as it ended') : error);
    }
  }

  /** Passes on a request of the SDK. Its error ends the attempt, because a replay would not repeat it. */
  guard<T>(request: Promise<T>): Promise<T> {
    return request.catch((error: unknown) => Promise.reject(this.interrupt(error)));
  }

  /** Discards the records that may have caused the routine's failure, and returns whether there were any. */
  async discardTails(): Promise<boolean> {
    const { store } = this.execution;
    const doubtful = store.history.toDiscard(this.number);
    store.discard(doubtful);
    await store.flushed;
    return doubtful.length > 0;
  }

  /** Ends the attempt with `cause`, or with the one that it has. Returns the error to throw. */
  interrupt(cause?: unknown): Interrupted {
    if (cause !== undefined) this.execution.end.stop(cause);
    return regions.getStore()!.cut();
  }
}
