/**
 * Notes which of a routine's waits for jobs had not succeeded when it went on, and decides when to forget that.
 *
 * The Python SDK's inferred/DESIGN.md explains the rules, and sdk/fixtures/other-jobs.json specifies them for both.
 */

import { type HistoryRecord, isStart } from '../../history/rules.js';
import type { Store } from '../../history/store.js';

const REPEATED_DELAY_MS_MAX = 2000; // of a polling loop's own delays, which a replay repeats
const BRIEF_WAIT_MS = 1000;
const FORGOTTEN =
  'goes on with the late result of a job that it had gone on without, because it threw afterwards, as if it were ' +
  'polling. To keep the first outcome, define its queue with `runstate.agent`. To poll, wait again in a loop.';

/** What has ended a routine: its own error or RetryLater, the RetryLater of a step in it, or another job's failure. */
export type Cause = 'error' | 'postponement' | 'busy step' | 'failed job';
export type Decision = 'keep' | 'forget' | 'restore';

interface Facts {
  /** The first and the last call that timed out. */
  timeouts: [number, number];
  /** The seconds after which the caller gave up, or 0. */
  open: number;
}

/** The calls that have timed out on one job since the routine's last record. */
interface Timeouts {
  first: number;
  last: number;
  /** The last call that a replay reaches within `REPEATED_DELAY_MS_MAX`. */
  lastQuick: number;
  /** The time that the routine has spent between the calls. */
  delayMs: number;
  /** When the last one returned. */
  endedAt: number;
}

/** The notes of one pass through a routine. */
export class ChildNotes {
  /** Whether a note has kept an ending from the routine, and the routine has made no progress since. */
  hasWithheld = false;
  /** The notes that this pass ignores, to find out whether the routine polls their jobs. */
  readonly onTrial: Set<HistoryRecord>;
  /** Whether one of those jobs has given this pass another answer than its note. */
  hasDeviated = false;
  /** In an agent, the IDs of the tasks whose failures the routine has thrown instead of handling them. */
  readonly raised: Set<string>;
  readonly #calls = new Map<string, number>();
  // These two are unwritten.
  readonly #timeouts = new Map<string, Timeouts>();
  readonly #open = new Map<string, Facts['open']>();
  /** By whether they are imported, and the job's ID. */
  readonly #notes = new Map<string, HistoryRecord[]>();
  #hasUnrecordedEnding = false;
  #trial: HistoryRecord | undefined;

  constructor(
    private readonly store: Store,
    private readonly routine: number,
    private readonly taskId: string,
  ) {
    this.#trial = this.#with('forgetsAfter').find(({ number }) => number > this.#lastStart());
    this.onTrial = new Set(this.#factsOfTrial());
    this.raised = new Set(this.#with('raised').flatMap(({ body }) => body.raised as string[]));
    this.#factsAfter(0).forEach((note) => this.#index(note));
  }

  #index(note: HistoryRecord): void {
    for (const jobId of Object.keys({ ...(note.body.timeouts as object), ...(note.body.open as object) })) {
      const key = `${this.store.imported.has(note.number)} ${jobId}`;
      this.#notes.set(key, [...(this.#notes.get(key) ?? []), note]);
    }
  }

  #with(field: string): HistoryRecord[] {
    return this.store.history.notesIn(this.routine, field);
  }

