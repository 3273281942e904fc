/** A cache of values that never change. Concurrent callers share one fetch, and failures are not cached. */

import { keepAlive } from './clock.js';
import { detach } from './detached.js';
import { abortable } from './signals.js';

export class SingleFlightCache {
  readonly #values = new Map<string, Promise<unknown>>();

  /** Returns the value for `key`. An abort ends this caller's wait, but not the fetch, which is therefore detached. */
  async get<T>(key: readonly unknown[], fetch: () => Promise<T>, signal?: AbortSignal): Promise<T> {
    signal?.throwIfAborted();
    const name = JSON.stringify(key);
    let value = this.#values.get(name) as Promise<T> | undefined;
    if (value === undefined) {
      this.#values.set(name, (value = detach(fetch)));
      value.catch(() => this.#values.delete(name));
    }
    return keepAlive(abortable(value, signal));
  }
}
