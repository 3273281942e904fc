/**
 * Reads a history that began in an earlier format. No other module knows the fields that those had.
 *
 * Steps, waits, model calls and outcomes have never changed. Only the notes on other jobs before format 5 are translated,
 * in memory and under their own numbers. The translation reads only the *old records*, which precede the first with a
 * `beganIn`, so it stays the same as the history grows.
 *
 * This module does no I/O. sdk/fixtures/upcast.json specifies it for both SDKs.
 */

import type { Task } from '../../core/waits/tasks.js';
import { type Body, FORMAT, History, type HistoryRecord, isStart, placeOf, type Replay, timeoutsOf } from './rules.js';

const NEVER = 1_000_000; // exceeds the number of any record
// Beyond either, the worker of a plain queue wrote no further notes on other jobs.
const HALF_OF_RECORDS = 5000;
const HALF_OF_BYTES = 8 << 20;
const UNUSED_FIELDS = ['forgetsAfter', 'restoredBy', 'raised']; // of notes that only the translation reads

/** What the first workers of a history have left out, and a replay must therefore not expect. */
export class Origin {
  /**
   * @param format The format in which the history began.
   * @param lastOldRecord The number of the last record that may follow an unrecorded wait for a job, or 0.
   * @param jobIds The jobs that the old notes name by an ID which no step has returned.
   */
  constructor(
    readonly format = FORMAT,
    readonly lastOldRecord = 0,
    readonly jobIds: ReadonlySet<string> = new Set(),
  ) {}

  /** Whether the input alone was the key of a job that it has sent to an agent. */
  get keysSendsByInput(): boolean {
    return this.format < 6;
  }

  /** Whether the keys of its `once` calls omit a framework's context. */
  get keysOnceByArguments(): boolean {
    return this.format < 6;
  }

  /** Whether it may make paid calls outside a step that are not recorded, and that every replay repeats. */
  get hasBareMeterCalls(): boolean {
    return this.format < 6;
  }

  /** Whether it may make paid calls that its meter cannot charge. */
  get hasUnchargedCalls(): boolean {
    return this.format < 6;
  }

  /** Whether its stream also has the model calls that ask for no stream. */
  get streamsEveryCall(): boolean {
    return this.format < 6;
  }

  /** Whether it may wait after a tool that is no step, which every replay runs again. */
  get mayRepeatTools(): boolean {
    return this.format < 6;
  }

  /** Whether its steps may change their arguments in a way that no replay restores. */
  get mayLoseChanges(): boolean {
    return this.format < 6;
  }

  /** Whether it has no notes of its events, `once` results, timers and child runs. */
  get lacksFacts(): boolean {
    return this.format < 6;
  }

  /** Whether its messages to other jobs are identified without their recipients. */
  get omitsRecipients(): boolean {
    return this.format < 6;
  }

  /** Whether a named `gather` may have joined the group of another job. */
  get sharesNamedGathers(): boolean {
    return this.format < 6;
  }

  /** Whether that option may be part of the identity of a `gather`. */
  get keysGathersByReturnExceptions(): boolean {
    return this.format < 6;
  }

  /** Whether it may go on after it has received the failure of a job that a budget has refused. */
  get mayCatchRefusedJobs(): boolean {
    return this.format < 6;
  }

  /** Whether a wait for a job may have returned without a record. All waits for a job then share one count. */
  get lacksResults(): boolean {
    return this.format < 5;
  }

  /** Whether it began in a plain queue, where a routine could throw to look at a job again after a timeout. */
  get mayPoll(): boolean {
    return this.format < 4;
  }

  /** Whether it has no records of the model calls to the meter's further servers. */
  get lacksFurtherServers(): boolean {
    return this.format < 4;
  }
}

/**
 * Returns the records of a history in the current format, and its origin.
 *
 * @param records Those that are stored, in the order of their numbers.
 * @param imported The numbers of those that were appended before an import.
 */
export function upcast(
  records: readonly HistoryRecord[],
  imported: ReadonlySet<number>,
): { records: readonly HistoryRecord[]; origin: Origin } {
  const firstNew = records.find(({ body }) => 'beganIn' in body);
  const old = records.filter(({ number }) => number < (firstNew?.number ?? NEVER));
  const origin = new Origin(firstNew?.body.beganIn ?? firstFormat(old));
  if (!origin.lacksResults || old.length === 0) return { records, origin };
  const notes = new OldNotes(old, origin);
  const bodies = notes.translate();
  return {
    records: records.map((each) => ({ ...each, body: bodies.get(each.number) ?? each.body })),
    origin: new Origin(origin.format, old.at(-1)!.number, notes.unsentIds(imported)),
  };
}

/**
 * Returns the record before which the waits for jobs must return, if a worker of format 5 has reopened a failure.
 *
 * It did so even after a clean-up step, which a replay then reaches only through the new result.
 */
