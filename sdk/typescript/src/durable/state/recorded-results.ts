/**
 * What a routine has seen of other jobs. Each such fact is a note, so a replay infers nothing.
 *
 * An *ending* is a job's result or failure, or the error of the wait for it. A *miss* is a wait that has timed out, or
 * that its caller has aborted.
 */

import type { Task } from '../../core/waits/tasks.js';
import { failedJobIds, RetryLater } from '../../core/work/verdicts.js';
import type { Description } from '../history/exceptions.js';
import {
  type Body,
  hasSucceeded,
  type HistoryRecord,
  placeOf,
  type Replay,
  takesTurn,
  timeoutsOf,
} from '../history/rules.js';
import type { Store } from '../history/store.js';
import { Gaps } from './upcast-waits.js';

const REPEATED_DELAY_MS_MAX = 2000; // of a polling loop's own delays, which a replay repeats

/** The first and the last wait, and the seconds after which their callers gave up, unless they timed out. */
type StoredMisses = [number, number, number | null];

/** Gets an ending, and a promise that resolves in its turn. */
export type Answer = (ending: HistoryRecord, written: Promise<unknown>) => void;

/** Consecutive waits for one job that have missed it since the routine's last record. */
interface Misses {
  first: number;
  last: number;
  /** The last wait that a replay reaches within `REPEATED_DELAY_MS_MAX`. */
  lastQuick: number;
  /** After how long their callers gave up, unless they timed out. */
  seconds: number | null;
  /** The time that a replay would take for them. */
  delayMs: number;
  /** When the last one ended. */
  endedAt: number;
}

export function missesOf({ body }: HistoryRecord): Record<string, StoredMisses> {
  return (body.misses ?? {}) as Record<string, StoredMisses>;
}

function add<K, V>(sets: Map<K, Set<V>>, key: K, value: V): void {
  sets.set(key, (sets.get(key) ?? new Set<V>()).add(value));
}

/** The notes of one pass through a routine. */
export class RecordedResults {
  /** The waits that an upcast history lacks. */
  readonly gaps: Gaps;
  /** The endings that have reached a caller. */
  readonly #returned = new Set<HistoryRecord>();
  /** Those of failed jobs, by the ID that their caller got. */
  readonly #failures = new Map<string | undefined, Set<HistoryRecord>>();
  /** By job, what answers each wait that has no ending yet. */
  readonly #pending = new Map<string, Set<Answer>>();
  readonly #calls = new Map<string, number>();
  readonly #sent = new Map<string, HistoryRecord>();
  readonly #endings = new Map<string, Set<HistoryRecord>>();
  readonly #misses = new Map<string, Set<HistoryRecord>>();
  readonly #unwritten = new Map<string, Misses>();
  readonly #void = new Map<string, HistoryRecord>();
  readonly #store: Store;

