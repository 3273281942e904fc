/** The state of one attempt at a durable job, and the turns of its calls in the replay. */

import { setImmediate } from 'node:timers/promises';
import { DivergedError } from '../../errors.js';
import { callStorage } from '../../runtime/call-state.js';
import { now, sleep } from '../../runtime/clock.js';
import { LinkedController, withController } from '../../runtime/signals.js';
import type { JobContext } from '../job-context.js';
import { RetryLater } from '../queues/retry-later.js';
import { type Interrupted, regions } from './regions.js';
import { type Body, type HistoryRecord, Replay } from './rules.js';
import { type Fields, Store } from './store.js';

export const scopes = callStorage<Scope>();

/** Runs `task` so that its calls are not recorded. */
export function outsideHistory<T>(task: () => T): T {
  return scopes.getStore() === undefined ? task() : scopes.run(undefined!, () => regions.run(undefined!, task));
}

export interface ExecutionSettings {
  /** How long a replay may be stuck. */
  stallMs: number;
  /** Returns whether the worker is shutting down. */
  isStopping(): boolean;
  /** Returns whether the queue's `nonRetryable` matches an error. */
  isListed(error: unknown): boolean;
}

/** What all scopes of an attempt share. */
export class Execution {
  readonly store: Store;
  /** Aborts when no further call may start: after an interrupt, or once the handler has ended. */
  readonly closed: LinkedController;
  /** What the attempt ends with, whatever the handler makes of it. */
  interrupt: unknown;
  /** Whether a request has been matched by its conversation. */
  hasGuessed = false;
  /** When a record was last returned. */
  progressAt = now();

  constructor(
    readonly job: JobContext,
    readonly settings: ExecutionSettings,
  ) {
    this.store = new Store(job.delivery);
    this.closed = new LinkedController([job.signal]);
  }

  /** Lets no further call start. The first cause counts, except that an error or a shorter wait replaces a wait. */
  stop(cause: unknown): void {
    const [before, delayMs] = [this.interrupt, cause instanceof RetryLater ? cause.delayMs : -1];
    if (before === undefined || (before instanceof RetryLater && delayMs < before.delayMs)) this.interrupt = cause;
    this.closed.abort();
  }
}

/** The handler or one step call, while it runs. Its methods throw `Interrupted`. */
export class Scope {
  readonly replay: Replay;
  /** Its own responses that are still being read. */
  readonly responses = new Set<Promise<unknown>>();
  /** Wakes its calls: by the record that each waits to return, or `undefined` for live ones. */
  readonly #waiting = new Map<HistoryRecord | undefined, LinkedController>();

  constructor(
    readonly execution: Execution,
    readonly number: number,
  ) {
    this.replay = new Replay(execution.store.history, number);
  }

  /** Runs the scope's own function in the current region. It returns only after all its records have been replayed. */
  async run<T>(fn: () => Promise<T>): Promise<T> {
    const value = await regions.getStore()!.waitFor(scopes.run(this, fn));
    await this.#waitForTurn(undefined);
    return value;
  }

  /** Waits until a record may be returned. */
  async play(record: HistoryRecord): Promise<void> {
    await this.#waitForTurn(record);
    await setImmediate(); // the caller of the previous record makes its next call first
    this.execution.progressAt = now();
    this.replay.noteReturned(record);
    const { awaited } = this.replay;
    this.#waiting.get(awaited)?.abort();
    this.#waiting.delete(awaited);
  }

  /** Waits until the earlier records of the scope have been returned. Without a record, that is all of them. */
  async #waitForTurn(record: HistoryRecord | undefined): Promise<void> {
    const [{ execution }, since] = [this, now()];
    while (!this.replay.isNext(record)) {
      if (execution.closed.signal.aborted) throw this.interrupt();
      const ms = Math.max(since, execution.progressAt) + execution.settings.stallMs - now();
      if (ms <= 0) throw this.interrupt(this.#endStuckReplay());
      const turn = this.#waiting.get(record) ?? new LinkedController();
      this.#waiting.set(record, turn);
      await withController([turn.signal, execution.closed.signal], ({ signal }) => sleep(ms, signal).catch(() => {}));
    }
  }

  #endStuckReplay(): Error {
    const [{ store, job, settings }, tail] = [this.execution, this.replay.toDiscardIfStuck()];
    store.discard(tail);
    if (tail[0] !== undefined) {
      job.space.session.warn(
        `job ${job.taskId} restarts and pays again from ${describe(tail[0])} on, because its handler did not repeat ` +
          'that call. Its prompt or its code has changed.',
      );
      return new RetryLater(0);
    }
    const [awaited, then] = [this.replay.awaited!, this.replay.nextStart()];
    const after = then ? `, and ${describe(then)} comes after it` : '';
    return new DivergedError(
      `the handler did not repeat ${describe(awaited)} within ${settings.stallMs / 1000} s${after}. Its code or its ` +
        'prompt has changed, or it depends on a value that no step returned, such as the time. Restore that and retry ' +
        'the job. To repeat all work from there instead, including side effects and approvals, run ' +
        `\`runstate retry ${job.taskId} --from-step ${awaited.ends ?? awaited.number}\`. If the handler is only slow, ` +
        'raise replayTimeout.',
    );
  }

  /** Runs new work once that may start. With `afterResponses`, the decision to start it is recorded first. */
  async live<T>(work: () => Promise<T>, { afterResponses = false } = {}): Promise<T> {
    const { closed, settings, store } = this.execution;
    await this.#waitForTurn(undefined);
    if (afterResponses) await Promise.allSettled(this.responses);
    if (this.execution.job.delivery.lease.isLost || closed.signal.aborted) throw this.interrupt();
    if (settings.isStopping()) throw this.interrupt(new RetryLater(0));
    try {
      store.requireRoom();
    } catch (error) {
      throw this.interrupt(error);
    }
    return regions.getStore()!.track(work());
  }

  /** Records something in the scope. */
  append(fields: Fields, body: Body): Promise<HistoryRecord> {
    return this.execution.store
      .append({ ...fields, parent: this.number || undefined }, body)
      .catch((error: unknown) => {
        throw this.interrupt(error);
      });
  }

  /** Discards what a failure of the scope makes doubtful, and returns whether there was anything. */
  async discardTails(): Promise<boolean> {
    const { store } = this.execution;
    const doubtful = store.history.toDiscard(this.number);
    store.discard(doubtful);
    await store.flushed;
    return doubtful.length > 0;
  }

  /** Ends the attempt with `cause`, or with the one that it has. Returns the error to throw. */
  interrupt(cause?: unknown): Interrupted {
    if (cause !== undefined) this.execution.stop(cause);
    return regions.getStore()!.cut();
  }
}

function describe({ kind, name = '', number }: HistoryRecord): string {
  return `${kind === 'model' ? 'the call of model' : kind === 'wait' ? 'the wait for' : 'step'} '${name}' (record ${number})`;
}
