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
 * A write whose path a proxy could rewrite is sent in a batch even if it is alone; see `paths.ts`.
 */

import { now } from '../runtime/clock.js';
import { isDetached } from '../runtime/detached.js';
import { abortable, onAbort } from '../runtime/signals.js';
import { drained, nextTurn } from '../runtime/turns.js';
import { type HttpRequest, type HttpClient, NoResponse, type Response } from './http.js';
import { mayBeRewritten } from './paths.js';
import { batchResults, isShed, memberResponse } from './responses.js';

const GROUP_SIZE_MAX = 32; // every write in a group waits for the slowest one
const GROUP_BYTES_MAX = 130_000; // a node that is short of memory still accepts a request of 128 KiB
const LONE_RETRIES_MAX = 32;
const HEAD_BYTES = 150; // of an operation, besides its path and its body
const SPACE_PATH = /^\/v1\/spaces\/[^/]+(?=\/(?!batch$))/;

interface Group {
  members: HttpRequest[];
  bytes: number;
  /** The response of each member. `undefined` means that it must be sent individually. */
  responses: Promise<(Response | undefined)[]>;
  /** The duration of the batch request, which counts against the timeout of each member. */
  tookMs: number;
}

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
