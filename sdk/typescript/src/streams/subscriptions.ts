/**
 * Reads a job's stream: the pieces that `Job.stream` yields, and the subscription that fetches them.
 *
 * The readers of a process share one long poll for every 256 of them, through a follower. A reader that has not taken its
 * last page is left out of the poll, so a slow one holds at most a few pages. The poll is detached, so only a reader that
 * waits for a page keeps the process alive.
 */

import { mapError } from '../codes.js';
import { type Abortable, checkFlag, show } from '../config/arguments.js';
import { detach } from '../core/runtime/call-state.js';
import { now, sleep } from '../core/runtime/clock.js';
import { parse } from '../core/runtime/json.js';
import { LinkedController, onAbort, whenAborted, withController } from '../core/runtime/signals.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { HOLD_MS, retryTransient } from '../core/waits/long-poll.js';
import { duringAttempt } from '../core/work/job-context.js';
import { ConfigError } from '../errors.js';

const READERS_MAX = 256; // the cluster's limit for one poll
// The shortest time between two polls. A poll costs the node time for each of its readers, so large ones wait longer.
const INTERVAL_MS = 50;
const INTERVAL_MS_PER_READER = 0.4;
const STATUS_MS = 1000; // no poll waits for a change of status, so readers ask for it this often
const CURSOR = /^[0-9a-f-]{1,64}$/;
export const EXTRAS = ['reasoning', 'tools', 'status', 'ends'] as const;
const JSON_KINDS = ['question', 'tool', 'tool-result', 'status'];

export type Extra = NonNullable<Wire<'StreamPosition'>['include']>[number];
/** A piece of the cluster's, or one that has a new status. */
export type Row = Omit<Wire<'PieceView'>, 'kind'> & { kind: Wire<'PieceView'>['kind'] | 'status' };
export type Page = Omit<Wire<'StreamPage'>, 'pieces'> & { pieces: Row[] };

const polls = new Set<Poll>();

/** Text to add to one part of a job's stream. */
export interface Piece {
  /** The value of `after` that resumes the stream after this piece. */
  cursor: string;
  /** Identifies the part within the stream. For a question, it is the question's ID. */
  part: string;
  /** The first ID of the job that has written it, which may be a sub-agent. */
  jobId: string;
  /** The name of that job's queue. */
  queue: string;
  /**
   * `model` for a model call's text, `text` for a part of your own and `question` for an open `ask`. `incomplete` is the
   * marker of a stream that lacks some text. A reader gets `reasoning`, `tool`, `tool-result` and `status` only if it asks
   * for them.
   */
  kind: 'model' | 'text' | 'question' | 'incomplete' | 'reasoning' | 'tool' | 'tool-result' | 'status';
  /** The text to append. The kinds that have `data` have it here, as JSON. */
  text: string;
  /** Whether to discard first what the part had. A question is reset when it closes. */
  reset: boolean;
  /** The name of a part of your own or of a tool, or `null`. */
  name: string | null;
  /** The decoded text of a question, a tool call, its result or a status. Any other piece has `null`. */
  data: unknown;
  /** The name of the innermost step around a model call. */
  step?: string;
  /** Identifies that call of the step. */
  stepId?: string;
  /** Present if the part is complete, and the reader has asked for that. */
  end?: true;
}

/** What a reader gets only if it asks. */
export interface ExtraOptions {
  /** Whether to get the reasoning that the queues have chosen to stream. */
  reasoning?: boolean | undefined;
  /** The same for tool calls and their results. */
  tools?: boolean | undefined;
  /** Whether to get a piece whenever the job or a sub-agent changes its state, within about a second. */
  status?: boolean | undefined;
  /** Whether pieces say when their part is complete. */
  ends?: boolean | undefined;
}

export interface StreamOptions extends ExtraOptions, Abortable {
  /**
   * The `cursor` of a piece to resume after. By default, the stream is read from its start. So it is with `null` or `''`,
   * which a missing `Last-Event-ID` header gives.
   */
  after?: string | null | undefined;
  /** Pass `false` to stop after the pieces that are already stored. */
  wait?: boolean | undefined;
}

/** Returns the names of the options that are set, as the HTTP API's `include`. Throws `ConfigError`. */
export function extrasOf(options: ExtraOptions): Extra[] {
  return EXTRAS.filter((name) => checkFlag(options[name] ?? false, name));
}

