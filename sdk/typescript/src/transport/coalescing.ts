/**
 * Combines concurrent writes into one batch request, in which each has its own outcome.
 *
 * Without this, `Promise.all` over thousands of calls would open a connection for each. Only writes that start before
 * the microtask queue drains are combined, so a lone write is not delayed. If the batch request fails, each write gets
 * the error that it would have got alone, and retries with its own idempotency key.
 */

import { isPlainObject } from '../json.js';
import { abortable, onAbort } from '../runtime/signals.js';
import { type Attempt, type HttpClient, NoResponse, type Response } from './http.js';
import { memberResponse } from './responses.js';
import type { Wire } from './routes.js';

const GROUP_SIZE_MAX = 32; // every write in a group waits for the slowest one
const LARGE_CHARACTERS = 8192; // a larger body gains little and delays the others
const SPACE_PATH = /^\/v1\/spaces\/[^/]+(?=\/(?!batch$))/;

interface Group {
  members: Attempt[];
  /** The response of each member. `undefined` means that it must be sent individually. */
  responses: Promise<(Response | undefined)[]>;
}

export class Coalescer {
  readonly #http: HttpClient;
  readonly #open = new Map<string, Group>();

  constructor(http: HttpClient) {
    this.#http = http;
  }

  /** Like `HttpClient.send`, for a write that has an idempotency key. */
  async send(attempt: Attempt): Promise<Response> {
    const space = SPACE_PATH.exec(attempt.path)?.[0];
    if (space === undefined || (attempt.data?.length ?? 0) >= LARGE_CHARACTERS) return this.#http.send(attempt);
    const name = `${attempt.url}${space} ${attempt.timeoutMs}`;
    const group = this.#open.get(name) ?? this.#startGroup(name, space);
    const index = group.members.push(attempt) - 1;
    if (group.members.length === GROUP_SIZE_MAX) this.#open.delete(name);
    return (await abortable(group.responses, attempt.signal))[index] ?? this.#http.send(attempt);
  }

  #startGroup(name: string, space: string): Group {
    const members: Attempt[] = [];
    // A tick that is queued from a microtask runs after all microtasks.
    const drained = new Promise((resolve) => queueMicrotask(() => process.nextTick(resolve)));
    const responses = drained.then(() => {
      if (this.#open.get(name)?.members === members) this.#open.delete(name);
      return members.length > 1 ? this.#sendBatch(space, members) : [];
    });
    const group = { members, responses };
    this.#open.set(name, group);
    return group;
  }

  async #sendBatch(space: string, members: Attempt[]): Promise<(Response | undefined)[]> {
    const live = members.filter(({ signal }) => !signal?.aborted);
    const [first] = live;
    if (first === undefined) return [];
    const operations = live.map(({ method, path, headers, data }) => {
      const head = JSON.stringify({ method, path, idempotencyKey: headers['idempotency-key'] });
      return data === undefined ? head : `${head.slice(0, -1)},"body":${data}}`;
    });
    const headers: Record<string, string> = { ...first.headers, 'content-type': 'application/json' };
    delete headers['idempotency-key'];

    const abandoned = new AbortController();
    let waiting = live.length;
    const removals = live.map(({ signal }) => onAbort(signal, () => --waiting === 0 && abandoned.abort()));
    const data = `{"operations":[${operations.join(',')}]}`;
    const batch = await this.#http
      .send({ ...first, method: 'POST', path: `${space}/batch`, headers, data, signal: abandoned.signal })
      .finally(() => removals.forEach((remove) => remove()));

    if (batch.status >= 500) return members.map(() => batch); // the outcome of every member is unknown
    if (batch.status !== 200) return []; // the whole batch was rejected, so nothing was applied
    const results = isPlainObject(batch.body) ? (batch.body.results as Wire<'BatchResult'>[] | undefined) : undefined;
    if (results?.length !== live.length) throw new NoResponse('failed to parse the batch response');
    return members.map((member) => {
      const result = results[live.indexOf(member)];
      // After a 400, the server may accept the write individually.
      return result === undefined || result.status === 400 ? undefined : memberResponse(result, batch);
    });
  }
}