  /** @param parent The notes of the routine around this one. */
  constructor(
    store: Store,
    private readonly routine: number,
    private readonly replay: Replay,
    private readonly parent: RecordedResults | undefined,
    private readonly hasBranches: () => boolean,
  ) {
    this.#store = store;
    this.gaps = new Gaps(store, routine, replay);
    const valid = new Set(store.history.validIn(routine).filter((record) => !replay.doubted.includes(record)));
    valid.forEach((note) => this.#index(note));
    for (const note of store.history.notesIn(routine, 'awaits')) {
      if (!valid.has(note)) this.#void.set(note.body.awaits as string, note);
    }
  }

  #index(note: HistoryRecord): void {
    if ('awaits' in note.body) add(this.#endings, note.body.awaits as string, note);
    for (const name of Object.keys(missesOf(note))) add(this.#misses, name, note);
  }

  #unindex(note: HistoryRecord): void {
    this.#endings.get(note.body.awaits as string)?.delete(note);
    for (const name of Object.keys(missesOf(note))) this.#misses.get(name)!.delete(note);
  }

  // ------------------------------------------------------------------ what a replay learns

  noteSent(jobId: string, outcome: HistoryRecord): void {
    if (!this.#sent.has(jobId)) this.#sent.set(jobId, outcome);
  }

  /** Returns the name of a job in the notes. An import changes its ID, but not the step that has sent it. */
  nameOf(jobId: string, before = Infinity): string {
    const outcome = this.#sent.get(jobId);
    if (outcome && outcome.number < before) return `step ${outcome.ends}`;
    // What an enclosing routine has sent since this one began depends on timing.
    return this.parent?.nameOf(jobId, this.routine) ?? jobId;
  }

  /** Returns the number of a wait that begins now. */
  count(name: string, by = 1): number {
    const call = (this.#calls.get(name) ?? 0) + by;
    this.#calls.set(name, call);
    return call;
  }

  findMiss(name: string, call: number): HistoryRecord | undefined {
    return [...(this.#misses.get(name) ?? [])].find((note) => {
      const [first, last] = missesOf(note)[name]!;
      return first <= call && call <= last;
    });
  }

  /** Returns the ending that has answered a wait. A success also answers all later ones. */
  findEnding(name: string, call: number): HistoryRecord | undefined {
    return [...(this.#endings.get(name) ?? [])].find((note) => {
      const { body, number } = note;
      // This is an upcast failure, whose waits were not counted.
      if ('answersUntil' in body) return this.replay.findDue(body.answersUntil as number) !== undefined;
      if (body.call === call || ((body.call as number) > call && 'task' in body)) return true;
      // After an import, an ID that a new step has returned can be that of another job in the history.
      const isDoubtful = this.#store.imported.has(number) && name === body.child;
      return hasSucceeded(note) && !(isDoubtful && this.replay.awaited === undefined);
    });
  }

  /** Returns the ending with which polls.ts has replaced the miss of a wait. */
  findLateEnding(name: string, call: number): HistoryRecord | undefined {
    return this.#endings
      .get(name)
      ?.values()
      .find(({ body }) => 'late' in body && (body.call as number) <= call);
  }

  /** Returns the record in whose turn a wait without an ending may read its job, unless that is the end of the replay. */
  liveFrom(name: string): HistoryRecord | undefined {
    const isWithheld = this.replay.doubted.some(({ body }) => body.awaits === name);
    return isWithheld ? undefined : this.gaps.liveFrom(name);
  }

  /** Returns whether a step or a wait has followed an ending, so that a replay must get it again. */
  isHandled(ending: HistoryRecord): boolean {
    return this.#store.history.lastStart(this.routine) > placeOf(ending);
  }

  wasReturned(ending: HistoryRecord): boolean {
    return this.#returned.has(ending);
  }

  // ------------------------------------------------------------------ what the routine sees

  /** Lets the next ending of a job answer a wait. Returns a function that undoes this. */
  addPending(name: string, answer: Answer): () => void {
    add(this.#pending, name, answer);
    return () => this.#pending.get(name)?.delete(answer);
  }

  /** Keeps a miss in memory until the next record, because nothing recorded depends on it before that. */
  noteMiss(name: string, call: number, beganAt: number, endedAt: number, hasGivenUp: boolean): void {
    if ((this.#unwritten.get(name)?.last ?? call - 1) !== call - 1) this.write();
    const fresh = { first: call, last: call, lastQuick: call, seconds: null, delayMs: 0, endedAt };
    const misses = this.#unwritten.get(name) ?? fresh;
    this.#unwritten.set(name, misses);
    misses.delayMs += Math.max(beganAt - misses.endedAt, 0);
    misses.endedAt = endedAt;
    misses.last = call;
    if (misses.delayMs <= REPEATED_DELAY_MS_MAX) misses.lastQuick = call;
    if (hasGivenUp) {
      misses.seconds = Math.max(misses.seconds ?? 0, (endedAt - beganAt) / 1000);
      misses.delayMs += endedAt - beganAt;
    }
    // The next record that depends on it is in the history already.
    if (this.replay.awaited) this.write();
  }

  /** Call this before each record of the routine. Throws `NonRetryableError` if the history is full. */
  write(): void {
    if (this.#calls.size > 0) this.gaps.close();
    if (this.#unwritten.size === 0) return;
    const entries = [...this.#unwritten].map(([name, { first, last, seconds }]) => [name, [first, last, seconds]]);
    const hasTimeout = [...this.#unwritten.values()].some(({ seconds }) => seconds === null);
    this.#append({ misses: Object.fromEntries(entries), ...(!hasTimeout && { ordered: false }) });
    this.#unwritten.clear();
  }

  /** Records an ending, and answers all pending waits for its job with it. */
  recordEnding(name: string, fields: Body): void {
    for (const each of [name, timeoutsOf(name)]) {
      const misses = this.#unwritten.get(each);
      if (misses === undefined) continue;
      // Otherwise each replay of a loop that sleeps would take as long as the job.
      for (const counted of new Set([name, each])) this.count(counted, misses.lastQuick - misses.last);
      misses.last = misses.lastQuick;
    }
    this.write();
    const ending = this.#append({ ...fields, awaits: name, call: this.#calls.get(name) });
    const written = this.#store.flushed;
    const replaced = this.#void.get(name);
    if (replaced) this.#discardVoid(replaced);
    this.#void.delete(name);
    this.#pending.get(name)?.forEach((answer) => answer(ending, written));
    this.#pending.delete(name);
  }

  /** Records the ending that a polling wait has found. It returns in the turn of that wait's miss. */
  recordLateEnding(name: string, call: number, fields: Body): HistoryRecord {
    return this.#append({ ...fields, awaits: name, call, late: true, ordered: false });
  }

  /** Records the error of one wait. Another handle for the same job may not get it. */
  recordError(name: string, call: number, error: Description): void {
    this.write();
    this.#append({ awaits: name, call, error });
  }

  /** Without branches nothing can race, so a note takes no turn. A replay may then read results in any order. */
  #append(body: Body): HistoryRecord {
    const note = this.#store.appendNote(this.routine, {
      ordered: this.hasBranches(),
      ...body,
      ...this.replay.turnField(),
    });
    this.#index(note);
    return note;
  }

  /** Returns whether an upcast note that returns now must get a turn that it lacks. */
  isOutOfTurn(note: HistoryRecord): boolean {
    return 'unplaced' in note.body && this.hasBranches() && this.isValid(note) && note !== this.replay.awaited;
  }

  /** Replaces a note that has returned out of turn, so that it always returns at this place. Returns its copy. */
  moveHere(note: HistoryRecord, changes?: Body): HistoryRecord {
    const body: Body = { ...note.body, ...changes, ordered: true, voids: [note.number] };
    delete body.unplaced;
    delete body.turn;
    this.#unindex(note);
    const copy = this.#append(body);
    this.#discardVoid(note);
    return copy;
  }

  /** An old note stays, or the others would be translated differently. */
  #discardVoid(note: HistoryRecord): void {
    if (note.number > this.#store.origin.lastOldRecord) this.#store.discard([note]);
  }

  /** Notes that a caller gets an ending, as this task. */
  noteReturned(ending: HistoryRecord, { id, state }: Task): void {
    this.#returned.add(ending);
    if (state !== 'SUCCEEDED') add(this.#failures, id, ending);
  }

  // ------------------------------------------------------------------ forgetting

  /** Returns whether an ending or a miss has been neither replaced nor forgotten. */
  isValid(note: HistoryRecord): boolean {
    if ('awaits' in note.body) return this.#endings.get(note.body.awaits as string)!.has(note);
    return Object.keys(missesOf(note)).every((name) => this.#misses.get(name)!.has(note));
  }

  /** Forgets a failure that nothing has followed, because its job has been retried since. */
  forget(failure: HistoryRecord): void {
    if (!this.isValid(failure)) return;
    this.#unindex(failure);
    this.#store.discard([failure]);
  }

  #thrown(error: unknown): HistoryRecord[] {
    return failedJobIds(error).flatMap((id) => [...(this.#failures.get(id) ?? [])]);
  }

  /** Returns the failures that have caused an error, and that a step or a wait has followed. */
  followedFailures(error: unknown): HistoryRecord[] {
    return this.#thrown(error).filter((note) => this.isHandled(note));
  }

  /** Lets the next pass wait again for the thrown failures and the timeouts that nothing has followed. */
  afterError(error: unknown, { isRefusal, isEarly }: { isRefusal: boolean; isEarly: boolean }): void {
    const store = this.#store;
    const number = this.routine;
    const thrown = this.#thrown(error).filter((note) => !this.isHandled(note));
    if (thrown.length > 0) {
      const first = Math.min(...thrown.map(placeOf));
      // The routine may come to its later waits only through such a failure.
      const later = store.history.notesIn(number, 'ordered').filter((note) => takesTurn(note) && placeOf(note) > first);
      store.appendNote(number, { voids: [...new Set([...thrown, ...later])].map((note) => note.number) });
    }
    if (isRefusal) return;
    const lastReceipt = store.history.recordsIn(number).findLast(({ receives }) => receives)?.number ?? 0;
    const actedAt = Math.max(store.history.lastStart(number), lastReceipt);
    store.discardTails(store.history.notesIn(number, 'misses').filter((note) => placeOf(note) > actedAt));
    // An early error restarts the job in the same attempt, and a timeout must count through that.
    if (error instanceof RetryLater || !isEarly) store.discard(store.history.notesIn(number, 'deadline'));
  }
}