/** Throws `ConfigError` unless `after` can be a cursor. It may come from a browser, and must not fail a shared poll. */
export function checkCursor(after: unknown): string | undefined {
  if (after === undefined || after === null || after === '') return undefined;
  if (typeof after !== 'string' || !CURSOR.test(after)) {
    throw new ConfigError(`after: must be the cursor of one of the job's pieces, or undefined, not ${show(after)}`);
  }
  return after;
}

/** Yields the pieces of a subscription, until the job has ended or the signal aborts. */
export async function* iterate(
  subscribe: () => Promise<Subscription>,
  wait: boolean,
  signal: AbortSignal | undefined,
): AsyncGenerator<Piece, void> {
  try {
    yield* piecesOf(await subscribe(), wait, signal);
  } catch (error) {
    if (!signal?.aborted) throw error;
  }
}

async function* piecesOf(
  subscription: Subscription,
  wait: boolean,
  signal: AbortSignal | undefined,
): AsyncGenerator<Piece, void> {
  if (wait) subscription.follow();
  const stopListening = onAbort(signal, () => subscription.close()); // the caller may never ask for another piece
  try {
    for (;;) {
      const page = await (wait ? subscription.nextPage(Infinity, signal) : subscription.readStored(signal));
      for (const row of page?.pieces ?? []) {
        signal?.throwIfAborted();
        yield pieceOf(row);
      }
      if (page?.state !== undefined || !(wait || page?.more)) return;
    }
  } finally {
    stopListening();
    subscription.close();
  }
}

function pieceOf({ cursor, part, jobId, queue, kind, text, reset, name, step, stepId, end }: Row): Piece {
  const data = JSON_KINDS.includes(kind) && text ? parse(text) : null;
  const details = { ...(step !== undefined && { step, stepId }), ...(end && { end }) };
  return { cursor, part, jobId, queue, kind, text, reset, name: name ?? null, data, ...details };
}

/** One reader of a stream, which its owner must `close`. Its last page has a `state`. */
export class Subscription {
  /** Where the next page starts. */
  readonly position: Wire<'StreamPosition'>;
  /** Whether the poll leaves it out until it has taken its pages. */
  isPaused = false;
  /** When it asks for the job's status again, or `Infinity`. */
  statusAt: number;
  readonly #space: Space;
  #poll: Poll | undefined;
  #status = '';
  readonly #pages: (Page | Error)[] = [];
  #wake: (() => void) | undefined;

  /** `include` is as in the HTTP API. Each new status then becomes a piece. */
  constructor(space: Space, taskId: string, after: string | undefined, include: readonly Extra[] = []) {
    const extras = [...new Set(include)].filter((extra) => extra !== 'status');
    this.position = { taskId, after, include: extras.length > 0 ? extras : undefined };
    this.statusAt = include.includes('status') ? 0 : Infinity;
    this.#space = space;
  }

  /** Joins a poll, so that `nextPage` gets pages. */
  follow(): void {
    this.#poll = [...polls].find((each) => each.canServe(this.#space)) ?? new Poll(this.#space.pin());
    this.#poll.add(this);
  }

