/**
 * Records how the jobs that a handler waits for have ended and in which order, and replays that.
 *
 * Each ending is a note. A history that lacks one still resumes, because SDK 0.2.0 keeps none, and neither does a
 * half-full history unless it is an agent's.
 */

import { setImmediate } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';
import { NonRetryableError, NotFoundError } from '../../../errors.js';
import { now } from '../../../runtime/clock.js';
import { abortable, withController } from '../../../runtime/signals.js';
import { timings } from '../../../runtime/timings.js';
import type { Space } from '../../../session/space.js';
import { isUnfinished, type Task } from '../../tasks.js';
import { block, isLate, withJobWait } from './job-waits.js';
import { toJson } from '../exceptions.js';
import { regions } from '../regions.js';
import { type JobWait, NOTE_STALL_SHARE, OTHER_JOBS, type Routine } from '../routines.js';
import type { Body, HistoryRecord } from '../rules.js';
import { load } from '../stored-values.js';

const POLL_MS = 100; // between the checks of whether an ending must still be withheld
const TIMEOUT_MARGIN_MS = 1000; // by which a caller's timeout may fire later than it did the first time
const SMALL_RESULT_CHARACTERS = 1000; // which a half-full history still keeps by value
const OF_REFERENCE = ['id', 'state'];
const OF_SUCCESS = [...OF_REFERENCE, 'outcome'];
const OF_FAILURE = 'id state mailboxId outcomeReason lastError cause label attempt traceback input'.split(' ');

/** A job that a routine waits for. `read` and `poll` return its latest generation. */
export interface Child {
  space: Space;
  id: string;
  /** Returns at once. */
  read(): Promise<Task>;
  /** Returns when the job has ended, or at the deadline of the wait. */
  poll(wait: JobWait, signal: AbortSignal): Promise<Task>;
  /** Throws `NotFoundError` if the caller's handle may not see a recorded ending, which can be another handle's. */
  check?: (() => Promise<void>) | undefined;
}

/** Returns how a job has ended, or `undefined` if it has not within `ms`. */
export function endingOf(routine: Routine, child: Child, ms: number, signal?: AbortSignal): Promise<Task | undefined> {
  return routine.during(new ResultCall(routine, child, ms, signal).run());
}

/** One call of `Job.result`. It counts as running except in its long poll, which would hold up a `receive`. */
class ResultCall {
  readonly #beganAt = now();
  readonly #region = regions.getStore()!;

  constructor(
    private readonly routine: Routine,
    private readonly child: Child,
    private readonly ms: number,
    private readonly signal: AbortSignal | undefined,
  ) {}

