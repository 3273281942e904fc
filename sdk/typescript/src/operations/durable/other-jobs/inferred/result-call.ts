/**
 * Records how the jobs that a handler waits for have ended and in which order, and replays that.
 *
 * Each ending is a note. A history that lacks one still resumes, because SDK 0.2.0 keeps none, and neither does a
 * half-full history unless it is an agent's.
 */

import { setImmediate } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';
import { NotFoundError } from '../../../../errors.js';
import { now } from '../../../../runtime/clock.js';
import { abortable, withController } from '../../../../runtime/signals.js';
import { isUnfinished, type Task } from '../../../tasks.js';
import { regions } from '../../state/regions.js';
import { OTHER_JOBS, type Routine } from '../../state/routines.js';
import type { Body, HistoryRecord } from '../../history/rules.js';
import { stopAtLastResult, TIMEOUT_MARGIN_MS } from '../../engine/turns.js';
import { checkAccess, type Child, endingFields, loadResult, needsRead, needsReference, taskOf } from '../children.js';
import { block, isLate, withJobWait } from '../job-waits.js';
import type { ChildNotes } from './child-notes.js';
import { type InferredResults, NOTE_STALL_SHARE } from './results.js';

const POLL_MS = 100; // between the checks of whether an ending must still be withheld
const REPLAY_IDLE_MS = 100; // for which a new ending waits for the next call of a replay

/** One call of `Job.result`. It counts as running except in its long poll, which would hold up a `receive`. */
export class InferredCall {
  readonly #beganAt = now();
  readonly #region = regions.getStore()!;
  readonly #results: InferredResults;
  readonly #notes: ChildNotes;
  private readonly child: Child;

  constructor(
    private readonly routine: Routine,
    child: Child,
    private readonly ms: number,
    private readonly signal: AbortSignal | undefined,
  ) {
    this.#results = routine.results as InferredResults;
    this.#notes = this.#results.notes;
    this.child = { ...child, id: this.#notes.idFor(child.id, child.latestId) };
  }

  async run(): Promise<Task | undefined> {
    const number = this.#notes.count(this.child.id);
    const timeout = this.ms < Infinity && this.#notes.findTimeout(this.child.id, number);
    if (timeout) {
      this.#notes.hasWithheld = true;
      this.#skipEndingsBefore(timeout); // the job has been retried since
      await this.#region.track(this.#play(timeout));
      return undefined;
    }
    const { check, id } = this.child;
    if (check && this.routine.execution.store.children.has(id)) await checkAccess(this.routine, check);
    const { note, isFinal } = this.#recall();
    try {
      if (!note || !isFinal) {
        const task = await this.#wait(number, note);
        if (task && needsRead(this.routine, task)) await loadResult(this.routine, this.child, task);
        if (!task || !note || !this.#describes(note, task))
          return await this.#region.track(this.#keep(task, number, note));
      }
    } catch (error) {
      if (this.signal?.aborted) this.#notes.noteOpen(this.child.id, (now() - this.#beganAt) / 1000, note?.number);
      if (note && this.signal?.aborted) this.routine.noteReturned(note); // or the later calls would wait for its turn
      if (!note && error instanceof NotFoundError) this.#notes.noteEnded(this.child.id);
      if (!(note && error instanceof NotFoundError)) throw error;
    }
    const task = await taskOf(this.routine, this.child, note);
    await this.#region.track(this.#play(note));
    this.#notes.noteEnded(this.child.id);
    if (this.#needsOwnNote(note, task)) await this.#append(task, false);
    return task;
  }

  /** A retry of an agent keeps a handled failure only if the routine itself has noted it, and not just a step. */
  #needsOwnNote(note: HistoryRecord, { state }: Task): boolean {
    const { execution, number, replay } = this.routine;
    const isForeignFailure = note.parent !== number && state !== 'SUCCEEDED';
    return execution.store.isAgent && isForeignFailure && replay.awaited === undefined;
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
    const { execution, number } = this.routine;
    if (body.seenBy === execution.job.taskId) return true;
    return execution.store.isAgent && parent === number && !this.#notes.raised.has((body.task as Task).id);
  }

  /** Returns whether a start has followed an ending. It has not if the routine first waited for a retry. */
  #isFollowed({ number }: HistoryRecord): boolean {
    const start = this.routine.replay.nextStart(number);
    return start !== undefined && (this.#notes.lastOpen(this.child.id, start.number) ?? 0) < number;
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
    if (due) stopAtLastResult(routine, { kind: 'wait', name: OTHER_JOBS });
  }

  /**
   * If the routine has gone on without the job, withholds its ending until the place where one was first seen.
   *
   * The note that answers the call has no turn of its own if a step has made it, or if it replaces a failure.
   */
  async #waitUntilSeen(note: HistoryRecord): Promise<void> {
    const { execution, replay } = this.routine;
    const opened = this.#notes.lastOpen(this.child.id, note.number) ?? Infinity;
    const seen = execution.store.children.get(this.child.id)!.find(({ number }) => number > opened);
    if (seen) await this.#waitForTurn(replay.dueAfter(seen.number));
  }

  /** Withholds an ending until the earlier records have been returned. For a new ending, that is all of them. */
  async #waitForTurn(note: HistoryRecord | undefined): Promise<void> {
    const { routine } = this;
    const { execution, replay } = routine;
    const since = execution.now();
    const abandonedAfter = this.#notes.findOpen(this.child.id);
    while (!routine.isClosed && !replay.isNext(note)) {
      const awaitsCall = 'key' in replay.awaited!.body;
      // Unless the routine has gone on beside this wait before, its next call may need the ending.
      if (awaitsCall && abandonedAfter === undefined) return;
      // Without an earlier step or wait, it only waits for its turn among other endings.
      this.#notes.hasWithheld ||= (replay.nextStart(0)?.number ?? Infinity) < (note?.number ?? Infinity);
      const firesAgain = abandonedAfter && now() < this.#beganAt + 1000 * abandonedAfter + TIMEOUT_MARGIN_MS;
      if (firesAgain) execution.noteProgress();
      const ms =
        Math.max(since, execution.progressAt) + NOTE_STALL_SHARE * execution.settings.stallMs - execution.now();
      if (ms <= 0) {
        execution.noteProgress();
        return this.#results.giveUpOrder();
      }
      const longestMs = abandonedAfter === 0 ? Infinity : POLL_MS; // thousands can be open at once
      await abortable(routine.sleepUntilTurn(note, Math.min(Math.max(ms, POLL_MS), longestMs)), this.signal);
    }
  }

