/** One call of `Job.result` in a durable job. It returns in the turn of its record, or else after the replay. */

import { setImmediate } from 'node:timers/promises';
import { now, sleep } from '../../core/runtime/clock.js';
import { toJson } from '../../core/runtime/json.js';
import { LinkedController, whenAborted, withController } from '../../core/runtime/signals.js';
import type { Space } from '../../core/session/space.js';
import { isUnfinished, type Task } from '../../core/waits/tasks.js';
import { noteRefusal } from '../../core/work/context.js';
import type { Refusal } from '../../core/work/refusals.js';
import { regions } from '../../core/work/regions.js';
import { classify } from '../../core/work/verdicts.js';
import { isRunstateError, LeaseLostError, NonRetryableError, NotFoundError, type RunstateError } from '../../errors.js';
import { discardDoubted } from '../engine/failures.js';
import { refuseIfEnded } from '../engine/gate.js';
import { load } from '../engine/stored-values.js';
import { stopAtLastResult, stopChecking, takeTurn, TIMEOUT_MARGIN_MS, waitForTurn } from '../engine/turns.js';
import { describe, type Description, rebuild } from '../history/exceptions.js';
import { type Body, hasSucceeded, type HistoryRecord, timeoutsOf } from '../history/rules.js';
import type { Store } from '../history/store.js';
import { Phase } from '../state/attempt-end.js';
import { missesOf, type RecordedResults } from '../state/recorded-results.js';
import type { JobWait, NotedCall, Routine } from '../state/routines.js';
import { type Contender, isPolled, type Rank } from '../state/upcast-waits.js';
import { block, isLate, withJobWait } from './job-waits.js';

const SMALL_RESULT_CHARACTERS = 1000; // which a half-full history still keeps by value
const OF_REFERENCE = ['id', 'state'];
const OF_SUCCESS = [...OF_REFERENCE, 'outcome'];
const OF_FAILURE = 'id state mailboxId outcomeReason lastError cause label attempt traceback input'.split(' ');

/** A job that a routine waits for. `read` and `poll` return its latest generation. */
export interface Child {
  space: Space;
  /** The ID with which its handle was made. A later one can come from a step that a replay skips. */
  id: string;
  /** The handle's present ID. */
  latestId: string;
  /** That of its queue, if the handle knows it. */
  mailboxId: string | undefined;
  /** Returns at once. */
  read(signal: AbortSignal | undefined): Promise<Task>;
  /** Returns when the job has ended, or at the deadline of the wait. */
  poll(wait: JobWait, signal: AbortSignal): Promise<Task>;
  /** Returns the budget's refusal that the caller inherits from an ending. */
  refusalOf(task: Task): Refusal | undefined;
  /** Throws `NotFoundError` if the caller's handle may not see a recorded ending, which can be another handle's. */
  check?: (() => Promise<void>) | undefined;
}

/** Returns how a job has ended, or `undefined` if it has not within `ms`. */
export function endingOf(routine: Routine, child: Child, ms: number, signal?: AbortSignal): Promise<Task | undefined> {
  return routine.during(new RecordedCall(routine, child, ms, signal).run());
}

/** It counts as running except in its long poll, which would hold up a `receive`. A replay ignores a later abort. */
class RecordedCall {
  readonly #beganAt = now();
  readonly #region = regions.getStore()!;
  readonly #results: RecordedResults;
  readonly #call: NotedCall;
  readonly #name: string;
  readonly #number: number;
  readonly #timedNumber: number;
  readonly #answered = new LinkedController();
  #answer: { ending: HistoryRecord; written: Promise<unknown> } | undefined;
  #contender: Contender | undefined;

