/**
 * Keeps the embeddings of an unfinished step, because providers return slightly different vectors for the same text.
 *
 * Recording all of them would fill the history. They matter only to a replay of the step, so they are written just before
 * a nested step or wait, and discarded once the step has succeeded. They are notes, for which no replay waits.
 */

import type { Store } from './store.js';

const STEP_BYTES_MAX = 2 << 20;

export interface KeptResponse {
  /** The hash of its request. */
  request: string;
  status: number;
  headers: Record<string, string>;
  content: string;
}

/** The successful responses of one step. */
export class Embeddings {
  readonly #recorded: KeptResponse[];
  readonly #unwritten: KeptResponse[] = [];
  #bytes: number;

  constructor(
    private readonly store: Store,
    private readonly step: number,
  ) {
    this.#recorded = store.history.notesIn(step, 'embeddings').flatMap(({ body }) => body.embeddings as KeptResponse[]);
    this.#bytes = this.#recorded.reduce((sum, { content }) => sum + content.length, 0);
  }

  /** Returns the next recorded response to a request. */
  take(request: string): KeptResponse | undefined {
    const at = this.#recorded.findIndex((each) => each.request === request);
    return at < 0 ? undefined : this.#recorded.splice(at, 1)[0];
  }

  /** Holds a live response in memory, unless it exceeds the step's limit. */
  keep(response: KeptResponse): void {
    if (this.#bytes + response.content.length > STEP_BYTES_MAX) return;
    this.#bytes += response.content.length;
    this.#unwritten.push(response);
  }

  /** Records the held responses. The next record is written after them and fails with them, so the caller need not wait. */
  write(): void {
    if (this.#unwritten.length === 0 || this.store.isHalfFull) return;
    this.store.append({ kind: 'note', parent: this.step }, { embeddings: this.#unwritten.splice(0) }).catch(() => {});
  }

  /** Frees their room in the history. */
  discard(): void {
    this.store.discard(this.store.history.notesIn(this.step, 'embeddings'));
  }
}