  async run(): Promise<Task | undefined> {
    const { results: children } = this.routine;
    const number = children.count(this.child.id);
    const timeout = this.ms < Infinity && children.findTimeout(this.child.id, number);
    if (timeout) {
      children.hasWithheld = true;
      this.#skipEndingsBefore(timeout); // the job has been retried since
      await this.#region.track(this.#play(timeout));
      return undefined;
    }
    const { check, id } = this.child;
    if (check && this.routine.execution.store.children.has(id)) await this.#region.track(this.#check(check));
    const { note, isFinal } = this.#recall();
    try {
      if (!note || !isFinal) {
        const task = await this.#wait(number, note);
        if (task && this.#needsRead(task)) await this.#loadResult(task);
        if (!task || !note || !this.#describes(note, task))
          return await this.#region.track(this.#keep(task, number, note));
      }
    } catch (error) {
      if (this.signal?.aborted) children.noteOpen(this.child.id, (now() - this.#beganAt) / 1000, note?.number);
      if (note && this.signal?.aborted) this.routine.noteReturned(note); // or the later calls would wait for its turn
      if (!note && error instanceof NotFoundError) children.noteEnded(this.child.id);
      if (!(note && error instanceof NotFoundError)) throw error;
    }
    const noted = note.body.task as Task;
    const task = note.body.isReference ? await this.#region.track(this.#readAgain(noted)) : structuredClone(noted);
    if (this.#needsRead(task)) await this.#loadResult(task);
    await this.#region.track(this.#play(note));
    children.noteEnded(this.child.id);
    if (this.#needsOwnNote(note, task)) await this.#append(task, false);
    return task;
  }

  /** The first run met no outage here, so the handler must not get one. */
  async #check(check: () => Promise<void>): Promise<void> {
    try {
      await this.routine.execution.store.retry(check);
    } catch (error) {
      throw error instanceof NotFoundError ? error : this.routine.interrupt(error);
    }
  }

  /** A retry of an agent keeps a handled failure only if the routine itself has noted it, and not just a step. */
  #needsOwnNote(note: HistoryRecord, { state }: Task): boolean {
    const { execution, number, replay } = this.routine;
    const isForeignFailure = note.parent !== number && state !== 'SUCCEEDED';
    return execution.store.isAgent && isForeignFailure && replay.awaited === undefined;
  }

  /** An agent reads a result from the payload store before the ending takes its turn. */
  #needsRead({ outcome }: Task): boolean {
    const { store } = this.routine.execution;
    return store.isAgent && store.needsRead(outcome);
  }

  #loadResult({ outcome }: Task): Promise<void> {
    return this.#region.track(this.routine.guard(load(this.routine.execution, this.child.space, outcome)));
  }

  /** Returns the job that a note refers to. The first run met no error here, so the handler must not get one. */
  async #readAgain({ id }: Task): Promise<Task> {
    const { routine, child } = this;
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

  /**
   * A failure is final once a step has followed it, or a replay that saw a later success would skip that step.
   *
   * It is not final after the replay has passed those steps, which may have retried the job. Neither is it for a retry of
   * the caller, unless that is an agent and has not thrown it.
   */
  #recall(): { note?: HistoryRecord; isFinal?: boolean } {
    const { routine } = this;
    const { store } = routine.execution;
    const all = store.children.get(this.child.id) ?? [];
    const own = all.filter(({ parent }) => parent === routine.number);
    const notes = own.length > 0 ? own : all;
    const next = routine.replay.nextStart(0)?.number ?? Infinity;
    // A failure that is not final gives way to the endings of its retries, which may have turns of their own.
    const candidates = notes.slice(notes.findLastIndex((each) => each.number < next && this.#isOwn(each)));
    const final = candidates.find((each) => this.#isFinal(each));
    const note = final ?? notes.at(-1);
    if (note === undefined) return {};
    this.#skipEndingsBefore(note);
    return { note, isFinal: final !== undefined };
  }

  #isFinal(note: HistoryRecord): boolean {
    return (note.body.task as Task).state === 'SUCCEEDED' || (this.#isOwn(note) && this.#isFollowed(note));
  }

  /** Returns whether this generation has seen an ending, or this routine of an agent may have handled it. */
  #isOwn({ parent, body }: HistoryRecord): boolean {
    const { execution, results: children, number } = this.routine;
    if (body.seenBy === execution.job.taskId) return true;
    return execution.store.isAgent && parent === number && !children.raised.has((body.task as Task).id);
  }

  /** Returns whether a start has followed an ending. It has not if the routine first waited for a retry. */
  #isFollowed({ number }: HistoryRecord): boolean {
    const start = this.routine.replay.nextStart(number);
    return start !== undefined && (this.routine.results.lastOpen(this.child.id, start.number) ?? 0) < number;
  }

  #skipEndingsBefore({ number }: HistoryRecord): void {
    const endings = this.routine.execution.store.children.get(this.child.id) ?? [];
    for (const ending of endings) if (ending.number < number) this.routine.noteReturned(ending);
  }

  async #play(note: HistoryRecord): Promise<void> {
    const { routine } = this;
    const due = routine.replay.findDue(note.number);
    try {
      if (due) await this.#waitForTurn(due);
      else if ('task' in note.body) await this.#waitUntilSeen(note); // and not for a timeout
      await setImmediate(); // as the live wait did, or parallel calls would run in another order
    } finally {
      if (due) routine.noteReturned(due);
    }
    if (due && routine.execution.check === 'history' && !routine.replay.awaited) {
      throw routine.stopChecking({ kind: 'wait', name: OTHER_JOBS });
    }
  }

