/**
 * Decides which record answers a call, in which order records return, and what a failure discards.
 *
 * This module does no I/O. sdk/fixtures/durable.json specifies it for both SDKs.
 *
 * A routine is the handler or one step call. It is named by the number of the step's start, or 0 for the handler.
 */

import { isTransient } from '../../codes.js';
import type { Reference } from '../../core/values/payloads.js';
import { TimeoutError } from '../../errors.js';
import { type Description, rebuild } from './exceptions.js';
import type { Types } from './values.js';

/** The format in which every history is written. A worker skips the jobs whose histories have a later one. */
export const FORMAT = 6;
export const HANDLER = 0;
// The fields of a conversation's hashes, and of their notes. A new hash gets new fields, because the stored ones stay.
const CONVERSATIONS = [
  ['conversation', 'ambiguous'],
  ['conversation2', 'ambiguous2'],
] as const;
const NUMBERS = 1_000_000; // exceeds the number of any record
const BAD_REQUEST: unknown[] = [400, 413, 422]; // an earlier reply may be the cause, so a retry must discard it
const TEMPORARY = [408, 409, 429]; // which the providers' own clients retry, like any status from 500

/** What only workers read of a record. */
export interface Body {
  /** Identifies a start or a model call. */
  key?: string;
  /** The ID that the handler saw when it made the call. */
  job?: string;
  /** The version of a call, unless that is 1, or the one that a note tries. */
  version?: number;
  /** The version of the worker that made a call, if that is later. */
  worker?: number;
  /** The hashes of a call's parts. */
  parts?: Record<string, string> | undefined;
  /** The format in which the history began. */
  beganIn?: number;
  /** The `RUNSTATE_BUILD` of the worker that has recorded a call. */
  build?: string | undefined;
  /** The end of a step's idempotency key. */
  suffix?: string;
  /** What tells a step from equal calls on other objects, and the last record before the attempt that has noted that. */
  traits?: readonly string[];
  traitsAfter?: number;
  conversation?: string;
  conversation2?: string;
  /** The tools that a model call offered. */
  tools?: readonly string[];
  /** The status of its response, if there was one. */
  status?: number;
  /** Whether its caller aborted it, or closed its stream. */
  aborted?: boolean;
  /** The key of the part that has its text in the job's stream. */
  streamPart?: string;
  /** In a note, a conversation that different requests share. */
  ambiguous?: string;
  ambiguous2?: string;
  /** In a note, the job whose ending it has. */
  child?: string;
  /** In an upcast note, by job, the number of the record that a wait without a note must let pass. */
  notBefore?: Record<string, number>;
  /** In an outcome, its result or message if that is in the payload store. */
  stored?: Reference;
  /** In a step's outcome, how to restore its result, unless that is plain JSON. */
  types?: Types;
  /** In a note from the middle of a replay, the number of the record that it comes before. */
  turn?: number;
  [field: string]: unknown;
}

export interface HistoryRecord {
  number: number;
  kind: 'model' | 'step' | 'wait' | 'outcome' | 'note';
  /** Its routine. An outcome is in the routine of its start. */
  parent: number;
  body: Body;
  name?: string;
  failed?: boolean;
  /** For an outcome, the number of its start. */
  ends?: number;
  /** For the outcome of a wait, the number of its message. */
  receives?: number;
  /** The number of further records that its body takes in the cluster. */
  continuations: number;
  /** The bytes of its body there. */
  size: number;
  /** The generation of the job that appended it, if it was read from the cluster. */
  generation?: number;
}

/** Returns the name under which the waits for a job that have a timeout are counted. */
export function timeoutsOf(job: string): string {
  return `${job} with a timeout`;
}

/** Returns whether a record is the ending of another job that has a result. */
export function hasSucceeded({ body }: HistoryRecord): boolean {
  return (body.task as { state: string } | undefined)?.state === 'SUCCEEDED';
}

/** Returns whether a record is a failed call, or the ending of another job that has no result. */
export function isError(record: HistoryRecord): boolean {
  return record.failed === true || (record.body.task !== undefined && !hasSucceeded(record));
}

export function isStart({ kind }: { kind: string }): boolean {
  return kind === 'step' || kind === 'wait';
}

/** Returns whether the caller of a model has ended the call because it wanted no more, and not because of a timeout. */
export function isAbortedOnPurpose({ aborted, error }: Body): boolean {
  return aborted === true && (error as { name?: string } | undefined)?.name !== 'TimeoutError';
}