  /** Returns the next page without a poll, unless none is stored. */
  async readStored(signal: AbortSignal | undefined): Promise<Page | undefined> {
    const [page] = await duringAttempt(signal, (signal) => readPages(this.#space, [this.positionAt(now())], 0, signal));
    if (page?.error !== undefined) throw errorOf(page.error);
    return page && this.advance(page);
  }

  positionAt(time: number): Wire<'StreamPosition'> {
    return time < this.statusAt
      ? this.position
      : { ...this.position, include: [...(this.position.include ?? []), 'status'] };
  }

  /** Moves past a page, and returns it as the reader gets it. */
  advance(page: Page): Page {
    const { cursor, jobId, status } = page;
    this.position.after = cursor;
    if (status === undefined || this.statusAt === Infinity) return page;
    this.statusAt = (Math.floor(now() / STATUS_MS) + 1) * STATUS_MS; // so that all readers share a request
    const text = JSON.stringify(status);
    if (text === this.#status) return page;
    this.#status = text;
    const row: Row = {
      cursor: cursor ?? '',
      part: 'status',
      jobId,
      queue: status.queue,
      kind: 'status',
      text,
      reset: true,
    };
    return { ...page, pieces: [...page.pieces, row] };
  }

  /**
   * Returns the next page, or `undefined` after `ms`. Only one call may wait at a time.
   *
   * Throws the error that ends the stream, or the reason of the signal. A handler stops waiting when its attempt ends.
   */
  async nextPage(ms = Infinity, signal?: AbortSignal): Promise<Page | undefined> {
    await duringAttempt(signal, (signal) => this.#waitForPage(ms, signal));
    const page = this.#pages.shift();
    if (page instanceof Error) throw page;
    return page;
  }

  /** Leaves the poll. It may be called again. */
  close(): void {
    this.#poll?.remove(this);
  }

  put(page: Page | Error): void {
    if (this.#pages.length > 0) this.isPaused = true;
    this.#pages.push(page);
    this.#wake?.();
  }

  async #waitForPage(ms: number, signal: AbortSignal | undefined): Promise<void> {
    signal?.throwIfAborted();
    if (this.#pages.length > 0) return;
    if (this.isPaused) {
      this.isPaused = false;
      this.#poll?.noteChange();
    }
    await withController([signal], (woken) => {
      this.#wake = () => woken.abort();
      return sleep(ms, woken.signal).catch(() => {});
    });
    signal?.throwIfAborted();
  }
}

/** The long poll of some subscriptions of one client and space. It ends with the last of them. */
class Poll {
  readonly #space: Space;
  readonly #subscriptions = new Set<Subscription>();
  readonly #ended = new LinkedController();
  #changed = new LinkedController();

  constructor(space: Space) {
    this.#space = space;
  }

  canServe({ connection, id }: Space): boolean {
    return connection === this.#space.connection && id === this.#space.id && this.#subscriptions.size < READERS_MAX;
  }

  add(subscription: Subscription): void {
    this.#subscriptions.add(subscription);
    this.noteChange();
    if (polls.has(this)) return;
    polls.add(this);
    void detach(async () => {
      while (this.#subscriptions.size > 0) await this.#poll();
    });
  }

  remove(subscription: Subscription): void {
    this.#subscriptions.delete(subscription);
    if (this.#subscriptions.size > 0) return;
    polls.delete(this);
    this.#ended.abort();
    this.noteChange();
  }

  /** Ends the open poll. The next read does not wait, so that arrivals cannot starve the other readers. */
  noteChange(): void {
    this.#changed.abort();
  }

  async #poll(): Promise<void> {
    const began = now();
    const hasChanged = this.#changed.signal.aborted;
    this.#changed = new LinkedController();
    const asking = [...this.#subscriptions].filter(({ isPaused }) => !isPaused);
    if (asking.length === 0) return whenAborted(this.#changed.signal);
    let pages: Page[];
    try {
      pages = await (hasChanged ? this.#read(asking, 0, this.#ended.signal) : this.#readUntilChanged(asking));
    } catch (error) {
      for (const subscription of asking) this.#end(subscription, error as Error);
      return;
    }
    for (const page of pages) this.#deliver(asking[page.index]!, page);
    if (pages.some(({ more }) => more)) return;
    await sleep(began + Math.max(INTERVAL_MS, INTERVAL_MS_PER_READER * asking.length) - now());
  }

  /** Returns no pages if the signal aborts. */
  async #read(asking: readonly Subscription[], holdMs: number, signal: AbortSignal): Promise<Page[]> {
    const time = now();
    const positions = asking.map((each) => each.positionAt(time));
    const waitMs = Math.min(holdMs, ...asking.map(({ statusAt }) => Math.ceil(Math.max(statusAt - time, 0))));
    try {
      return await readPages(this.#space, positions, waitMs, signal);
    } catch (error) {
      if (signal.aborted) return [];
      throw error;
    }
  }

  #readUntilChanged(asking: readonly Subscription[]): Promise<Page[]> {
    return withController([this.#ended.signal], (controller) => {
      // The poll may be about to return, and aborting it costs a connection.
      void whenAborted(this.#changed.signal)
        .then(() => sleep(INTERVAL_MS))
        .then(() => controller.abort());
      return this.#read(asking, HOLD_MS, controller.signal);
    });
  }

  #deliver(subscription: Subscription, page: Page): void {
    if (page.error !== undefined) this.#end(subscription, errorOf(page.error));
    else if (page.state !== undefined) this.#end(subscription, subscription.advance(page));
    else subscription.put(subscription.advance(page));
  }

  #end(subscription: Subscription, last: Page | Error): void {
    this.remove(subscription);
    subscription.put(last);
  }
}

async function readPages(
  space: Space,
  streams: Wire<'StreamPosition'>[],
  holdMs: number,
  signal: AbortSignal | undefined,
): Promise<Page[]> {
  const send = (): Promise<Wire<'StreamsRead'>> =>
    space.read('POST /streams/read', { body: { streams, waitMs: holdMs }, holdMs, signal, throughFollower: true });
  return (await retryTransient(space, send, { signal })).pages;
}

function errorOf({ code, message }: Wire<'StreamError'>): Error {
  return mapError(message, { code });
}