  /**
   * If the routine has gone on without the job, withholds its ending until the place where one was first seen.
   *
   * The note that answers the call has no turn of its own if a step has made it, or if it replaces a failure.
   */
  async #waitUntilSeen(note: HistoryRecord): Promise<void> {
    const { results: children, execution, replay } = this.routine;
    const opened = children.lastOpen(this.child.id, note.number) ?? Infinity;
    const seen = execution.store.children.get(this.child.id)!.find(({ number }) => number > opened);
    if (seen) await this.#waitForTurn(replay.dueAfter(seen.number));
  }

  /** Withholds an ending until the earlier records have been returned. For a new ending, that is all of them. */
  async #waitForTurn(note: HistoryRecord | undefined): Promise<void> {
    const { routine } = this;
    const { execution, replay, results: children } = routine;
    const since = now();
    const abandonedAfter = children.findOpen(this.child.id);
    while (!routine.isClosed && !replay.isNext(note)) {
      const awaitsCall = 'key' in replay.awaited!.body;
      // Unless the routine has gone on beside this wait before, its next call may need the ending.
      if (awaitsCall && abandonedAfter === undefined) return;
      // Without an earlier step or wait, it only waits for its turn among other endings.
      children.hasWithheld ||= (replay.nextStart(0)?.number ?? Infinity) < (note?.number ?? Infinity);
      const firesAgain = abandonedAfter && now() < this.#beganAt + 1000 * abandonedAfter + TIMEOUT_MARGIN_MS;
      if (firesAgain) execution.progressAt = now();
      const ms = Math.max(since, execution.progressAt) + NOTE_STALL_SHARE * execution.settings.stallMs - now();
      if (ms <= 0) {
        execution.progressAt = now();
        return routine.skipNotes(true);
      }
      const longestMs = abandonedAfter === 0 ? Infinity : POLL_MS; // thousands can be open at once
      await abortable(routine.sleepUntilTurn(note, Math.min(ms, longestMs)), this.signal);
    }
  }

  #wait(number: number, outdated: HistoryRecord | undefined): Promise<Task | undefined> {
    const { routine, child } = this;
    const timeoutMs = routine.results.limitTimeout(child.id, number, this.ms);
    if (!outdated) routine.results.noteOpen(child.id);
    return withJobWait(routine, { space: child.space, name: `${child.id}#${number}`, timeoutMs }, async (wait) => {
      let task = await this.#region.track(child.read());
      if (isUnfinished(task)) {
        if (outdated) {
          routine.noteReturned(outdated); // the job has been retried
          routine.results.noteOpen(child.id, 0, outdated.number);
        }
        const polling = withController([this.signal, wait.released.signal], ({ signal }) => child.poll(wait, signal));
        task = await block(wait, [{ taskId: task.id }], polling);
      }
      return isUnfinished(task) || isLate(wait, task) ? undefined : task;
    });
  }

  /** Records an ending or a timeout, and returns it in its turn. */
  async #keep(task: Task | undefined, number: number, outdated: HistoryRecord | undefined): Promise<Task | undefined> {
    const { routine, child } = this;
    const wasOpen = routine.results.findOpen(child.id) !== undefined;
    if (outdated) await this.#replace(outdated);
    const mustWait = routine.results.findOpen(child.id, outdated?.number) !== undefined;
    if (!routine.execution.store.omitsChildNotes) {
      if (mustWait) await this.#waitForTurn(undefined);
      else if (task && routine.hasBranches) await this.#letReplayEnd(outdated);
    }
    if (task) await this.#append(task, wasOpen ? !routine.replay.awaited : routine.hasBranches);
    else routine.results.noteTimeout(child.id, number, this.#beganAt, now());
    return task;
  }

  /** Takes the turn of a failure. The endings that wait behind it come first, or a race could change. */
  async #replace(outdated: HistoryRecord): Promise<void> {
    const { routine } = this;
    if (!routine.replay.findDue(outdated.number)) return;
    await this.#waitForTurn(outdated);
    const isHoldingUp = routine.replay.awaited === outdated;
    let following = routine.replay.dueAfter(outdated.number);
    while (following?.kind === 'note' && routine.isWaitingFor(following)) {
      following = routine.replay.dueAfter(following.number);
    }
    routine.noteReturned(outdated);
    if (isHoldingUp) await this.#waitForTurn(following);
  }

  /** Holds a new ending back while other branches replay, because open waits are noted only after a replay. */
  async #letReplayEnd(outdated: HistoryRecord | undefined): Promise<void> {
    const { routine } = this;
    while (routine.replay.awaited) {
      const { awaited } = routine.replay;
      await abortable(routine.sleepUntilTurn(undefined, timings.replayIdleMs), this.signal);
      if (routine.replay.awaited === awaited) return; // the next call may need this ending
    }
    if (!outdated || routine.isClosed) return;
    try {
      // The endings before this one could not note that its job had been retried.
      routine.results.noteOpen(this.child.id, 0, outdated.number);
      routine.writeChildNotes();
    } catch (full) {
      throw routine.interrupt(full);
    }
  }

  async #append(task: Task, ordered: boolean): Promise<void> {
    const { routine, child } = this;
    const { store, end } = routine.execution;
    routine.results.noteEnded(child.id);
    const isKnown = store.children
      .get(child.id)
      ?.some((note) => note.parent === routine.number && this.#describes(note, task));
    if (isKnown || end.closed.aborted) return;
    if (store.omitsChildNotes) {
      // A lone result is the same when it is read again.
      if (ordered || task.state !== 'SUCCEEDED') routine.results.noteUnrecordedEnding();
      return;
    }
    const isLarge = (): boolean => toJson(task.outcome ?? null).length > SMALL_RESULT_CHARACTERS;
    const body = this.#body(task, store.isHalfFull && task.state === 'SUCCEEDED' && isLarge());
    try {
      routine.writeChildNotes();
      if (!ordered) store.appendNote(routine.number, body);
    } catch (full) {
      throw routine.interrupt(full);
    }
    if (ordered) await routine.append({ kind: 'note' }, { ...body, ordered });
  }

  #body(ended: Task, isReference: boolean): Body {
    const ofSuccess = isReference ? OF_REFERENCE : OF_SUCCESS;
    const names = ended.state === 'SUCCEEDED' ? ofSuccess : OF_FAILURE;
    const task = structuredClone(Object.fromEntries(Object.entries(ended).filter(([name]) => names.includes(name))));
    return {
      child: this.child.id,
      task,
      seenBy: this.routine.execution.job.taskId,
      ...(isReference && { isReference }),
    };
  }

  #describes({ body }: HistoryRecord, task: Task): boolean {
    const expected = this.#body(task, body.isReference === true);
    return Object.entries(expected).every(([field, value]) => isDeepStrictEqual(body[field], value));
  }
}

/** Lets an ending from before an import answer for the ID that its job has now. */
export function rename({ execution: { store } }: Routine, oldId: string, id: string, mailboxId: string): void {
  const notes = store.importedChildren.get(oldId);
  store.formerIds.set(id, oldId);
  if (notes === undefined || store.children.has(id)) return;
  const { task: noted, isReference } = notes.at(-1)!.body;
  const task = { ...(noted as Task), id, mailboxId };
  store.children.set(
    id,
    notes.map((note) => ({ ...note, body: { task, isReference } })),
  );
}