/** Returns whether a failed model call may succeed if it is sent again. */
function isCurable(body: Body): boolean {
  if (isAbortedOnPurpose(body)) return false;
  if (body.refused) {
    const refusal = rebuild(body.error as Description);
    return refusal instanceof TimeoutError || isTransient(refusal);
  }
  // A status of success belongs to a stream that broke, reported an error or ended early.
  const { status } = body;
  return status === undefined || status < 300 || status >= 500 || TEMPORARY.includes(status);
}

/** Returns whether a replay returns a record in the order of the history. */
export function takesTurn({ kind, body }: HistoryRecord): boolean {
  return kind === 'note' ? body.ordered === true : !('withdrawn' in body);
}

/** Returns the position of a record in that order. */
export function placeOf({ number, body: { turn } }: HistoryRecord): number {
  return turn === undefined ? number : turn - 1 + number / NUMBERS;
}

/** The records of a job that have not been discarded. */
export class History {
  /** That of the worker that reads it. */
  build: string | undefined;
  /** The state of a job that has ended. Its tails are as final as its other records. */
  endState: string | undefined;
  readonly #routines = new Map<number, Set<HistoryRecord>>();
  readonly #outcomes = new Map<number, HistoryRecord>();

  /** Adds the newest record. */
  add(record: HistoryRecord): void {
    this.#routines.set(record.parent, (this.#routines.get(record.parent) ?? new Set()).add(record));
    if (record.ends) this.#outcomes.set(record.ends, record);
  }

  discard(records: readonly HistoryRecord[]): void {
    for (const record of records) {
      this.#routines.get(record.parent)?.delete(record);
      if (record.ends) this.#outcomes.delete(record.ends);
    }
  }