  #wait(number: number, outdated: HistoryRecord | undefined): Promise<Task | undefined> {
    const { routine, child } = this;
    const timeoutMs = this.#notes.limitTimeout(child.id, number, this.ms);
    if (!outdated) this.#notes.noteOpen(child.id);
    return withJobWait(routine, { space: child.space, name: `${child.id}#${number}`, timeoutMs }, async (wait) => {
      let task = await this.#region.track(child.read(this.signal));
      if (isUnfinished(task)) {
        if (outdated) {
          routine.noteReturned(outdated); // the job has been retried
          this.#notes.noteOpen(child.id, 0, outdated.number);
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
    const wasOpen = this.#notes.findOpen(child.id) !== undefined;
    if (outdated) await this.#replace(outdated);
    const mustWait = this.#notes.findOpen(child.id, outdated?.number) !== undefined;
    if (!routine.execution.store.omitsChildNotes) {
      if (mustWait) await this.#waitForTurn(undefined);
      else if (task && routine.hasBranches) await this.#letReplayEnd(outdated);
    }
    if (task) await this.#append(task, wasOpen ? !routine.replay.awaited : routine.hasBranches);
    else this.#notes.noteTimeout(child.id, number, this.#beganAt, now());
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
      await abortable(routine.sleepUntilTurn(undefined, REPLAY_IDLE_MS), this.signal);
      if (routine.replay.awaited === awaited) return this.#warnIfRacing(); // the next call may need this ending
    }
    if (!outdated || routine.isClosed) return;
    try {
      // The endings before this one could not note that its job had been retried.
      this.#notes.noteOpen(this.child.id, 0, outdated.number);
      this.#results.write();
    } catch (full) {
      throw routine.interrupt(full);
    }
  }

  #warnIfRacing(): void {
    const { jobWaits, store } = this.routine.execution;
    if (![...jobWaits].some(({ routine }) => routine === this.routine)) return;
    store.warnOfPlainRule(
      'unrecorded race',
      'has got one of several results while another branch was slow to replay, so its history may not show which came ' +
        'first. If they race, decide that inside a step. A job that begins under `runstate.agent` always records the order.',
    );
  }

  async #append(task: Task, ordered: boolean): Promise<void> {
    const { routine, child } = this;
    const { store, end } = routine.execution;
    this.#notes.noteEnded(child.id);
    const isKnown = store.children
      .get(child.id)
      ?.some((note) => note.parent === routine.number && this.#describes(note, task));
    if (isKnown || end.closed.aborted) return;
    if (store.omitsChildNotes) {
      // A lone result is the same when it is read again.
      if (ordered || task.state !== 'SUCCEEDED') this.#notes.noteUnrecordedEnding();
      return;
    }
    const body = this.#body(task, needsReference(store, task));
    try {
      this.#results.write();
      if (!ordered) store.appendNote(routine.number, body);
    } catch (full) {
      throw routine.interrupt(full);
    }
    if (ordered) await routine.append({ kind: 'note' }, { ...body, ordered });
  }

  #body(ended: Task, isReference: boolean): Body {
    return { ...endingFields(this.child.id, ended, isReference), seenBy: this.routine.execution.job.taskId };
  }

  #describes({ body }: HistoryRecord, task: Task): boolean {
    const expected = this.#body(task, body.isReference === true);
    return Object.entries(expected).every(([field, value]) => isDeepStrictEqual(body[field], value));
  }
}
