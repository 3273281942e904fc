/**
 * Serves the readers of a process with one long poll for every 256 of them, through a follower.
 *
 * A reader that has not taken its last page is left out of the poll, so a slow one holds at most a few pages. The poll
 * is detached, so only a reader that waits for a page keeps the process alive.
 */

import { mapError } from '../codes.js';
import { show } from '../config/arguments.js';
import { detach } from '../core/runtime/call-state.js';
import { now, sleep } from '../core/runtime/clock.js';
import { LinkedController, whenAborted, withController } from '../core/runtime/signals.js';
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

export type Extra = NonNullable<Wire<'StreamPosition'>['include']>[number];
/** A piece of the cluster's, or one that has a new status. */
export type Row = Omit<Wire<'PieceView'>, 'kind'> & { kind: Wire<'PieceView'>['kind'] | 'status' };
export type Page = Omit<Wire<'StreamPage'>, 'pieces'> & { pieces: Row[] };

const polls = new Set<Poll>();

/** Throws `ConfigError` unless `after` can be a cursor. It may come from a browser, and must not fail a shared poll. */
export function checkCursor(after: unknown): string | undefined {
  if (after === undefined || after === null || after === '') return undefined;
  if (typeof after !== 'string' || !CURSOR.test(after)) {
    throw new ConfigError(`after: must be the cursor of one of the job's pieces, or undefined, not ${show(after)}`);
  }
  return after;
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