  constructor(
    private readonly routine: Routine,
    private readonly child: Child,
    private readonly ms: number,
    private readonly signal: AbortSignal | undefined,
  ) {
    this.#results = routine.results;
    this.#call = { kind: 'result', name: child.id };
    const { origin } = routine.execution.store;
    this.#name = [child.latestId, child.id].find((id) => origin.jobIds.has(id)) ?? this.#results.nameOf(child.id);
    this.#number = this.#results.count(this.#name);
    // Waits with a timeout are counted apart, or a parallel one without could take the number of a timeout.
    this.#timedNumber = ms < Infinity ? this.#results.count(timeoutsOf(this.#name)) : 0;
    if (this.#timedNumber > 0 && origin.lacksResults) this.#timedNumber = this.#number;
  }

  async run(): Promise<Task | undefined> {
    const task = await this.#replayOrWait();
    if (task && task.state !== 'SUCCEEDED') this.routine.noteError();
    return task;
  }

  async #replayOrWait(): Promise<Task | undefined> {
    const results = this.#results;
    const timeout = results.findMiss(timeoutsOf(this.#name), this.#timedNumber);
    if (timeout) {
      const late = await this.#findLateEnding(timeout);
      await this.#takeTurn(timeout);
      const task = late && (await this.#taskOf(late));
      if (task) results.noteReturned(late, task);
      return task;
    }
    const giveUp = results.findMiss(this.#name, this.#number);
    if (giveUp && !(await this.#findLateEnding(giveUp))) {
      await this.#region.track(this.#outlast(missesOf(giveUp)[this.#name]![2]!));
    }
    for (let ending; (ending = results.findEnding(this.#name, this.#number));) {
      if (hasSucceeded(ending) || (await this.#isCurrent(ending))) return this.#replay(ending);
    }
    const remove = results.addPending(this.#name, (ending, written) => {
      this.#answer = { ending, written };
      this.#answered.abort();
    });
    try {
      return await this.#waitLive(remove, giveUp !== undefined);
    } finally {
      remove();
      this.#stopContending();
    }
  }

  // ------------------------------------------------------------------ replaying

  /** Withholds the ending until the caller aborts again, or the replay would take another branch. */
  async #outlast(seconds: number): Promise<void> {
    const { execution } = this.routine;
    const ms = this.#beganAt + 1000 * seconds + TIMEOUT_MARGIN_MS - now();
    execution.noteProgress(ms);
    await withController([this.signal, execution.end.closed], ({ signal }) => sleep(ms, signal).catch(() => {}));
    this.signal?.throwIfAborted();
    if (execution.end.closed.aborted) throw this.routine.interrupt();
  }

  /** Returns whether a failure still counts. If nothing has followed it, it gives way to a retry. */
  async #isCurrent(failure: HistoryRecord): Promise<boolean> {
    if (this.#results.isHandled(failure)) return true;
    const task = await this.#readAgain();
    if (task && task.id !== (failure.body.task as Task | undefined)?.id) {
      this.#results.forget(failure);
      this.routine.noteReturned(failure);
    }
    return this.#results.isValid(failure);
  }

  /** Returns the ending that replaces a miss, because the routine polls the job. */
  async #findLateEnding(miss: HistoryRecord): Promise<HistoryRecord | undefined> {
    const { store, check } = this.routine.execution;
    const late = this.#results.findLateEnding(this.#name, this.#number);
    if (late || check || !isPolled(store, miss)) return late;
    const task = await this.#readAgain();
    if (task === undefined || isUnfinished(task) || !isPolled(store, miss)) return undefined;
    const fields = endingFields(store, this.child.id, task);
    return this.#writing(() => this.#results.recordLateEnding(this.#name, this.#number, fields));
  }

  /** Returns the present state of a job that has a note, or `undefined` if it has been deleted. */
  async #readAgain(): Promise<Task | undefined> {
    try {
      return await this.#region.track(this.child.read(this.routine.execution.job.signal));
    } catch (error) {
      if (error instanceof NotFoundError) return undefined;
      throw this.routine.interrupt(error); // the first run met no error here, so the handler must not get one
    }
  }

  async #replay(ending: HistoryRecord): Promise<Task> {
    if ('error' in ending.body) {
      await this.#takeTurn(ending);
      throw rebuild(ending.body.error as Description);
    }
    const task = await this.#taskOf(ending);
    // If the routine knows the ending, a replay takes no turn either.
    this.#results.noteReturned(this.#results.wasReturned(ending) ? ending : await this.#takeTurn(ending), task);
    return task;
  }

  async #taskOf(ending: HistoryRecord): Promise<Task> {
    const { routine, child } = this;
    try {
      if (child.check) await checkAccess(routine, child.check);
    } catch (error) {
      if (ending.body.call === this.#number) routine.skip(ending);
      throw error;
    }
    if (!routine.execution.store.imported.has(ending.number)) return taskOf(routine, child, ending);
    return this.#withNewIds(await taskOf(routine, child, ending, child.id));
  }

  /** Returns a task from before an import with the IDs that it has now. */
  #withNewIds(task: Task): Task {
    return { ...task, id: this.child.id, mailboxId: this.child.mailboxId ?? task.mailboxId };
  }

  /** Returns the note in its turn, or else the copy that has taken its place. */
  async #takeTurn(note: HistoryRecord): Promise<HistoryRecord> {
    const { routine } = this;
    const turn = 'unplaced' in note.body ? this.#takeUnrecordedTurn(note) : takeTurn(routine, note, this.#call);
    await this.#region.track(turn);
    const isOutOfTurn = this.#results.isOutOfTurn(note);
    routine.noteReturned(note);
    const returned = isOutOfTurn ? this.#writing(() => this.#moveHere(note)) : note;
    stopAtLastResult(routine, this.#call);
    return returned;
  }

  /** The copy of a note no longer counts as imported, so it must have the present IDs. */
  #moveHere(note: HistoryRecord): HistoryRecord {
    const task = note.body.task as Task | undefined;
    if (!task || !this.routine.execution.store.imported.has(note.number)) return this.#results.moveHere(note);
    return this.#results.moveHere(note, { child: this.child.id, task: this.#withNewIds(task) });
  }

  // ------------------------------------------------------------------ live work

  async #waitLive(stopWaiting: () => void, hasGivenUpBefore: boolean): Promise<Task | undefined> {
    const { routine, signal } = this;
    let found: Task | RunstateError | undefined;
    try {
      await this.#region.track(waitForTurn(routine, this.#results.liveFrom(this.#name), this.#call, signal));
      refuseIfEnded(routine, this.#call);
      if (routine.execution.check) throw stopChecking(routine, this.#call);
      discardDoubted(routine);
      if (this.#results.gaps.exist) this.#contend();
      found = await this.#lookUp();
    } catch (error) {
      if (!signal?.aborted || routine.phase >= Phase.CLOSED) throw error;
      if (this.#answer === undefined) {
        if (!hasGivenUpBefore) this.#noteMiss(this.#name, this.#number, true);
        throw error;
      }
    }
    // During a replay, a new note is placed before the awaited record. So it is written and returned in one turn.
    if (routine.replay.awaited && this.#answer === undefined) {
      const endedAt = isRunstateError(found) ? undefined : found?.endedAt;
      await this.#region.track(this.#letEarlierOnesPass({ endedAt: endedAt ? Date.parse(endedAt) : 0, note: 0 }));
    }
    const isOwn = this.#answer === undefined;
    // In a closed routine, no call can follow.
    if (isOwn && routine.phase < Phase.CLOSED) this.#write(found);
    stopWaiting();
    return this.#region.track(this.#handOver(found, isOwn));
  }

  /** Returns the job once it has ended, the error that keeps the call from knowing that, or `undefined`. */
  async #lookUp(): Promise<Task | RunstateError | undefined> {
    const { routine } = this;
    try {
      return await this.#find();
    } catch (error) {
      if (this.#answer !== undefined) return undefined;
      if (this.signal?.aborted || !isRunstateError(error)) throw error;
      const isFailure = ['retry', 'fail'].includes(classify(error).job) && !(error instanceof LeaseLostError);
      if (!isFailure) throw routine.interrupt(error);
      return error;
    }
  }

  async #find(): Promise<Task | undefined> {
    const { routine, child } = this;
    // Another routine may have an ending that has outlasted its job.
    const known = routine.execution.store.children.get(child.id)?.filter(({ body }) => !body.isReference) ?? [];
    const success = known.find(hasSucceeded);
    try {
      if (success === undefined) return await this.#wait();
    } catch (error) {
      if (!(error instanceof NotFoundError) || known.length === 0) throw error;
    }
    if (child.check) await checkAccess(routine, child.check);
    return taskOf(routine, child, success ?? known.at(-1)!);
  }

  async #wait(): Promise<Task | undefined> {
    const { routine, child } = this;
    const options = { space: child.space, name: `${this.#name}#${this.#timedNumber}`, timeoutMs: this.ms };
    const task = await withJobWait(routine, options, (wait) =>
      withController([this.signal, this.#answered.signal, wait.released.signal], async ({ signal }) => {
        let task = await this.#region.track(child.read(signal));
        if (isUnfinished(task)) {
          this.#stopContending();
          task = await block(wait, [{ taskId: task.id }], child.poll(wait, signal));
        }
        return isUnfinished(task) || isLate(wait, task) ? undefined : task;
      }),
    );
    if (task && routine.execution.store.needsRead(task.outcome)) await loadResult(routine, child, task);
    return task;
  }

  #write(found: Task | RunstateError | undefined): void {
    const results = this.#results;
    if (found === undefined) return this.#noteMiss(timeoutsOf(this.#name), this.#timedNumber, false);
    if (isRunstateError(found))
      return this.#writing(() => results.recordError(this.#name, this.#number, describe(found)));
    const refusal = this.child.refusalOf(found);
    // No call can follow this. With a record, a step that is just starting could make the failure final.
    if (refusal) return noteRefusal(refusal, { isCap: true });
    const fields = endingFields(this.routine.execution.store, this.child.id, found);
    this.#writing(() => results.recordEnding(this.#name, fields));
  }

  #noteMiss(name: string, call: number, hasGivenUp: boolean): void {
    this.#writing(() => this.#results.noteMiss(name, call, this.#beganAt, now(), hasGivenUp));
  }

