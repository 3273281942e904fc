/** What only a write needs, in the order in which it meets them: an idempotency key, a slot, and a shared batch. */

import { randomBytes } from 'node:crypto';
import { isDetached } from '../runtime/call-state.js';
import { drained, keepAlive, nextTurn, now } from '../runtime/clock.js';
import { abortable, onAbort } from '../runtime/signals.js';
import {
  batchResults,
  type HttpClient,
  type HttpRequest,
  isShed,
  memberResponse,
  NoResponse,
  type Response,
} from './http.js';
import { mayBeRewritten } from './routes.js';

const BATCH_WEIGHT = 256;
// Copies of a process restored from one VM snapshot share the session and the counter. The random suffix keeps them
// from getting each other's responses, and they have separate sessions again after this much wall time.
const SESSION_MS = 60_000;
const RETENTION_MS = 900_000; // how long the cluster remembers a key

export const WRITES_MAX = 512;

// Not listed: whatever renews or ends work, a worker's polls, cached lookups, and bulk requests, which are sequential.
const NEW_WORK = new RegExp(
  '^/v1/spaces/[^/]+/(?:' +
    '(barriers|calls/begin|claims|events|holds|once/acquire|once/forget|schedules|scopes|task-groups|tasks|timers)' +
    '|(barriers/by-name|runs|timers/by-name)/[^/]+' +
    '|[^/]+/(?!by-name/)[^/]+/(acquire|arrive|consume|join|join-task|messages|requeue|reserve|retry|tasks|wait|wake)' +
    ')$',
);

const GROUP_SIZE_MAX = 32; // every write in a group waits for the slowest one
const GROUP_BYTES_MAX = 130_000; // a node that is short of memory still accepts a request of 128 KiB
const LONE_RETRIES_MAX = 32;
const HEAD_BYTES = 150; // of an operation, besides its path and its body
const SPACE_PATH = /^\/v1\/spaces\/[^/]+(?=\/(?!batch$))/;

/**
 * Generates idempotency keys, numbers their attempts, and collects the keys whose responses need not be stored.
 *
 * A key is `SESSION:NUMBER:RANDOM`. Acknowledging only saves memory: an unacknowledged response expires by itself.
 *
 * An attempt without a response may still reach the cluster. The next attempt has a higher number, so if the cluster
 * rejects that one, it rejects the earlier ones too. A rejected first attempt makes the cluster store nothing.
 */
export class IdempotencyKeys {
  #session = '';
  #sessionBegan = -Infinity;
  #number = 0;
  readonly #finished: string[] = [];
  #finishedWeight = 0;
  readonly #inDoubt = new Map<string, { next: number; usedAt: number }>(); // least recently used first

