/**
 * Notes which of a routine's waits for jobs had not succeeded when it went on, so that a replay sees the same.
 *
 * The facts stay in memory until the routine's next record, because nothing recorded depends on them before that. A loop
 * that polls a job therefore fills no history.
 */

import { type HistoryRecord, isStart } from '../rules.js';
import type { Store } from '../store.js';

interface Facts {
  /** The first and the last call that timed out. */
  timeouts: [number, number];
  /** The seconds after which the caller gave up, or 0. */
  open: number;
}

/** The notes of one pass through a routine. */
export class ChildNotes {
  /** Whether a note has kept an ending from the routine, and the routine has made no progress since. */
  hasWithheld = false;
  readonly #calls = new Map<string, number>();
  // These two are unwritten.
  readonly #timeouts = new Map<string, Facts['timeouts']>();
  readonly #open = new Map<string, Facts['open']>();
  /** By whether they are imported, and the job's ID. */
  readonly #notes = new Map<string, HistoryRecord[]>();

  constructor(
    private readonly store: Store,
    private readonly routine: number,
  ) {
    this.#recorded().forEach((note) => this.#index(note));
  }

  #recorded(): HistoryRecord[] {
    return ['timeouts', 'deadline'].flatMap((field) => this.store.history.notesIn(this.routine, field));
  }

  #index(note: HistoryRecord): void {
    for (const jobId of Object.keys({ ...(note.body.timeouts as object), ...(note.body.open as object) })) {
      const key = `${this.store.imported.has(note.number)} ${jobId}`;
      this.#notes.set(key, [...(this.#notes.get(key) ?? []), note]);
    }
  }

  #find<F extends keyof Facts>(field: F, jobId: string): { note: HistoryRecord; fact: Facts[F] }[] {
    const find = (isImported: boolean, knownAs = '') =>
      (this.#notes.get(`${isImported} ${knownAs}`) ?? []).flatMap((note) => {
        const fact = (note.body[field] as Record<string, Facts[F]>)[knownAs];
        return fact === undefined ? [] : [{ note, fact }];
      });
    return [...find(true, this.store.formerIds.get(jobId)), ...find(false, jobId)];
  }

  /** Returns the number of a wait for a job that begins now. */
  count(jobId: string): number {
    const call = (this.#calls.get(jobId) ?? 0) + 1;
    this.#calls.set(jobId, call);
    return call;
  }

  /** Returns the note that says that a wait has timed out. */
  findTimeout(jobId: string, call: number): HistoryRecord | undefined {
    return this.#find('timeouts', jobId).find(({ fact: [first, last] }) => first <= call && call <= last)?.note;
  }

  /** If the routine went on beside a wait for the job, returns the seconds after which its caller gave up, or 0. */
  findOpen(jobId: string): number | undefined {
    const seconds = this.#find('open', jobId).map(({ fact }) => fact);
    return seconds.length === 0 ? undefined : Math.max(...seconds);
  }

  noteOpen(jobId: string, abandonedAfter = 0): void {
    const known = this.findOpen(jobId);
    if (known !== undefined && (abandonedAfter === 0 || known > 0)) return;
    this.#open.set(jobId, Math.max(abandonedAfter, this.#open.get(jobId) ?? 0));
  }

  noteTimeout(jobId: string, call: number): void {
    this.#open.delete(jobId);
    this.#timeouts.set(jobId, [this.#timeouts.get(jobId)?.[0] ?? call, call]);
  }

  noteEnded(jobId: string): void {
    this.#open.delete(jobId);
    this.#timeouts.delete(jobId);
  }

  get hasUnwrittenTimeouts(): boolean {
    return this.#timeouts.size > 0 || [...this.#open.values()].some(Boolean);
  }

  /** Appends what has not been written. */
  write(ordered: boolean): void {
    if (this.#timeouts.size + this.#open.size === 0 || this.store.isHalfFull) return;
    const body = {
      timeouts: Object.fromEntries(this.#timeouts),
      open: Object.fromEntries(this.#open),
      ordered: ordered && this.#timeouts.size > 0,
    };
    this.#index(this.store.appendNote(this.routine, body));
    this.#timeouts.clear();
    this.#open.clear();
  }

  /** Lets the routine's next pass wait again. By default, the notes that a step or a wait has followed remain. */
  discard(evenIfFollowed: boolean): void {
    const after = evenIfFollowed ? 0 : (this.store.history.recordsIn(this.routine).findLast(isStart)?.number ?? 0);
    this.store.discard(this.#recorded().filter(({ number, body }) => number > after || 'deadline' in body));
  }
}
