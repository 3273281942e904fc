/** A cache of values that rarely change. Concurrent callers share one fetch, and failures are not cached. */

import { detach } from './call-state.js';
import { keepAlive } from './clock.js';
import { abortable } from './signals.js';

export class SingleFlightCache {
  readonly #values = new Map<string, unknown>();
  readonly #inFlight = new Map<string, Promise<unknown>>();

  /** Returns the value for `key`. An abort ends this caller's wait, but not the fetch, which is therefore detached. */
  async get<T>(key: readonly unknown[], fetch: () => Promise<T>, signal?: AbortSignal): Promise<T> {
    signal?.throwIfAborted();
    const name = JSON.stringify(key);
    if (this.#values.has(name)) return this.#values.get(name) as T;
    let fetching = this.#inFlight.get(name) as Promise<T> | undefined;
    if (fetching === undefined) {
      this.#inFlight.set(name, (fetching = detach(fetch)));
      const forget = (): boolean => this.#inFlight.delete(name);
      fetching.then((value) => {
        this.#values.set(name, value);
        forget();
      }, forget);
    }
    return keepAlive(abortable(fetching, signal));
  }

  /** Returns the value for `key` if it has been fetched. */
  peek(key: readonly unknown[]): unknown {
    return this.#values.get(JSON.stringify(key));
  }

  /** Removes the values that match. */
  discard(matches: (value: unknown) => boolean): void {
    for (const [name, value] of this.#values) if (matches(value)) this.#values.delete(name);
  }
}
