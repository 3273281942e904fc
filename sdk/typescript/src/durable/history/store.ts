/**
 * Reads a job's history from the cluster, and appends to it under the job's token.
 *
 * The worker numbers its records, so it can resend them through an outage. They are written in that order, one request at
 * a time, and those that become ready meanwhile share the next one. A record from before the loss of the lease is still
 * offered afterwards, because the cluster may have been away. A later one is never sent, because it may be incomplete.
 */

import { deflateSync, inflateSync } from 'node:zlib';
import { isTransient } from '../../codes.js';
import { detach } from '../../core/runtime/call-state.js';
import { drained, now } from '../../core/runtime/clock.js';
import { parse, stringify, toJson } from '../../core/runtime/json.js';
import { debug, REDACTED } from '../../core/runtime/log.js';
import { backoff, retry } from '../../core/runtime/retry.js';
import type { Space } from '../../core/session/space.js';
import type { BodyOf, RequestParts, Wire } from '../../core/transport/routes.js';
import {
  hasStore,
  isReference,
  MARKER,
  PAYLOAD_BYTES,
  type Reference,
  STORE_SETTING,
} from '../../core/values/payloads.js';
import type { LeasedMessage } from '../../core/work/deliveries.js';
import { InternalError, isRunstateError, LeaseLostError, NonRetryableError } from '../../errors.js';
import type { JobStream } from '../../streams/job-streams.js';
import { failureText, shorten } from './content.js';
import type { Description } from './exceptions.js';
import {
  type Body,
  FORMAT,
  HANDLER,
  History,
  type HistoryRecord,
  isAbortedOnPurpose,
  isStart,
  placeOf,
} from './rules.js';
import { Origin, upcast } from './upcast.js';

// These seven are the cluster's limits.
const RECORDS_MAX = 10_000;
const BYTES_MAX = 16 << 20;
const NAME_CHARACTERS = 256;
const PART_CHARACTERS = 60_000;
const RECORDS_PER_REQUEST = 64;
const DISCARDS_PER_REQUEST = 256;
export const QUESTION_BYTES_MAX = 32_768;
const CHARACTERS_PER_REQUEST = 4 * PART_CHARACTERS;
export const LOGGED_CHARACTERS = 500; // of an error

type Query = RequestParts<'GET /tasks/{taskId}/steps'>['query'];

/** The fields of a record that the cluster can read. */
export type Fields = Omit<Wire<'NewRecord'>, 'number' | 'body'>;

/** A message that a wait has received. */
export interface JobMessage<T = unknown, Topic extends string = string> {
  topic: Topic;
  data: T;
}

/** Starts a request that shares the log entry of a record. Its promise never rejects. */
export type Companion = () => Promise<void> | undefined;

/** A record or part of one, or else numbers to discard. */
interface Write {
  record?: Wire<'NewRecord'>;
  discard?: number[];
  /** The keys of the model parts to reset after the discard. */
  streamParts?: readonly string[];
  companion?: Companion | undefined;
  /** Why the cluster has refused its record, which an empty note then replaces. */
  refusal?: unknown;
  settle(error: unknown): void;
}

type Changes = Pick<BodyOf<'POST /messages/{messageId}/steps'>, 'records' | 'discard' | 'stream'>;
type WithRetries = <T>(send: () => Promise<T>) => Promise<T>;

/** Returns the pages of a history. `query` has the parameters of the first. */
export async function readPages(
  space: Space,
  taskId: string,
  query?: Query,
  signal?: AbortSignal,
): Promise<Wire<'Steps'>[]> {
  for (const pages = []; ;) {
    const page = await space.call('GET /tasks/{taskId}/steps', { params: { taskId }, query, signal });
    pages.push(page);
    if (!page.more) return pages;
    query = { ...query, afterRecord: page.nextRecord, afterMessage: page.nextMessage };
  }
}