export function afterReopening(history: History, routine: number, replay: Replay): HistoryRecord | undefined {
  const note = history.notesIn(routine, 'reopens').at(-1);
  if (note === undefined || note.number < history.lastStart(routine)) return undefined;
  const valid = history.validIn(routine);
  const place = placeOf(valid.findLast(({ number, body }) => number >= note.number && 'turn' in body)!);
  return valid.find((record) => placeOf(record) > place && replay.findDue(record.number));
}

/** Every call names it from format 3 on, and has a `job` from format 2 on. Without a call, the notes tell. */
function firstFormat(old: readonly HistoryRecord[]): number {
  const call = old.find(({ body }) => 'key' in body)?.body;
  if (call) return (call.firstFormat as number | undefined) ?? ('job' in call ? 2 : 1);
  const fields = new Set(old.flatMap(({ body }) => Object.keys(body)));
  if (fields.has('awaits') || fields.has('misses')) return 5;
  return fields.has('child') || fields.has('timeouts') ? 4 : FORMAT;
}

/** Returns the IDs of the jobs that an old record is about. */
function jobsIn(body: Body): string[] {
  if (body.child !== undefined) return [body.child];
  if ('deadline' in body) {
    // It is "TASK ATTEMPT JOB#CALL", unless it is that of a gather.
    const jobId = /^\S+ \S+ (.+)#/.exec(body.deadline as string)?.[1];
    return jobId === undefined ? [] : [jobId];
  }
  return Object.keys({ ...(body.timeouts as object), ...(body.open as object) });
}

/** Returns the ID of a job, if the record is the outcome of the step that has sent it. */
function sentJob({ name, body }: HistoryRecord): string | undefined {
  if (!(name?.startsWith('send:') && 'value' in body)) return undefined;
  const value: unknown = JSON.parse(body.value as string);
  return Array.isArray(value) && value.length > 0 ? String(value[0]) : undefined;
}

/** One routine's waits for one job, as far as their notes have been translated. */
interface Waits {
  jobId: string;
  /** The job's name in the current format. */
  name: string;
  /** The number of the last wait that has a note. */
  calls: number;
  /** Whether a caller has given up. That was noted only once, so the later numbers are unknown. */
  hasGivenUp: boolean;
  /** Whether the routine has gone on beside a wait since the job's last ending. */
  isOpen: boolean;
  /** The void failure whose turn the next ending takes. */
  replaced?: HistoryRecord | undefined;
}

/** The notes on other jobs among the old records of a history. */
class OldNotes {
  readonly #history = new History();
  readonly #origin: Origin;
  readonly #hasLostEndings: boolean;
  /** The routine of each start. */
  readonly #routines = new Map<number, number>();
  /** By routine and job ID. */
  readonly #notes = new Map<number, Map<string, HistoryRecord[]>>();
  readonly #endings = new Map<string, HistoryRecord[]>();
  readonly #sends = new Map<string, HistoryRecord[]>();
  /** The number of the note with which a routine's trial began. */
  readonly #trials = new Map<number, number>();
  /** By routine, the IDs of the failed tasks whose errors it has thrown. */
  readonly #raised = new Map<number, string[]>();
  readonly #bodies = new Map<number, Body>();

  constructor(old: readonly HistoryRecord[], origin: Origin) {
    const count = old.reduce((sum, { continuations }) => sum + 1 + continuations, 0);
    const bytes = old.reduce((sum, { size }) => sum + size, 0);
    this.#origin = origin;
    this.#hasLostEndings = origin.mayPoll && (count > HALF_OF_RECORDS || bytes > HALF_OF_BYTES);
    old.forEach((record) => this.#index(record));
  }

  #index(record: HistoryRecord): void {
    const { number, parent, body } = record;
    this.#history.add(record);
    if (isStart(record)) this.#routines.set(number, parent);
    for (const jobId of jobsIn(body)) this.#notes.getOrInsert(parent, new Map()).getOrInsert(jobId, []).push(record);
    if (body.child !== undefined) this.#endings.getOrInsert(body.child, []).push(record);
    const sent = sentJob(record);
    if (sent !== undefined) this.#sends.getOrInsert(sent, []).push(record);
    if ('forgetsAfter' in body) this.#trials.getOrInsert(parent, number);
    if ('raised' in body) this.#raised.getOrInsert(parent, []).push(...(body.raised as string[]));
    if (UNUSED_FIELDS.some((field) => field in body)) this.#bodies.set(number, {});
  }

