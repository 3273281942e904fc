/**
 * Holds the pieces of one delivery until the cluster has them, and sends those of all deliveries in one write.
 *
 * A piece reaches the cluster with the next batch, or with the job's next record if that is sooner. Pieces are numbered,
 * so both may carry the same one. No record therefore waits for a batch, and a batch that fails loses nothing.
 */

import { isTransient } from '../codes.js';
import { detach } from '../core/runtime/call-state.js';
import { nextTurn, now, sleep } from '../core/runtime/clock.js';
import { debug, describeError } from '../core/runtime/log.js';
import type { Connection } from '../core/session/session.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import type { LeasedMessage } from '../core/work/deliveries.js';

// These four are the cluster's limits. It counts code points or bytes, and a text has at least as many UTF-16 units
// as the former and at most as many as the latter.
export const STREAM_CHARACTERS_MAX = 4 << 20;
const WRITE_CHARACTERS_MAX = 65_536;
const PIECES_MAX = 256;
const WRITES_MAX = 512;
const PIECE_CHARACTERS = 16_384;
const BATCH_CHARACTERS = 100_000; // after which a batch takes no further write
const FIELD_CHARACTERS = 100; // what a write or a piece adds to its strings
const BATCH_MS = 100;
const BATCH_MS_MAX = 3200; // after failures
const JSON_KINDS = ['tool', 'tool-result']; // whose text is short and stays in one piece, so that a reader can decode it
const DETAIL_KINDS = ['reasoning', ...JSON_KINDS]; // which the cluster drops before it drops text

type Piece = Wire<'NewPiece'> & { text: string };
type Outcome = Wire<'StreamsAppended'>['outcomes'][number];

/** What the pieces of a part share. `key` is unique in the job. The step is that around a model call. */
export interface PartId {
  key: string;
  kind: NonNullable<Piece['kind']>;
  name?: string | undefined;
  step?: string | undefined;
  stepNumber?: number | undefined;
}

export interface Write extends Wire<'StreamWrite'> {
  pieces: Piece[];
}

/** A piece that has no number yet, so that it can still grow. */
interface Draft {
  part: PartId;
  reset: boolean;
  end: boolean;
  text: string;
}

/** Returns whether a text ends with the first half of a surrogate pair. */
export function endsInsidePair(text: string): boolean {
  return (text.charCodeAt(text.length - 1) & 0xfc00) === 0xd800;
}

/** The pieces of one delivery that the cluster has not confirmed. */
export class Outbox {
  readonly #keepMs: number | undefined;
  #drafts: Draft[] = [];
  /** By the keys of their parts. */
  readonly #latest = new Map<string, Draft>();
  #numbered: Piece[] = [];
  /** The number of the first of those. */
  #first = 1;
  #characters = 0;
  #detailCharacters = 0;
  #mustOpen = false;

  constructor(
    readonly delivery: LeasedMessage,
    keepMs: number | undefined,
  ) {
    this.#keepMs = keepMs;
  }

  get hasUnsent(): boolean {
    return this.#drafts.length > 0 || this.#numbered.length > 0 || this.#mustOpen;
  }

  /** Writes even if no piece follows. That creates the stream, and shows the job's open questions. */
  open(): void {
    this.#mustOpen = true;
    senderOf(this.delivery.space).add(this);
  }