/** The history of one delivery. */
export class Store {
  /** The history's ID, which retries of the job share. */
  id = '';
  /** The records, including those that are still being written. */
  readonly history = new History();
  /** The format in which it began, and what it therefore lacks. */
  origin = new Origin();
  /** The numbers of the records that were appended before an import. */
  readonly imported = new Set<number>();
  /** In a fork, the number of the last record that is a copy of the original's. Otherwise 0. */
  inherited = 0;
  /** The endings of other jobs, by their IDs. An import changes the IDs, so it leaves none. */
  readonly children = new Map<string, HistoryRecord[]>();
  /** Whether an earlier attempt has left records. */
  isResumed = false;
  /** The number of the last record of an earlier attempt, or 0. */
  lastLoaded = 0;
  /** Whether this attempt has added a record other than a note. */
  hasAppended = false;
  /** Whether a note has the time of `startedAtMs`. */
  hasStartNote = false;
  /** The version under which the job runs. */
  version = 1;
  /** The ID that its handler sees. */
  jobId = '';
  /** Resolves when all writes so far have ended. */
  flushed: Promise<unknown> = Promise.resolve();
  /** The job's stream. Each write takes its unsent pieces along, so no record precedes its text. */
  stream: JobStream | undefined;
  /** How long the content is kept after the job has succeeded. */
  readonly keepMs: number | undefined;
  /** The number of writes that a read-only store has applied only to `history`. */
  droppedWrites = 0;
  readonly #readOnly: boolean;
  readonly #delivery: LeasedMessage;
  readonly #workerVersion: number;
  /** The messages that are pending, or whose receipts may be replayed. */
  readonly #messages = new Map<number, Wire<'SentView'>>();
  /** The numbers of pending messages, by topic. */
  readonly #pending = new Map<string, number[]>();
  /** The numbers of the pending messages that name a wait, by its number. */
  readonly #answers = new Map<number, number>();
  readonly #writes: Write[] = [];
  /** The JSON of the values in the payload store, by their hashes. */
  readonly #texts = new Map<string, string>();
  #hasLargeResult = false;
  #startedAtMs = Date.now();
  #lastRecord = 0;
  #lastMessage = 0;
  #count = 0;
  #bytes = 0;
  #storedKeepMs: number | undefined;
  #failure: unknown;
  /** The writes that continue in the background after the loss of the lease. Resolves with whether all have succeeded. */
  #late: Promise<boolean> | undefined;