  /** Returns `Origin.jobIds`. An ID from before an import may now belong to an unrelated job. */
  unsentIds(imported: ReadonlySet<number>): Set<string> {
    const all = this.#notes.values().flatMap((byJob) => byJob);
    const current = all.filter(([, notes]) => !imported.has(notes.at(-1)!.number)).map(([jobId]) => jobId);
    return new Set(current).difference(this.#sends);
  }

  /** Returns the new bodies by the numbers of their notes. */
  translate(): ReadonlyMap<number, Body> {
    for (const [routine, byJob] of this.#notes) {
      for (const [jobId, notes] of byJob) this.#translateJob(routine, jobId, notes);
    }
    return this.#bodies;
  }

  #translateJob(routine: number, jobId: string, notes: readonly HistoryRecord[]): void {
    const name = this.#name(routine, jobId, notes[0]!.number);
    const waits: Waits = { jobId, name, calls: 0, hasGivenUp: false, isOpen: false };
    for (const note of notes) {
      if ('deadline' in note.body) {
        const deadline = (note.body.deadline as string).replace(` ${jobId}#`, ` ${name}#`);
        this.#bodies.set(note.number, { ...note.body, deadline });
      } else if ('child' in note.body) {
        const later = notes.find(({ number, body }) => number > note.number && !('deadline' in body));
        this.#translateEnding(note, waits, later);
      } else {
        this.#translateMisses(note, waits);
      }
    }
  }

  /** Returns the name that `RecordedResults.nameOf` gives a job in a wait before a record. */
  #name(routine: number, jobId: string, before: number): string {
    const outcome = this.#sends.get(jobId)?.find(({ parent, number }) => parent === routine && number < before);
    if (outcome) return `step ${outcome.ends}`;
    const enclosing = this.#routines.get(routine);
    return enclosing === undefined ? jobId : this.#name(enclosing, jobId, routine);
  }

  /** Without `awaits`, an ending answers no wait, and only stands in for a job that has been deleted. */
  #translateEnding(note: HistoryRecord, waits: Waits, later: HistoryRecord | undefined): void {
    const { child, task, isReference } = note.body;
    const body: Body = { child, task, ...(isReference !== undefined && { isReference }) };
    this.#bodies.set(note.number, body);
    if (note.number > (this.#trials.get(note.parent) ?? NEVER)) return; // nothing has acted on it
    const place = waits.replaced ?? note;
    if ((task as Task).state !== 'SUCCEEDED') {
      const until = this.#answersUntil(note, place, later);
      if (until === undefined) {
        waits.replaced = place;
        return;
      }
      body.answersUntil = until;
    }
    waits.calls++;
    body.awaits = waits.name;
    body.call = waits.hasGivenUp ? 0 : waits.calls; // only that wait may give up the note's turn
    body.ordered = waits.isOpen || place.body.ordered === true;
    if (waits.replaced) body.turn = waits.replaced.number;
    else if (!waits.isOpen) body.unplaced = true; // a later worker may have written it after the calls that depend on it
    waits.replaced = undefined;
    waits.isOpen = false;
  }

  /**
   * Returns the last call before which a wait gets a failure, or `undefined` if the routine has since ignored it.
   *
   * `later` is the routine's next note on the job. In a plain queue, each retry has read a failed job again.
   */
  #answersUntil(failure: HistoryRecord, place: HistoryRecord, later: HistoryRecord | undefined): number | undefined {
    const isReopened = this.#origin.mayPoll && later !== undefined && later.generation !== failure.generation;
    if (isReopened || this.#raised.get(failure.parent)?.includes((failure.body.task as Task).id)) return undefined;
    const following = this.#history.recordsIn(failure.parent).filter(({ number }) => number > place.number);
    if (later === undefined) return following.findLast(({ body }) => 'key' in body)?.number;
    // Only a start has made a failure final.
    return following.findLast((each) => isStart(each) && each.number < later.number)?.number;
  }

  /** Adds what a note says about one job's `timeouts`, and about its wait that was `open`. */
  #translateMisses(note: HistoryRecord, waits: Waits): void {
    const body = this.#bodies.getOrInsert(note.number, { ordered: note.body.ordered === true, misses: {} });
    const misses = body.misses as Record<string, unknown>;
    const timeouts = (note.body.timeouts as Record<string, [first: number, last: number]>)[waits.jobId];
    if (timeouts !== undefined) {
      waits.calls = timeouts[1];
      misses[timeoutsOf(waits.name)] = [...timeouts, null];
      if (!waits.isOpen) body.unplaced = true;
    }
    const seconds = (note.body.open as Record<string, number>)[waits.jobId];
    if (seconds === undefined) return;
    waits.replaced = undefined;
    waits.isOpen = true;
    body.notBefore = { ...body.notBefore, [waits.name]: this.#firstSeen(waits.jobId, note) };
    if (seconds > 0) {
      waits.hasGivenUp = true;
      misses[waits.name] = [waits.calls + 1, waits.calls + 1, seconds];
    }
  }

  /** Returns the number of the note at which any routine has seen the end of a job that was open. */
  #firstSeen(jobId: string, opened: HistoryRecord): number {
    const seen = this.#endings.get(jobId)?.find(({ number }) => number > opened.number);
    return seen?.number ?? (this.#hasLostEndings ? opened.number : NEVER);
  }
}