  #factsAfter(after: number): HistoryRecord[] {
    return this.#with('timeouts').filter(({ number }) => number > after);
  }

  #factsOfTrial(): HistoryRecord[] {
    return this.#trial ? this.#factsAfter(this.#trial.body.forgetsAfter as number) : [];
  }

  /** Returns the number of the routine's last step, wait or received message. */
  #lastStart(): number {
    return this.store.history.recordsIn(this.routine).findLast((each) => isStart(each) || each.receives)?.number ?? 0;
  }

  #find<F extends keyof Facts>(field: F, jobId: string, onTrial = false): { note: HistoryRecord; fact: Facts[F] }[] {
    const find = (isImported: boolean, knownAs = '') =>
      (this.#notes.get(`${isImported} ${knownAs}`) ?? []).flatMap((note) => {
        const fact = (note.body[field] as Record<string, Facts[F]>)[knownAs];
        return fact === undefined || this.onTrial.has(note) !== onTrial ? [] : [{ note, fact }];
      });
    return [...find(true, this.store.formerIds.get(jobId)), ...find(false, jobId)];
  }

  // ------------------------------------------------------------------ what a replay learns

  /**
   * Returns the ID under which the waits of a handle are noted, given its first ID and its present one.
   *
   * The present one can differ in a replay, which skips the steps that have moved the handle to a retry. It counts only
   * if it has notes already, because SDK 0.4.0 always used it.
   */
  idFor(firstId: string, latestId: string): string {
    const hasNotes = this.store.children.has(latestId) || this.#notes.has(`false ${latestId}`);
    return hasNotes ? latestId : firstId;
  }

  /** Returns the number of a wait for a job that begins now. */
  count(jobId: string): number {
    const call = (this.#calls.get(jobId) ?? 0) + 1;
    this.#calls.set(jobId, call);
    return call;
  }

  /** Returns the note that says that a wait has timed out. */
  findTimeout(jobId: string, call: number, onTrial = false): HistoryRecord | undefined {
    return this.#find('timeouts', jobId, onTrial).find(({ fact: [first, last] }) => first <= call && call <= last)
      ?.note;
  }

  /**
   * If the routine went on beside a wait for the job, returns the seconds after which its caller gave up, or 0.
   *
   * `after` is the number of the job's noted failure if it has been retried since, because older notes are stale.
   */
  findOpen(jobId: string, after = 0): number | undefined {
    const seconds = this.#find('open', jobId).flatMap(({ note, fact }) => (note.number > after ? [fact] : []));
    return seconds.length === 0 ? undefined : Math.max(...seconds);
  }

  /** Returns the number of the last earlier note that says that the routine went on beside a wait for the job. */
  lastOpen(jobId: string, before: number): number | undefined {
    return this.#find('open', jobId).findLast(({ note }) => note.number < before)?.note.number;
  }

  /** Returns how long a wait may take. A step that is only busy must not wait for the whole timeout again. */
  limitTimeout(jobId: string, call: number, ms: number): number {
    return this.#trial?.body.isBrief && this.findTimeout(jobId, call, true) ? Math.min(ms, BRIEF_WAIT_MS) : ms;
  }

  // ------------------------------------------------------------------ what the routine sees

  noteOpen(jobId: string, abandonedAfter = 0, after = 0): void {
    const known = this.findOpen(jobId, after);
    if (known !== undefined && (abandonedAfter === 0 || known > 0)) return;
    this.#open.set(jobId, Math.max(abandonedAfter, this.#open.get(jobId) ?? 0));
  }

  noteTimeout(jobId: string, call: number, beganAt: number, endedAt: number): void {
    const timeouts = this.#timeouts.get(jobId) ?? { first: call, last: call, lastQuick: call, delayMs: 0, endedAt };
    timeouts.delayMs += Math.max(beganAt - timeouts.endedAt, 0);
    timeouts.endedAt = endedAt;
    timeouts.last = call;
    if (timeouts.delayMs <= REPEATED_DELAY_MS_MAX) timeouts.lastQuick = call;
    this.#timeouts.set(jobId, timeouts);
    this.#open.delete(jobId);
  }

  /** Notes that a wait has found its job ended or deleted, whether in the cluster or in a note. */
  noteEnded(jobId: string): void {
    this.#open.delete(jobId);
    const timeouts = this.#timeouts.get(jobId);
    // Otherwise each replay of a loop that sleeps would take as long as the job.
    if (timeouts) timeouts.last = timeouts.lastQuick;
    this.hasDeviated ||= this.#find('timeouts', jobId, true).length + this.#find('open', jobId, true).length > 0;
  }

  /** Lets a retry of an agent reopen these failures, even if another branch has started a step since. */
  noteRaised(taskIds: readonly (string | undefined)[]): void {
    const ended = new Set(this.#with('child').map(({ body }) => (body.task as { id: string }).id));
    const raised = [...ended].filter((id) => taskIds.includes(id) && !this.raised.has(id));
    if (raised.length > 0) this.store.appendNote(this.routine, { raised });
  }

  noteUnrecordedEnding(): void {
    this.#hasUnrecordedEnding = true;
  }

  get hasUnwrittenTimeouts(): boolean {
    return this.#timeouts.size > 0 || [...this.#open.values()].some(Boolean);
  }

  /** Whether a replay will not learn all that the routine has seen. */
  get lacksRoom(): boolean {
    return this.store.omitsChildNotes && (this.#timeouts.size + this.#open.size > 0 || this.#hasUnrecordedEnding);
  }

  /** Appends what has not been written. */
  write(ordered: boolean): void {
    if (this.#timeouts.size + this.#open.size === 0 || this.#trial || this.store.omitsChildNotes) return;
    const body = {
      timeouts: Object.fromEntries([...this.#timeouts].map(([jobId, { first, last }]) => [jobId, [first, last]])),
      open: Object.fromEntries(this.#open),
      ordered: ordered && this.#timeouts.size > 0,
    };
    this.#index(this.store.appendNote(this.routine, body));
    this.#timeouts.clear();
    this.#open.clear();
  }

  // ------------------------------------------------------------------ forgetting

  /**
   * Forgets what the next pass may find out again, now that the routine has thrown. Only this forgets a note.
   *
   * @param isEarly Whether the routine has not repeated all its steps and waits.
   */
  decide(cause: Cause, isEarly: boolean): Decision {
    if (isEarly && this.restore()) return 'restore';
    const mayPoll = this.hasWithheld && !isEarly && cause !== 'failed job' && !this.store.isAgent;
    const stale = cause === 'busy step' ? [] : this.#factsAfter(this.#lastStart());
    this.store.discard(stale);
    const startsTrial = mayPoll && !this.#trial && this.#startTrial(cause);
    // An early error restarts the job in the same attempt, and a timeout must count through that.
    const startsOver = cause === 'postponement' || (cause !== 'busy step' && !isEarly);
    if (startsOver || this.#trial) this.store.discard(this.#with('deadline'));
    return startsTrial || (mayPoll && stale.length > 0) ? 'forget' : 'keep';
  }

  /** Puts the notes that may be forgotten on trial, and returns whether there are any. */
  #startTrial(cause: Cause): boolean {
    const keptUntil = this.#keptUntil(cause);
    if (this.#factsAfter(keptUntil).length === 0) return false;
    this.#trial = this.store.appendNote(this.routine, { forgetsAfter: keptUntil, isBrief: cause === 'busy step' });
    return true;
  }

  /** Returns the number of the record before which nothing may be forgotten. */
  #keptUntil(cause: Cause): number {
    const restored = this.#with('restoredBy').findLast(({ body }) => body.restoredBy === this.taskId);
    const hasFailedStep = this.store.history.tail(this.routine).some(({ kind }) => kind === 'outcome');
    const isOwnError = cause === 'postponement' || (cause === 'error' && !hasFailedStep);
    if (isOwnError) return restored?.number ?? 0;
    // A step's error may be an outage, and an earlier step may have acted on the timeout through a closure.
    const acted = cause === 'error' ? this.#lastFinishedStep() : 0;
    return Math.max(restored?.number ?? 0, acted, this.store.history.lastReceipt());
  }

  /** Returns the number of the routine's last step that has succeeded, or 0. */
  #lastFinishedStep(): number {
    const { history } = this.store;
    const hasSucceeded = (start: HistoryRecord): boolean => {
      const end = history.outcomeOf(start);
      return start.kind === 'step' && end !== undefined && !end.failed;
    };
    return history.recordsIn(this.routine).findLast(hasSucceeded)?.number ?? 0;
  }

  /** Whether a received message, which may be an approval, has followed a note of the trial. */
  get forgetsPastMessage(): boolean {
    return (this.#factsOfTrial()[0]?.number ?? Infinity) < this.store.history.lastReceipt();
  }

  /** Keeps the notes or the new answers, before a record that depends on them. Returns whether a trial has ended. */
  endTrial(): boolean {
    if (!this.#trial) return false;
    if (this.hasDeviated) this.store.warnOfPlainRule('forgotten timeout', FORGOTTEN);
    this.#closeTrial(this.hasDeviated ? [...this.onTrial] : []);
    // A second note on the same timeout would take a turn in the replay, but no call would ask for it.
    for (const [jobId, { last }] of this.#timeouts) if (this.findTimeout(jobId, last)) this.#timeouts.delete(jobId);
    return true;
  }

  /** Returns to the notes if the history does not fit the new answers. Returns whether there were any. */
  restore(): boolean {
    if (!this.#trial || !this.hasDeviated) return false;
    this.cancelTrial();
    this.store.appendNote(this.routine, { restoredBy: this.taskId });
    return true;
  }

  /** Discards what the routine has learned during its trial, if it has one. */
  cancelTrial(): void {
    const trial = this.#trial;
    if (trial === undefined) return;
    this.#timeouts.clear();
    this.#open.clear();
    this.#closeTrial([...this.#with('child'), ...this.#with('deadline')].filter(({ number }) => number > trial.number));
  }

  #closeTrial(discarded: readonly HistoryRecord[]): void {
    this.store.discard([...discarded, ...this.#with('forgetsAfter')]);
    this.#trial = undefined;
    this.onTrial.clear();
    this.hasDeviated = false;
    this.#notes.clear();
    this.#factsAfter(0).forEach((note) => this.#index(note));
  }
}