  constructor(
    delivery: LeasedMessage,
    workerVersion: number,
    keepMs: number | undefined,
    { readOnly = false, build }: { readOnly?: boolean; build?: string | undefined } = {},
  ) {
    this.history.build = build;
    this.#readOnly = readOnly;
    this.keepMs = keepMs;
    this.#workerVersion = workerVersion;
    this.#delivery = delivery;
    delivery.written = () => this.flushed.then(() => this.#late);
  }

  /** Reads the whole history. */
  async load(): Promise<void> {
    const pages = await this.#read({});
    ({ historyId: this.id, lastRecord: this.#lastRecord, recordCount: this.#count, bytes: this.#bytes } = pages[0]!);
    [this.isResumed, this.#storedKeepMs] = [this.#count > 0, pages[0]!.keepMs];
    this.lastLoaded = this.#lastRecord;
    this.inherited = pages[0]!.inherited ?? 0;
    const heads: { row: Wire<'StepView'>; parts: string[] }[] = [];
    for (const row of pages.flatMap(({ records }) => records).filter(({ body }) => body !== undefined)) {
      const last = heads.at(-1);
      if (row.delivery <= (pages[0]!.importedDelivery ?? 0)) this.imported.add(row.number);
      if (row.kind !== 'part') heads.push({ row, parts: [row.body!] });
      else if (last && row.number === last.row.number + last.parts.length) last.parts.push(row.body!);
    }
    const stored: HistoryRecord[] = [];
    for (const { row, parts } of heads) {
      const body = decode(parts.join(''));
      // Without a body, its worker died between two parts.
      if (body === undefined || 'forReaders' in body) {
        this.#bytes -= parts.join('').length;
        this.#discard(parts.map((_, at) => row.number + at));
      } else stored.push({ ...recordOf(row, body, parts), generation: row.generation });
    }
    const { records, origin } = upcast(stored, this.imported);
    this.origin = origin;
    records.forEach((record) => this.#add(record));
    const [startNote] = this.history.notesIn(HANDLER, 'startedAt');
    this.hasStartNote = startNote !== undefined;
    if (startNote) this.#startedAtMs = startNote.body.startedAt as number;
    else if (heads[0]) this.#startedAtMs = Date.parse(heads[0].row.at);
  }

  /** Returns when the job began. The first call notes that, before any record that could depend on it. */
  startedAtMs(): number {
    if (!this.hasStartNote) this.appendNote(HANDLER, { startedAt: this.#startedAtMs });
    this.hasStartNote = true;
    return this.#startedAtMs;
  }

  #add(record: HistoryRecord): void {
    const { child } = record.body;
    this.history.add(record);
    this.#hasLargeResult ||= isLargeResult(record.body);
    if (child !== undefined && !this.imported.has(record.number)) this.children.getOrInsert(child, []).push(record);
  }

  /**
   * Reads new messages, unless a topic has one. Returns the cluster's time in seconds, and `now()`.
   *
   * Both are from before the read. Otherwise a slow read could time out a wait whose message came in time.
   */
  async poll(topics: readonly string[]): Promise<[number, number]> {
    const times: [number, number] = [(await this.#delivery.space.connection.transport.clusterTime()) / 1000, now()];
    if (!this.hasMessage([{ topics }])) {
      await this.#read({ afterRecord: this.#lastRecord, afterMessage: this.#lastMessage });
    }
    return times;
  }

  async #read(after: Query): Promise<Wire<'Steps'>[]> {
    const { space, message, lease } = this.#delivery;
    const query = { ...after, bodies: true, token: lease.proof.token };
    const pages = await this.retry(() => readPages(space, message.taskId!, query));
    for (const sent of pages.flatMap(({ messages }) => messages)) {
      const { number, topic, state, step } = sent;
      if (number <= this.#lastMessage) continue; // two waits may have read at once
      this.#messages.set((this.#lastMessage = number), sent);
      if (state !== 'pending') continue;
      if (step !== undefined) this.#answers.set(step, number);
      else this.#pending.set(topic, [...(this.#pending.get(topic) ?? []), number]);
    }
    return pages;
  }

  /** Returns whether the last read has found a pending message on one of the waits' topics, or one that names a wait. */
  hasMessage(waits: readonly { topics: readonly string[]; start?: HistoryRecord | undefined }[]): boolean {
    const isPending = (topic: string): unknown => this.#pending.get(topic)?.length;
    return waits.some(({ topics, start }) => topics.some(isPending) || (start && this.#answers.has(start.number)));
  }

  /** Returns the wait's answer, or else the topics' earliest message if that was sent in time. */
  nextMessage(wait: HistoryRecord, topics: readonly string[], sentBy: number): Wire<'SentView'> | undefined {
    const answer = this.#answers.get(wait.number);
    if (answer !== undefined) return this.#messages.get(answer);
    const earliest = this.#messages.get(Math.min(...topics.map((topic) => this.#pending.get(topic)?.[0] ?? Infinity)));
    if (earliest === undefined || Date.parse(earliest.at) / 1000 > sentBy) return undefined;
    return earliest;
  }

  /** Removes the result of `nextMessage`, and returns its number. The caller appends its receipt. */
  takeMessage({ number, topic, step }: Wire<'SentView'>): number {
    if (step === undefined) this.#pending.get(topic)!.shift();
    else this.#answers.delete(step);
    return number;
  }

  /** Returns whether data is a reference into the payload store that `storedValue` does not know. */
  needsRead(data: unknown): boolean {
    return isReference(data) && !this.#texts.has(data[MARKER].sha256);
  }

  remember(reference: Reference, text: string): void {
    this.#texts.set(reference[MARKER].sha256, text);
  }

  /** Returns a copy of a value that this attempt has read from the payload store, or has written to it. */
  storedValue(reference: Reference): unknown {
    return parse(this.#texts.get(reference[MARKER].sha256)!);
  }

  /** Returns the data of all messages that have been read. */
  messageData(): unknown[] {
    return [...this.#messages.values()].map(({ data }) => data);
  }

  /** Returns the message that a wait received, or `null`. */
  messageOf({ receives, body }: HistoryRecord): JobMessage | null {
    const message = receives ? this.#messages.get(receives)! : undefined;
    if (message && body.stored) return { topic: message.topic, data: this.storedValue(body.stored) };
    return message ? { topic: message.topic, data: structuredClone(message.data) } : null;
  }

  /** Stores a `keepMs` that a deploy has changed. Every append does so too, but a replay may need none. */
  async updateKeepMs(): Promise<void> {
    if (this.#lastRecord > 0 && this.#storedKeepMs !== this.keepMs) await this.#write([{ discard: [], settle() {} }]);
  }

  /** Throws `NonRetryableError` unless the history can take more. The defaults are what any call needs. */
  requireRoom(records = 2, characters = 1000): void {
    if (!this.#fits(records, characters)) throw this.fullError(`needs ${characters} more`);
  }

  /** Returns the error of a full history. `need` ends a sentence on what it has. */
  fullError(need: string): NonRetryableError {
    return fullError(`it has ${this.#count} records of ${this.#bytes} bytes, and ${need}`, this.#storeAdvice());
  }

  /** Returns a sentence on the payload store, if that would have saved room. */
  #storeAdvice(): string {
    if (!this.#hasLargeResult || hasStore(this.#delivery.space)) return '';
    return ` To keep results over 64 KiB out of a history, set a payload store with ${STORE_SETTING}.`;
  }

  hasRoomFor(body: Body): boolean {
    return this.hasRoom(encode({ ...body, beganIn: this.origin.format }).length);
  }

  hasRoom(characters: number): boolean {
    return this.#fits(Math.ceil(characters / PART_CHARACTERS), characters);
  }

  #fits(records: number, characters: number): boolean {
    return this.#count + records <= RECORDS_MAX && this.#bytes + characters <= BYTES_MAX;
  }

  /** Whether this attempt has added a record, even if only a note. */
  get hasWritten(): boolean {
    return this.#lastRecord > this.lastLoaded;
  }

  /** Whether the rest of the history is reserved for the records that a job cannot do without. */
  get isHalfFull(): boolean {
    return 2 * this.#count > RECORDS_MAX || 2 * this.#bytes > BYTES_MAX;
  }

  /** Adds a record now, logs it if it is a failure, and resolves with it once it and its companion are written. */
  async append(fields: Fields, body: Body, companion?: Companion): Promise<HistoryRecord> {
    const { record, written } = this.#append(fields, body, companion);
    const error = await written;
    if (error !== undefined) throw error as Error;
    return record;
  }

  /** Adds a note to a routine. The next record is written after it and fails with it, so the caller need not wait. */
  appendNote(routine: number, body: Body): HistoryRecord {
    return this.#append({ kind: 'note', parent: routine || undefined }, body).record;
  }

  /** Adds a record that no replay gets, because the next attempt discards it. A full history does without it. */
  appendForReaders(fields: Fields, body: Body): void {
    try {
      this.history.discard([this.#append(fields, { ...body, forReaders: true }).record]);
    } catch (error) {
      if (!(error instanceof NonRetryableError)) throw error;
    }
  }

  #append(fields: Fields, body: Body, companion?: Companion): { record: HistoryRecord; written: Promise<unknown> } {
    // Every record repeats the format, and every call the other facts, or a discard could lose them.
    body = { ...body, beganIn: this.origin.format };
    if ('key' in body) {
      const [{ version }, worker] = [this, this.#workerVersion];
      body = { ...body, job: this.jobId, ...(version > 1 && { version }), ...(worker > version && { worker }) };
      if (this.history.build !== undefined) body.build = this.history.build;
    }
    const text = encode(body);
    const number = this.#lastRecord + 1;
    const [first, ...rest] = text.match(new RegExp(`.{1,${PART_CHARACTERS}}`, 'g'))!;
    const bytes = text.length + ('question' in fields ? Buffer.byteLength(stringify(fields.question, 'question')) : 0);
    this.#hasLargeResult ||= isLargeResult(body);
    this.requireRoom(1 + rest.length, bytes);
    const name = [...(fields.name ?? '')].slice(0, NAME_CHARACTERS).join('').toWellFormed() || undefined;
    const head = { ...fields, name, number, body: first };
    const parts = rest.map((body, at) => ({ number: number + 1 + at, kind: 'part' as const, body }));
    const record = recordOf(head, body, [first, ...rest]);
    this.#add(record);
    this.hasAppended ||= fields.kind !== 'note';
    this.#lastRecord += 1 + parts.length;
    this.#count += 1 + parts.length;
    this.#bytes += bytes;
    const errors = [{ record: head, companion }, ...parts.map((record) => ({ record }))].map((each) =>
      this.#enqueue(each),
    );
    // Before the write ends, or a crash could leave it in no log.
    if (record.failed && !('forReaders' in body)) this.#reportFailure(record);
    return { record, written: errors.at(-1)! };
  }

  /** Logs an error, which a framework may show only to the model. */
  #reportFailure({ kind, name = '', number, ends = number, body }: HistoryRecord): void {
    const { space, message } = this.#delivery;
    const what = `${kind === 'model' ? 'the call of model' : 'step'} '${name}' (record ${ends})`;
    const text = `job ${message.taskId}: ${what} failed: ${shorten(failureText(body), LOGGED_CHARACTERS)}`;
    // Without a status, the abort may be the timeout of a provider's client, which gives no reason.
    if (body.status !== undefined && isAbortedOnPurpose(body)) return space.session.info(text, true);
    // A Stop button ends the run, which a step can notice before its job has lost its lease.
    const error = kind === 'outcome' ? (body.error as Description) : undefined;
    const isStopped = typeof error === 'object' && error.classes.includes('runstate.StoppedError');
    if (isStopped) return space.session.info(text, true);
    // A header's name cannot prove that its value is no data.
    const isRedacted = kind === 'outcome' && JSON.stringify(body).includes(REDACTED);
    const remark = ` (the handler gets ${REDACTED} in place of a credential from a model request's headers or URL)`;
    space.session.warn(isRedacted ? text + remark : text);
  }

  /** Removes records. `flushed` includes the write. */
  discard(records: readonly HistoryRecord[]): void {
    this.history.discard(records);
    for (const note of records.filter(({ number, body }) => 'child' in body && !this.imported.has(number))) {
      const notes = this.children.get(note.body.child!)!;
      notes.splice(notes.indexOf(note), 1);
    }
    this.#bytes -= records.reduce((sum, { size }) => sum + size, 0);
    const numbers = records.flatMap(({ number, continuations }) =>
      Array.from({ length: continuations + 1 }, (_, at) => number + at),
    );
    const streamParts = records.flatMap(({ body }) => body.streamPart ?? []);
    this.#discard(numbers, streamParts);
  }

  /** Like `discard`, for calls that will run again. The waits for jobs after them may depend on their outcomes. */
  discardTails(records: readonly HistoryRecord[]): void {
    this.discard(records);
    for (const routine of new Set(records.map(({ parent }) => parent))) {
      const first = Math.min(...records.filter(({ parent }) => parent === routine).map(placeOf));
      const later = this.history.validIn(routine).filter((record) => placeOf(record) > first);
      const voids = later.filter(({ body }) => body.ordered === true).map(({ number }) => number);
      if (voids.length > 0 && this.hasRoomFor({ voids })) this.appendNote(routine, { voids });
    }
  }

  /** The newest go first, so that a crash in between leaves no record without its predecessors. */
  #discard(numbers: number[], streamParts: readonly string[] = []): void {
    this.#count -= numbers.length;
    numbers.sort((a, b) => b - a);
    while (numbers.length > 0) {
      const discard = numbers.splice(0, DISCARDS_PER_REQUEST);
      void this.#enqueue({ discard, streamParts: numbers.length === 0 ? streamParts : [] });
    }
  }

  /** Sends the stream's unsent pieces without a record. The caller retries. */
  async sendPieces(): Promise<void> {
    if (this.stream?.outbox.hasUnsent) await this.#post({}, (send) => send());
  }

  /** Resolves with the error of the write, if there is one. */
  #enqueue(change: Omit<Write, 'settle'>): Promise<unknown> {
    if (this.#readOnly) return Promise.resolve(void this.droppedWrites++);
    const { lease } = this.#delivery;
    if (lease.isLost) return Promise.resolve(lease.lostError);
    if (this.#writes.length === 0) void drained().then(() => this.#writeAll());
    // Each caller resumes in a turn of its own, as at a replay, so that its next call precedes that of the next caller.
    return (this.flushed = new Promise((resolve) =>
      this.#writes.push({ ...change, settle: (error) => setImmediate(resolve, error) }),
    ));
  }

  async #writeAll(): Promise<void> {
    while (this.#writes.length > 0) {
      let size = 0;
      const batch = this.#writes
        .slice(0, RECORDS_PER_REQUEST)
        .filter(({ record }) => (size += sizeInRequest(record)) <= CHARACTERS_PER_REQUEST);
      const companions = batch.flatMap(({ companion }) => companion?.() ?? []);
      try {
        if (this.#failure === undefined) await this.#write(batch); // otherwise the numbers have a gap
      } catch (error) {
        this.#failure =
          isRunstateError(error) && error.details.historyFull ? fullError(error.message, this.#storeAdvice()) : error;
        if (error === this.#delivery.lease.lostError) this.#late = Promise.resolve(true);
      }
      if (this.#late) this.#late = this.#writeLate(this.#late, batch);
      await Promise.all(companions);
      this.#writes.splice(0, batch.length).forEach((write) => write.settle(write.refusal ?? this.#failure));
    }
  }

  /** Offers a batch after the earlier ones, unless one of them has failed. Its callers get the loss of the lease. */
  #writeLate(earlier: Promise<boolean>, batch: readonly Write[]): Promise<boolean> {
    const { lease } = this.#delivery;
    return detach(async () => {
      if (!(await earlier)) return false;
      try {
        await this.#write(batch, (send) => lease.offerLate(send));
        return true;
      } catch (error) {
        debug('failed to write the last records of %s: %s', lease.label, error);
        return false;
      }
    });
  }

  async #write(batch: readonly Write[], withRetries: WithRetries = (send) => this.retry(send)): Promise<void> {
    const { discard, streamParts = [] } = batch[0]!;
    const records = discard ? undefined : batch.map(({ record }) => record!);
    try {
      await this.#post({ records, discard }, withRetries);
    } catch (error) {
      const refused = batch.filter(({ record }) => record && isRefused(record, error));
      if (refused.length === 0) throw error;
      // The history must still get the results that follow. Empty notes fill the gaps.
      for (const write of refused) {
        write.record = { number: write.record!.number, kind: 'note', body: encode({}) };
        write.refusal = error;
      }
      await this.#write(batch, withRetries);
    }
    // Only now, or a crash could leave a record without its text.
    for (const key of streamParts) this.stream?.resetCall(key);
  }

  /** Sends changes to the history with the stream's pieces. If those are too many, the first go ahead alone. */
  async #post(changes: Changes, withRetries: WithRetries): Promise<void> {
    const { space, message, lease } = this.#delivery;
    const post = (fields: Changes): Promise<Wire<'StepsAppended'>> => {
      const body = { token: lease.proof.token, format: FORMAT, keepMs: this.keepMs, ...fields };
      return withRetries(() =>
        space.call('POST /messages/{messageId}/steps', { params: { messageId: message.id }, body }),
      );
    };
    if (this.stream === undefined) return void (await post(changes));
    const { outbox } = this.stream;
    for (;;) {
      const { write, isAll } = outbox.nextWrite();
      const { stream: outcome } = await post({ ...(isAll && changes), stream: write });
      outbox.confirm(write, outcome!);
      if (isAll) return;
    }
  }

  /** Sends a request, and retries it through an outage for as long as the lease is valid. */
  async retry<T>(send: () => Promise<T>): Promise<T> {
    const { space, lease } = this.#delivery;
    const isFinal = (error: unknown): unknown =>
      this.#readOnly || // a check has no lease whose expiry would end the retries
      error instanceof InternalError ||
      (isRunstateError(error) && (error.details.spaceFull ?? error.details.historyFull));
    try {
      lease.throwIfLost();
      return await retry(send, {
        when: (error) => isTransient(error) && !isFinal(error),
        delayMs: backoff(1000),
        signal: lease.signal,
        onRetry: ({ message }) =>
          space.session.warn(`failed to reach the history of ${lease.label}, retrying: ${message}`),
      });
    } catch (error) {
      if (error instanceof LeaseLostError) lease.lose(error);
      throw error;
    }
  }
}

/** A discard has no record, and takes a request of its own. */
function sizeInRequest(record: Wire<'NewRecord'> | undefined): number {
  if (record === undefined) return CHARACTERS_PER_REQUEST;
  return record.body.length + ('question' in record ? QUESTION_BYTES_MAX : 0);
}

/** A full space takes no new work, and a wait that has just been answered cannot end in any other way. */
function isRefused(record: Wire<'NewRecord'>, error: unknown): boolean {
  if (!isRunstateError(error)) return false;
  return error.details.spaceFull ? isStart(record) : record.number === error.details.missedAnswer;
}

function recordOf(row: Omit<Wire<'NewRecord'>, 'body'>, body: Body, texts: readonly string[]): HistoryRecord {
  const { number, kind, parent, name, failed, ends, receives } = row;
  const continuations = texts.length - 1;
  const size = texts.reduce((sum, text) => sum + text.length, 0);
  return {
    number,
    kind,
    parent: parent ?? 0,
    body,
    name,
    failed,
    ends,
    receives,
    continuations,
    size,
  } as HistoryRecord;
}

/** Only the ending of a child can have a `bigint`. Other bodies hold the program's data as text. */
function encode(body: Body): string {
  return deflateSync('child' in body ? toJson(body) : JSON.stringify(body)).toString('base64');
}

/** Returns a body, or `undefined` if its last parts are missing. */
export function decode(text: string): Body | undefined {
  try {
    const json = inflateSync(Buffer.from(text, 'base64')).toString();
    const body = JSON.parse(json) as Body;
    return 'child' in body ? (parse(json) as Body) : body;
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === 'Z_BUF_ERROR') return undefined;
    throw error;
  }
}

function isLargeResult({ value }: Body): boolean {
  return typeof value === 'string' && Buffer.byteLength(value) > PAYLOAD_BYTES;
}

function fullError(cause: string, advice: string): NonRetryableError {
  return new NonRetryableError(
    `the job's history is full: ${cause}. The limits are ${RECORDS_MAX} records and 16 MiB. Model responses count ` +
      'too, also inside a finished step, unless a `once` function or another job makes the call. Return references to ' +
      `large data from steps, or split the work into several jobs.${advice}`,
  );
}