  recordsIn(routine: number): HistoryRecord[] {
    return [...(this.#routines.get(routine) ?? [])];
  }

  /** Returns the notes of a routine that have a field. */
  notesIn(routine: number, field: string): HistoryRecord[] {
    return this.recordsIn(routine).filter(({ kind, body }) => kind === 'note' && field in body);
  }

  /** Returns the record numbers that a field of the routine's notes lists. */
  listedIn(routine: number, field: string): Set<number> {
    // A note that names a build has what its code has found out, which says nothing about other code.
    const notes = this.notesIn(routine, field).filter(({ body }) => (body.build ?? this.build) === this.build);
    return new Set(notes.flatMap(({ body }) => body[field] as number[]));
  }

  /** Returns the records of a routine that no note has made void, in the order of a replay. */
  validIn(routine: number): HistoryRecord[] {
    const voided = this.listedIn(routine, 'voids');
    const valid = this.recordsIn(routine).filter(({ number }) => !voided.has(number));
    return valid.sort((a, b) => placeOf(a) - placeOf(b));
  }

  /** Returns the errors that a routine has thrown, in that order, unless a stuck replay has kept them. */
  doubtedIn(routine: number): HistoryRecord[] {
    const ranks = new Map(this.thrownIn(routine).map((number, rank) => [number, rank]));
    const kept = this.listedIn(routine, 'keeps');
    const errors = this.validIn(routine).filter(({ number }) => ranks.has(number) && !kept.has(number));
    return errors.sort((one, other) => ranks.get(one.number)! - ranks.get(other.number)!);
  }

  /** Returns the numbers of the errors that a routine with branches has thrown, with the latest at the end. */
  thrownIn(routine: number): number[] {
    return this.notesIn(routine, 'doubts').flatMap(({ body }) => body.doubts as number[]);
  }

  /** Returns the number of a routine's last step or wait, or 0. */
  lastStart(routine: number): number {
    return this.recordsIn(routine).findLast(isStart)?.number ?? 0;
  }

  outcomeOf(start: HistoryRecord): HistoryRecord | undefined {
    return this.#outcomes.get(start.number);
  }

  /** Returns whether a routine has anything to replay. */
  hasCalls(routine: number): boolean {
    return this.recordsIn(routine).some(takesTurn);
  }

  /** Returns the numbers of the steps, at any depth, that will run again and have records to replay. */
  openSteps(routine = HANDLER): number[] {
    return this.recordsIn(routine)
      .filter(({ kind, number }) => kind === 'step' && !this.#outcomes.has(number) && this.recordsIn(number).length > 0)
      .flatMap(({ number }) => [number, ...this.openSteps(number)]);
  }

  /** Returns the newest start or model call of any routine. */
  newestCall(): HistoryRecord | undefined {
    return this.#newestWith('key');
  }

  /** Returns the records of all routines that have a field. */
  recordsWith(field: string): HistoryRecord[] {
    return this.#all().filter(({ body }) => field in body);
  }

  #all(): HistoryRecord[] {
    return [...this.#routines.values()].flatMap((routine) => [...routine]);
  }

  /** Returns the number of the newest outcome that has received a message, or 0. */
  lastReceipt(): number {
    return Math.max(0, ...this.#all().map(({ number, receives }) => (receives ? number : 0)));
  }

  /** Returns whether a later record is a call or an outcome, or moves the job to another version. */
  hasAdvancedSince(after: number): boolean {
    return this.#all().some(({ number, kind, body }) => number > after && (kind !== 'note' || 'triedBy' in body));
  }

  #newestWith(field: string): HistoryRecord | undefined {
    const records = this.recordsWith(field);
    return records.sort((a, b) => a.number - b.number).at(-1);
  }

  /** Returns the note of the version that this generation tries, unless a newer call has recorded a version. */
  versionTrial(taskId: string): HistoryRecord | undefined {
    const note = this.#newestWith('triedBy');
    const call = this.newestCall();
    return note && call && note.number > call.number && note.body.triedBy === taskId ? note : undefined;
  }

  /** Returns the job's own version, and the one to run. Until it has recorded a call, both are `current`. */
  versions(taskId: string, current: number): { own: number; runs: number } {
    const call = this.newestCall();
    const own = call ? (call.body.version ?? 1) : current;
    return { own, runs: this.versionTrial(taskId)?.body.version ?? own };
  }

  /** Returns the lowest version of a worker that may be able to replay it, if an earlier one has failed to. */
  neededWorker(): number {
    return (this.#newestWith('needsWorker')?.body.needsWorker as number | undefined) ?? 1;
  }

  /** Returns the responses and errors after the last start of a routine. No step has acted on them. */
  tail(routine: number): HistoryRecord[] {
    const records = this.recordsIn(routine);
    const last = records.slice(records.findLastIndex(isStart) + 1);
    return last.filter((record) => record.kind === 'model' || (record.failed && takesTurn(record)));
  }

  /** Returns a routine's last model call if it has failed, and no step or wait has followed it. */
  unhandledFailure(routine: number): HistoryRecord | undefined {
    const last = this.tail(routine).findLast(({ kind }) => kind === 'model');
    return last?.failed && !isAbortedOnPurpose(last.body) ? last : undefined;
  }

  /** Returns a routine's last model call that a retry can cure, unless its client has sent the request again. */
  uncuredFailure(routine: number): HistoryRecord | undefined {
    const calls = this.recordsIn(routine).filter(({ kind }) => kind === 'model');
    const newest = new Set(new Map(calls.map((call) => [call.body.key!.split('#')[0], call])).values());
    return calls.findLast((call) => newest.has(call) && call.failed && isCurable(call.body));
  }

  /**
   * Returns what a failure of a routine discards: its tail, and those of its steps that will run again.
   *
   * A retry would otherwise replay the reply that made it fail. An outage is no fault of the replies, so it discards
   * only the errors after them. `unanswered` says that the last call has no record.
   */
  toDiscard(routine: number, unanswered = false): HistoryRecord[] {
    const inOrder = (tails: HistoryRecord[][]): HistoryRecord[] => tails.flat().sort((a, b) => a.number - b.number);
    const tails = this.#openTails(routine);
    const last = inOrder(tails).findLast(({ kind }) => kind === 'model');
    const isOutage = unanswered || (last?.failed && !BAD_REQUEST.includes(last.body.status));
    return inOrder(isOutage ? tails.map((tail) => tail.slice(tail.findLastIndex(({ failed }) => !failed) + 1)) : tails);
  }

  #openTails(routine: number): HistoryRecord[][] {
    const tail = this.tail(routine);
    const repeated = new Set(tail.map(({ ends }) => ends));
    const open = this.recordsIn(routine).filter(
      ({ kind, number }) => kind === 'step' && (repeated.has(number) || !this.#outcomes.has(number)),
    );
    return [tail, ...open.flatMap(({ number }) => this.#openTails(number))];
  }
}

/** What a history has for a step or a wait. */
export interface CallMatch {
  key: string;
  start: HistoryRecord | undefined;
  outcome: HistoryRecord | undefined;
}

/** What a history has for a model request. */
export interface RequestMatch {
  /** The fields that identify the request in a new record. */
  body: Body;
  record: HistoryRecord | undefined;
  /** Whether only the conversation matched. */
  guessed: boolean;
  /** The body of a note that must be recorded first. */
  note: Body | undefined;
  /** Whether the attempt must start again after that note, because an earlier guess may have been wrong. */
  restart: boolean;
}

/** One pass through a routine. It hands out each record once, and tracks those that have yet to be returned. */
export class Replay {
  /** The errors that this pass withholds, so that their calls run again. */
  readonly doubted: HistoryRecord[];
  /** The records that no call may come for, and whose turns therefore pass by themselves. */
  readonly unclaimed = new Set<HistoryRecord>();
  /** The starts that it has given to calls which lack some of their traits. */
  readonly guesses = new Guesses();
  /** The numbers of the records at which this pass or an earlier one has left the recorded order. */
  readonly overtaken: Set<number>;
  /** The number of the routine's last record before this pass, or 0. */
  readonly newest: number;
  /** A place. */
  #unorderedUntil = -1;
  readonly #history: History;
  readonly #routine: number;
  readonly #tail: Set<HistoryRecord>;
  readonly #due = new Map<number, HistoryRecord>();
  readonly #byKey = new Map<string, HistoryRecord>();
  readonly #byConversation = new Map<string, HistoryRecord>();
  readonly #ambiguous = new Set<string>();
  readonly #occurrences = new Map<string, number>();
  /** By conversation. */
  readonly #firstRequests = new Map<string, string>();
  readonly #guessed = new Set<string>();

  constructor(history: History, routine: number) {
    this.#history = history;
    this.#routine = routine;
    this.#tail = new Set(history.endState ? [] : history.tail(routine));
    this.doubted = history.doubtedIn(routine);
    this.overtaken = history.listedIn(routine, 'overtaken');
    this.newest = history.recordsIn(routine).at(-1)?.number ?? 0;
    const records = history.validIn(routine).filter((record) => !this.doubted.includes(record));
    for (const record of records) {
      const { body } = record;
      if (takesTurn(record)) this.#due.set(record.number, record);
      if (body.key !== undefined) this.#byKey.set(body.key, record);
      for (const [field, noteField] of CONVERSATIONS) {
        if (body[field] !== undefined) this.#byConversation.set(body[field], record);
        if (body[noteField] !== undefined) this.#ambiguous.add(body[noteField]);
      }
    }
  }

  #count(identity: string): string {
    const occurrence = (this.#occurrences.get(identity) ?? 0) + 1;
    this.#occurrences.set(identity, occurrence);
    return `${identity}#${occurrence}`;
  }

  #take(key: string): HistoryRecord | undefined {
    const record = this.#byKey.get(key);
    this.#byKey.delete(key);
    return record;
  }

  /** Returns the match of a step or a wait that starts now. */
  matchCall(identity: string, traits?: Traits): CallMatch {
    const key = this.#count(identity);
    if (traits?.size) promoteClosest(this.#byKey, identity, this.#occurrences.get(identity)!, traits);
    const start = this.#take(key);
    const outcome = start && this.#history.outcomeOf(start);
    const isValid = outcome !== undefined && takesTurn(outcome) && !this.doubted.includes(outcome);
    return { key: start?.body.key ?? key, start, outcome: isValid ? outcome : undefined };
  }

  /** Returns whether a call that starts now would match a record by its hash. */
  wouldMatch(hash: string): boolean {
    return this.#byKey.has(`${hash}#${(this.#occurrences.get(hash) ?? 0) + 1}`);
  }

  /** Returns the match of a request that starts now, given its hash and those of its conversation. */
  matchRequest(request: string, conversations: readonly string[], tools: readonly string[]): RequestMatch {
    const body: Body = { key: this.#count(request), tools };
    const match: RequestMatch = {
      body,
      record: this.#take(body.key!),
      guessed: false,
      note: undefined,
      restart: false,
    };
    for (const [at, conversation] of conversations.entries()) {
      const [field, noteField] = CONVERSATIONS[at]!;
      body[field] = this.#count(conversation);
      const first = this.#firstRequests.get(conversation) ?? request;
      this.#firstRequests.set(conversation, first);
      if (first !== request && !this.#ambiguous.has(conversation)) {
        this.#ambiguous.add(conversation);
        match.note = { ...match.note, [noteField]: conversation };
        match.restart ||= this.#guessed.has(conversation);
      }
      const similar = this.#ambiguous.has(conversation) ? undefined : this.#byConversation.get(body[field]);
      if (match.record === undefined && similar !== undefined && this.#mayGuess(similar, tools)) {
        match.record = this.#take(similar.body.key!);
        match.guessed = true;
        this.#guessed.add(conversation);
      }
    }
    return match;
  }

  /** Returns whether a later record that no call has matched yet has the same request. */
  isRepeated({ body }: HistoryRecord): boolean {
    const [request, occurrence] = body.key!.split('#');
    return this.#byKey.has(`${request}#${Number(occurrence) + 1}`);
  }

  /** Forgets a failed request, or its retry or fallback would look like a second caller of the conversation. */
  noteFailed({ body }: RequestMatch): void {
    for (const [field] of CONVERSATIONS) this.#firstRequests.delete(body[field]?.split('#')[0] ?? '');
  }

  /**
   * Returns whether a request may get the response to a different request with the same conversation.
   *
   * A wrong match normally diverges at the next step. The tail has none, so there the request must still offer all of
   * the record's tools. Elsewhere it needs one, or a new agent would get the reply of the one that it replaced.
   */
  #mayGuess(record: HistoryRecord, tools: readonly string[]): boolean {
    const { key, tools: offered = [], content = '' } = record.body;
    const isInTail = this.#tail.has(record);
    if (this.#byKey.get(key!) !== record) return false;
    const remaining = offered.filter((tool) => tools.includes(tool)).length;
    if (remaining === offered.length) return remaining > 0 || !isInTail;
    const isSigned = (content as string).includes('"signature"'); // Claude's thinking is valid only with its tools
    return remaining > 0 && !isInTail && !isSigned;
  }

  /** The record that must be returned next. Live calls, and the routine's return, wait until there is none. */
  get awaited(): HistoryRecord | undefined {
    return this.#due.values().next().value;
  }

  /** Returns whether a record may be returned now or, without one, whether a live call may start. */
  isNext(record: HistoryRecord | undefined): boolean {
    const { awaited } = this;
    if (awaited === undefined) return true;
    return record !== undefined && placeOf(record) <= placeOf(awaited);
  }

  /** Whether a call has overtaken a record that has yet to be returned. */
  get isUnordered(): boolean {
    const { awaited } = this;
    return awaited !== undefined && placeOf(awaited) <= this.#unorderedUntil;
  }

  /** Returns the record at which the order resumes. */
  firstInOrder(): HistoryRecord | undefined {
    return this.#due.values().find((record) => placeOf(record) > this.#unorderedUntil);
  }

  /** Suspends the order until both records, and all between them, have been returned. */
  noteOvertaking(own: HistoryRecord, awaited: HistoryRecord): void {
    this.#unorderedUntil = Math.max(this.#unorderedUntil, placeOf(own), placeOf(awaited));
  }

  /** Returns the field that places a new note before the awaited record, if there is one. */
  turnField(): Body {
    const { awaited } = this;
    return awaited ? { turn: awaited.body.turn ?? awaited.number } : {};
  }

  /** Returns the record with a number, if it takes a turn and has yet to be returned. */
  findDue(number: number): HistoryRecord | undefined {
    return this.#due.get(number);
  }

  /** Returns the first record after a number that has yet to be returned. */
  dueAfter(after: number): HistoryRecord | undefined {
    return [...this.#due.values()].find(({ number }) => number > after);
  }

  /** Returns the first start or model call that has yet to be returned, if it precedes a record. */
  dueCallBefore(record: HistoryRecord): HistoryRecord | undefined {
    const call = this.#due.values().find(({ body }) => 'key' in body);
    return call && placeOf(call) < placeOf(record) ? call : undefined;
  }

  dueNotes(): HistoryRecord[] {
    return [...this.#due.values()].filter(({ kind }) => kind === 'note');
  }

  /** Passes a record's turn on. Returns the unclaimed records whose turns have passed with it. */
  noteReturned(record: HistoryRecord): HistoryRecord[] {
    this.#due.delete(record.number);
    const passed = [];
    for (let next = this.awaited; next && this.unclaimed.has(next); next = this.awaited) {
      this.#due.delete(next.number);
      passed.push(next);
    }
    return passed;
  }

  /** Returns the tail from the awaited record on, or nothing if a start depends on it and the job has diverged. */
  toDiscardIfStuck(): HistoryRecord[] {
    const { awaited } = this;
    if (awaited === undefined) return [];
    const later = this.#history.tail(this.#routine).filter(({ number }) => number > placeOf(awaited));
    const isLastNote = awaited.kind === 'note' && placeOf(awaited) > this.#history.lastStart(this.#routine);
    return this.#tail.has(awaited) || isLastNote ? [awaited, ...later] : [];
  }

  /** Returns the aborted model calls that have yet to be returned, between a number and the next start. */
  abortedAfter(number: number): HistoryRecord[] {
    const aborted = [];
    for (const record of this.#due.values()) {
      if (record.number > number && isStart(record)) break;
      if (record.number > number && record.body.aborted) aborted.push(record);
    }
    return aborted;
  }

  /** Returns the first start that has yet to be returned after a number, by default that of the awaited record. */
  nextStart(after = this.awaited?.number ?? 0): HistoryRecord | undefined {
    for (const record of this.#due.values()) if (record.number > after && isStart(record)) return record;
    return undefined;
  }
}

// ------------------------------------------------------------------ ties
//
// Parallel branches can reach equal steps on different objects in another order. So a start has *traits*: hashes of the
// strings in the objects that its identity omits. `sdk/fixtures/ties.json` specifies their use.
//
// They only break ties. In the identity, a token or a host name would make every replay diverge. Refusing equal steps
// on different objects would fail the programs that start them in a fixed order.

export type Traits = ReadonlySet<string>;

/**
 * Moves the start that fits a call best to the call's occurrence. The others keep their order.
 *
 * A later start fits better if it has all traits that the earlier one shares with the call, and more. Only those of one
 * attempt compete, because a string such as the worker's host name would favour another attempt's.
 */
function promoteClosest(
  starts: Map<string, HistoryRecord>,
  identity: string,
  occurrence: number,
  traits: Traits,
): void {
  const keyAt = (offset: number): string => `${identity}#${occurrence + offset}`;
  const first = starts.get(keyAt(0));
  if (first?.body.traits === undefined || traits.isSubsetOf(recordedIn(first))) return;
  const rivals: HistoryRecord[] = [];
  while (starts.has(keyAt(rivals.length))) rivals.push(starts.get(keyAt(rivals.length))!);
  const shared = (start: HistoryRecord): Traits => traits.intersection(recordedIn(start));
  let best = first;
  for (const rival of rivals) {
    if (rival.body.traitsAfter === first.body.traitsAfter && exceeds(shared(rival), shared(best))) best = rival;
  }
  [best, ...rivals.filter((rival) => rival !== best)].forEach((start, offset) => starts.set(keyAt(offset), start));
}

/** The starts that one pass has given to calls which lack some of their traits. */
export class Guesses {
  readonly #byIdentity = new Map<string, { recorded: Traits; shared: Traits }[]>();

  note(identity: string, traits: Traits, start: HistoryRecord | undefined): void {
    const recorded = recordedIn(start);
    if (recorded.isSubsetOf(traits)) return;
    this.#byIdentity.getOrInsert(identity, []).push({ recorded, shared: recorded.intersection(traits) });
  }

  /**
   * Returns whether one of them fits a call better than the call that has got it, and than the call's own start.
   *
   * That happens if the other call's branch had not reached the step when an earlier attempt ended.
   */
  isRefutedBy(identity: string, traits: Traits, start: HistoryRecord | undefined): boolean {
    const own = traits.intersection(recordedIn(start));
    return (this.#byIdentity.get(identity) ?? []).some(({ recorded, shared }) => {
      const fit = recorded.intersection(traits);
      return exceeds(fit, shared) && exceeds(fit, own);
    });
  }
}

function recordedIn(start: HistoryRecord | undefined): Traits {
  return new Set(start?.body.traits);
}

function exceeds(more: Traits, fewer: Traits): boolean {
  return more.size > fewer.size && more.isSupersetOf(fewer);
}