  /** Adds well-formed text to a part. Beyond the stream's limit it is dropped, because the cluster then adds its marker. */
  add(part: PartId, text: string, { reset = false, end = false } = {}): void {
    if (this.#characters > STREAM_CHARACTERS_MAX) return;
    if (!DETAIL_KINDS.includes(part.kind)) this.#characters += text.length;
    else if (this.#detailCharacters <= STREAM_CHARACTERS_MAX || reset) this.#detailCharacters += text.length;
    else return;
    let draft = this.#latest.get(part.key);
    if (reset || draft === undefined) {
      draft = { part, reset, end, text: '' };
      this.#latest.set(part.key, draft);
      this.#drafts.push(draft);
    }
    draft.text += text;
    draft.end = end;
    senderOf(this.delivery.space).add(this);
  }

  /** Returns the oldest pieces that fit into one write, and whether they are all. */
  nextWrite(): { write: Write; isAll: boolean } {
    this.#numberDrafts();
    let characters = 0;
    const pieces = this.#numbered
      .slice(0, PIECES_MAX)
      .filter((piece) => (characters += sizeOf(piece)) <= WRITE_CHARACTERS_MAX);
    const write = { first: this.#first, pieces, keepMs: this.#keepMs };
    return { write, isAll: pieces.length === this.#numbered.length };
  }

  /** Drops the pieces of a write that the cluster has answered. If the stream is full, drops all later ones too. */
  confirm({ first, pieces }: Write, outcome: Outcome): void {
    if (outcome === 'stale') return; // the history's next write finds that too, and ends the attempt
    this.#mustOpen = false;
    this.#first += this.#numbered.splice(0, first + pieces.length - this.#first).length;
    if (outcome !== 'full') return;
    this.#characters = Infinity;
    this.#drafts = [];
    this.#latest.clear();
    this.#numbered = [];
    const { space, message } = this.delivery;
    space.session.warnOnce(
      `the stream of job ${message.taskId} has reached its limit of 4 MiB. The job goes on, and readers get a marker ` +
        'instead of further text. Omit stream: true from the queues that nobody reads.',
    );
  }

  #numberDrafts(): void {
    for (const draft of this.#drafts) this.#numbered.push(...piecesOf(draft));
    this.#drafts = [];
    this.#latest.clear();
  }
}

function* piecesOf({ part, reset, end, text }: Draft): Iterable<Piece> {
  const fields = { ...part, kind: part.kind === 'model' ? undefined : part.kind };
  const size = JSON_KINDS.includes(part.kind) ? WRITE_CHARACTERS_MAX : PIECE_CHARACTERS;
  let at = 0;
  do {
    let cut = text.slice(at, at + size);
    if (endsInsidePair(cut)) cut = text.slice(at, at + size + 1);
    const isFirst = at === 0;
    at += cut.length;
    yield {
      ...fields,
      text: cut,
      reset: (reset && isFirst) || undefined,
      end: (end && at >= text.length) || undefined,
    };
  } while (at < text.length);
}

/** All strings count, because many short parts with long names could exceed the size of a request. */
function sizeOf({ key, name = '', step = '', text }: Piece): number {
  return FIELD_CHARACTERS + key.length + name.length + step.length + text.length;
}

const senders = new WeakMap<Connection, Map<string, Sender>>();

function senderOf(space: Space): Sender {
  const bySpace = senders.getOrInsertComputed(space.connection, () => new Map());
  return bySpace.getOrInsertComputed(space.id, () => new Sender(space.pin()));
}

/** Sends the batches of one client and space, for as long as there are pieces. */
class Sender {
  readonly #space: Space;
  #waiting = new Set<Outbox>();
  #isRunning = false;

  constructor(space: Space) {
    this.#space = space;
  }

  /** Includes an outbox in the next batch. After a silence, that is sent at once. */
  add(outbox: Outbox): void {
    this.#waiting.add(outbox);
    if (this.#isRunning) return;
    this.#isRunning = true;
    void detach(() => this.#sendPeriodically());
  }

  async #sendPeriodically(): Promise<void> {
    await nextTurn(); // so that the events of one chunk share a piece
    let ms = BATCH_MS;
    while (this.#waiting.size > 0) {
      const began = now();
      const outboxes = this.#waiting;
      this.#waiting = new Set();
      try {
        while (outboxes.size > 0) await this.#sendBatch(outboxes);
        ms = BATCH_MS;
      } catch (error) {
        this.#reportFailure(error);
        this.#waiting = new Set([...outboxes, ...this.#waiting]);
        ms = Math.min(2 * ms, BATCH_MS_MAX);
      }
      await sleep(began + ms - now());
    }
    this.#isRunning = false;
  }

  /** Sends the pieces of the first outboxes, and removes those whose writes the cluster has answered. */
  async #sendBatch(outboxes: Set<Outbox>): Promise<void> {
    const batch: { outbox: Outbox; write: Write; isAll: boolean }[] = [];
    let characters = 0;
    for (const outbox of outboxes) {
      if (batch.length === WRITES_MAX || characters >= BATCH_CHARACTERS) break;
      const { lease } = outbox.delivery;
      if (lease.ended || lease.isLost || !outbox.hasUnsent) {
        outboxes.delete(outbox);
        continue;
      }
      const { write, isAll } = outbox.nextWrite();
      batch.push({ outbox, write, isAll });
      characters += write.pieces.reduce((sum, piece) => sum + sizeOf(piece), FIELD_CHARACTERS);
    }
    if (batch.length === 0) return;
    const writes = batch.map(({ outbox: { delivery }, write }) => ({
      messageId: delivery.message.id,
      token: delivery.lease.proof.token,
      stream: write,
    }));
    const { outcomes } = await this.#space.call('POST /streams/append', {
      body: { writes },
      idempotencyKey: this.#space.newKey(), // never acknowledged, because the cluster stores no response for an append
      busyUntil: 0,
    });
    for (const [index, outcome] of outcomes.entries()) {
      const { outbox, write, isAll } = batch[index]!;
      outboxes.delete(outbox);
      outbox.confirm(write, outcome);
      if (outcome === 'written' && !isAll) this.#waiting.add(outbox);
    }
  }

  #reportFailure(error: unknown): void {
    if (isTransient(error)) return debug('failed to send streamed text, retrying: %s', error);
    this.#space.session.warnOnce(
      `streamed text arrives only with each job's next record, because: ${describeError(error)}`,
      `stream ${(error as { code?: string }).code}`,
    );
  }
}