  /** Returns a key that no other request has. */
  next(): string {
    if (Math.abs(Date.now() - this.#sessionBegan) > SESSION_MS) {
      [this.#session, this.#sessionBegan, this.#number] = [randomBytes(10).toString('hex'), Date.now(), 0];
    }
    return `${this.#session}:${++this.#number}:${randomBytes(4).toString('hex')}`;
  }

  /** Returns the number of the key's next attempt. Above 1, an earlier attempt may still be applied. */
  attempt(key: string): number {
    const next = this.#inDoubt.get(key)?.next;
    if (next !== undefined) this.#remember(key, next);
    return next ?? 1;
  }

  /** Records that an attempt with this key was sent, and that its outcome is unknown. */
  noteUnanswered(key: string): void {
    this.#remember(key, this.attempt(key) + 1);
  }

  #remember(key: string, next: number): void {
    this.#inDoubt.delete(key);
    this.#inDoubt.set(key, { next, usedAt: now() });
    for (const [oldest, { usedAt }] of this.#inDoubt) {
      if (usedAt >= now() - RETENTION_MS) break;
      this.#inDoubt.delete(oldest);
    }
  }

  /**
   * Records that a key will not be sent again. Returns a batch to acknowledge when one is full.
   *
   * @param weight How many ordinary responses the key's response is worth.
   */
  finish(key: string, weight: number): string[] | undefined {
    this.#finished.push(key);
    if ((this.#finishedWeight += weight) < BATCH_WEIGHT) return undefined;
    this.#finishedWeight = 0;
    return this.#finished.splice(0);
  }
}

// --------------------------------------------------------------------- the limit on new writes

/** Returns the kind of work that a write to this path starts, or `undefined` if the write is not limited. */
export function newWorkKind(path: string): string | undefined {
  const match = NEW_WORK.exec(path);
  return match?.[1] ?? match?.[2] ?? match?.[3];
}

/** A node of a linked list, because `shift` on a long array takes linear time. */
interface Waiter {
  start: () => void;
  next?: Waiter;
}

/**
 * Limits a client's new writes in flight, so that one producer cannot overload a node.
 *
 * Writes of one kind wait in FIFO order. The kinds take turns, so a backlog of jobs does not stall the client's other
 * calls.
 *
 * The queue needs no timeout of its own. Every write in flight ends within its timeout, also in an outage or when the
 * client is closed, and passes its slot on.
 */
export class WriteLimit {
  readonly #waiting = new Map<string, { first: Waiter; last: Waiter }>(); // by kind, in the order of their turns
  #inFlight = 0;
  #servedAt = -Infinity;
  #failedAt = -Infinity;

  /** Takes a slot if one is free. Otherwise the write must `wait`. */
  tryAcquire(): boolean {
    if (this.#inFlight >= WRITES_MAX) return false;
    this.#inFlight++;
    return true;
  }

  /** Waits for a slot. Returns the milliseconds at the end of the wait in which writes failed and none was served. */
  async wait(kind: string, signal: AbortSignal | undefined): Promise<number> {
    const began = now();
    const turn = new Promise<void>((start) => {
      const [waiter, queue] = [{ start }, this.#waiting.get(kind)];
      if (queue === undefined) this.#waiting.set(kind, { first: waiter, last: waiter });
      else queue.last = queue.last.next = waiter;
    });
    try {
      await keepAlive(abortable(turn, signal)); // the writes in flight may all be detached
    } catch (error) {
      void turn.then(() => this.release());
      throw error;
    }
    await nextTurn(); // writes that separate responses have woken share a batch
    return Math.max(this.#failedAt - Math.max(began, this.#servedAt), 0);
  }

  /** Records the outcome of a write. A rejection counts as served, unless its cause is an outage or overload. */
  record(served: boolean): void {
    if (served) this.#servedAt = now();
    else this.#failedAt = now();
  }

  /** Passes a slot to the next write, or frees it. */
  release(): void {
    const [next] = this.#waiting;
    if (next === undefined) return void this.#inFlight--;
    const [kind, { first, last }] = next;
    this.#waiting.delete(kind);
    if (first.next !== undefined) this.#waiting.set(kind, { first: first.next, last });
    first.start();
  }
}

// --------------------------------------------------------------------- coalescing

interface Group {
  members: HttpRequest[];
  bytes: number;
  /** The response of each member. `undefined` means that it must be sent individually. */
  responses: Promise<(Response | undefined)[]>;
  /** The duration of the batch request, which counts against the timeout of each member. */
  tookMs: number;
}

/**
 * Combines concurrent writes into one batch request, in which each has its own outcome.
 *
 * Without this, `Promise.all` over thousands of calls would open a connection for each. Only writes that start before
 * the microtask queue drains are combined, so a lone write is not delayed. If the batch request fails, each write gets
 * the error that it would have got alone, and retries with its own idempotency key.
 *
 * A retry is sent individually, so that calls fail independently. If `LONE_RETRIES_MAX` are in flight, further ones share
 * batches again, because hundreds of new connections would make a slow node slower.
 *
 * A write whose path a proxy could rewrite is sent in a batch even if it is alone; see `routes.ts`.
 */
export class Coalescer {
  readonly #http: HttpClient;
  readonly #open = new Map<string, Group>();
  #loneRetries = 0; // in flight

  constructor(http: HttpClient) {
    this.#http = http;
  }

  /** Like `HttpClient.send`, for a write that has an idempotency key. */
  async send(attempt: HttpRequest): Promise<Response> {
    const space = SPACE_PATH.exec(attempt.path)?.[0];
    const bytes = HEAD_BYTES + attempt.path.length + Buffer.byteLength(attempt.data ?? '');
    if (space === undefined || bytes >= GROUP_BYTES_MAX) return this.#sendAlone(attempt);
    // A batch has the headers of its first member, and is detached if that is, so the others must match.
    const { 'idempotency-attempt': number, 'x-max-queue-ms': queueMs } = attempt.headers;
    const name = `${attempt.url}${space} ${attempt.timeoutMs} ${number} ${queueMs} ${isDetached()}`;
    const open = this.#open.get(name);
    const group = open && open.bytes + bytes <= GROUP_BYTES_MAX ? open : this.#startGroup(name, space);
    group.bytes += bytes;
    const index = group.members.push(attempt) - 1;
    if (group.members.length === GROUP_SIZE_MAX) this.#open.delete(name);
    const response = (await abortable(group.responses, attempt.signal))[index];
    return response ?? this.#sendAlone({ ...attempt, timeoutMs: Math.max(attempt.timeoutMs - group.tookMs, 50) });
  }

  /** Like `send`, for a retry. */
  async resend(attempt: HttpRequest): Promise<Response> {
    if (this.#loneRetries >= LONE_RETRIES_MAX) return this.resendTogether(attempt);
    this.#loneRetries++;
    try {
      return await this.#sendAlone(attempt);
    } finally {
      this.#loneRetries--;
    }
  }

  /** Like `send`, but also shares the request with retries that other timers or sockets have woken. */
  async resendTogether(attempt: HttpRequest): Promise<Response> {
    await nextTurn();
    return this.send(attempt);
  }

  async #sendAlone(attempt: HttpRequest): Promise<Response> {
    const space = SPACE_PATH.exec(attempt.path)?.[0];
    if (space !== undefined && mayBeRewritten(attempt.path.slice(space.length))) {
      const batch = await this.#post(space, [attempt], attempt.signal);
      return batch.status === 200 ? responsesOf(batch, 1)[0]! : batch;
    }
    return this.#http.send(attempt);
  }

  #startGroup(name: string, space: string): Group {
    const members: HttpRequest[] = [];
    const responses = drained().then(() => {
      if (this.#open.get(name)?.members === members) this.#open.delete(name);
      if (members.length === 1) return [];
      const began = now();
      return this.#sendBatch(space, members).finally(() => (group.tookMs = now() - began));
    });
    const group: Group = { members, bytes: 0, responses, tookMs: 0 };
    this.#open.set(name, group);
    return group;
  }

  async #sendBatch(space: string, members: HttpRequest[]): Promise<(Response | undefined)[]> {
    const live = members.filter(({ signal }) => !signal?.aborted);
    if (live.length === 0) return [];
    const abandoned = new AbortController();
    let waiting = live.length;
    const removals = live.map(({ signal }) => onAbort(signal, () => --waiting === 0 && abandoned.abort()));
    const batch = await this.#post(space, live, abandoned.signal).finally(() => removals.forEach((remove) => remove()));

    if (batch.status >= 500) return members.map(() => batch); // the outcome of every member is unknown
    if (isShed(batch)) return members.map(() => batch); // individual requests would add to the overload
    if (batch.status !== 200) return []; // the whole batch was rejected, so nothing was applied
    const responses = responsesOf(batch, live.length);
    return members.map((member) => {
      const response = responses[live.indexOf(member)];
      return response?.status === 400 ? undefined : response; // the server may accept the write individually
    });
  }

  #post(space: string, members: HttpRequest[], signal: AbortSignal | undefined): Promise<Response> {
    const first = members[0]!;
    const operations = members.map(({ method, path, headers, data }) => {
      const head = JSON.stringify({ method, path, idempotencyKey: headers['idempotency-key'] });
      return data === undefined ? head : `${head.slice(0, -1)},"body":${data}}`;
    });
    const headers: Record<string, string> = { ...first.headers, 'content-type': 'application/json' };
    delete headers['idempotency-key'];
    const data = `{"operations":[${operations.join(',')}]}`;
    return this.#http.send({ ...first, method: 'POST', path: `${space}/batch`, headers, data, signal });
  }
}

/** Returns the responses in a successful batch. Throws `NoResponse`. */
function responsesOf(batch: Response, count: number): Response[] {
  const results = batchResults(batch.body, count);
  if (results === undefined) throw new NoResponse('failed to parse the batch response');
  return results.map((result) => memberResponse(result, batch));
}