  /** Returns what the call has found after the outcomes before it. All waits for a job return together. */
  async #handOver(found: Task | RunstateError | undefined, isOwn: boolean): Promise<Task | undefined> {
    const { routine } = this;
    const answer = this.#answer;
    const written = answer?.written ?? routine.execution.store.flushed;
    const isReplaying = routine.replay.awaited !== undefined;
    if (answer && !isOwn) found = await this.#taskOf(answer.ending);
    if (routine.hasBranches && !isReplaying) await written;
    if (answer === undefined && !isReplaying) await setImmediate(); // the promise may be that of another outcome
    if (isRunstateError(found)) throw found;
    if (answer && found) this.#results.noteReturned(answer.ending, found);
    return found;
  }

  // ------------------------------------------------------------------ races that an upcast history has not recorded

  /** Like `takeTurn`, for an upcast note that the calls before it may depend on. */
  async #takeUnrecordedTurn(note: HistoryRecord): Promise<void> {
    const { routine } = this;
    await waitForTurn(routine, routine.replay.dueCallBefore(note) ?? note, this.#call);
    this.#contend();
    await this.#letEarlierOnesPass({ endedAt: 0, note: note.number }).finally(() => this.#stopContending());
  }

  /** Holds up the parallel waits that have no recorded turn, unless they are known to come first. */
  #contend(): void {
    if (this.routine.hasBranches) this.#contender = this.#results.gaps.enter(this.#name);
  }

  #stopContending(): void {
    if (this.#contender) this.#results.gaps.leave(this.#contender);
    this.#contender = undefined;
  }

  /** Waits for a turn of its own. A contender first lets the replay go as far as it can, and the lower ranks return. */
  async #letEarlierOnesPass(rank: Rank): Promise<void> {
    const { routine } = this;
    const contender = this.#contender;
    if (contender === undefined) return setImmediate();
    contender.rank = rank;
    contender.ranked.resolve();
    if (this.#results.gaps.isGuess(contender)) this.#warnOfGuess();
    for (;;) {
      const { awaited } = routine.replay;
      await setImmediate();
      if (awaited === undefined || routine.phase >= Phase.CLOSED || this.#answer) return;
      if (routine.replay.awaited !== awaited) continue;
      const ahead = this.#results.gaps.aheadOf(rank);
      if (ahead === undefined) return;
      await Promise.race([ahead, whenAborted(this.#answered.signal)]);
    }
  }

  #warnOfGuess(): void {
    const { space, taskId, delivery } = this.routine.execution.job;
    space.session.warnOnce(
      `job ${taskId} began under an SDK that did not record which of the jobs that it waited for ended first. It now ` +
        'gets their results in the order in which they ended, which can differ from its first run. If they raced, ' +
        `check its outcome with \`runstate explain ${taskId} --content\`.`,
      `unrecorded race ${delivery.mailboxId}`,
    );
  }

  /** Ends the attempt if the history is full. */
  #writing<T>(write: () => T): T {
    try {
      return write();
    } catch (full) {
      throw this.routine.interrupt(full);
    }
  }
}

// ------------------------------------------------------------------ the form in which a history keeps an ending

/** Returns the fields of a note that has a job's ending, or that refers to its result. */
function endingFields(store: Store, jobId: string, ended: Task): Body {
  const isReference = needsReference(store, ended);
  const ofSuccess = isReference ? OF_REFERENCE : OF_SUCCESS;
  const names = ended.state === 'SUCCEEDED' ? ofSuccess : OF_FAILURE;
  const task = structuredClone(Object.fromEntries(Object.entries(ended).filter(([name]) => names.includes(name))));
  return { child: jobId, task, ...(isReference && { isReference }) };
}

/** Returns whether a history has no room for a job's result, so that it only refers to that. */
function needsReference({ isHalfFull }: Store, { state, outcome }: Task): boolean {
  return isHalfFull && state === 'SUCCEEDED' && toJson(outcome ?? null).length > SMALL_RESULT_CHARACTERS;
}

/** Call this before a note answers a call. Throws `NotFoundError` if the caller's handle may not see the job. */
async function checkAccess(routine: Routine, check: () => Promise<void>): Promise<void> {
  try {
    await regions.getStore()!.track(routine.execution.store.retry(check));
  } catch (error) {
    // The first run met no outage here, so the handler must not get one.
    throw error instanceof NotFoundError ? error : routine.interrupt(error);
  }
}

/** Reads a result from the payload store, which must precede the turn of its ending. */
function loadResult(routine: Routine, { space }: Child, { outcome }: Task): Promise<void> {
  return regions.getStore()!.track(routine.guard(load(routine.execution, space, outcome)));
}

/** Returns the task that a note has or refers to, after its result has been read. */
async function taskOf(routine: Routine, child: Child, { body }: HistoryRecord, id?: string): Promise<Task> {
  const noted = body.task as Task;
  const task = body.isReference
    ? await regions.getStore()!.track(readAgain(routine, child, id ?? noted.id))
    : structuredClone(noted);
  if (routine.execution.store.needsRead(task.outcome)) await loadResult(routine, child, task);
  return task;
}

/** Returns the job that a note refers to. The first run met no error here, so the handler must not get one. */
async function readAgain(routine: Routine, child: Child, id: string): Promise<Task> {
  const read = (taskId: string): Promise<Task> =>
    routine.execution.store.retry(() => child.space.call('GET /tasks/{taskId}', { params: { taskId } }));
  try {
    let task = await read(id);
    while (task.retriedAs !== undefined) task = await read(task.retriedAs); // an import may give an earlier generation
    if (task.state === 'SUCCEEDED') return task;
  } catch (error) {
    if (!(error instanceof NotFoundError)) throw routine.interrupt(error);
  }
  const message =
    `failed to replay the result of job ${child.id}: this job's history was more than half full, so it only refers ` +
    "to that job, which has been deleted since. Raise the ttl of that job's queue. To send it again, retry this job " +
    'with --from-step.';
  throw routine.interrupt(new NonRetryableError(message));
}
