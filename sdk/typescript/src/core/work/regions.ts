/**
 * Leaves the code of a durable job after an interrupt.
 *
 * The SDK's own code unwinds with `Interrupted`. The program's code could catch that, so its promises never settle, and
 * whoever called that code stops waiting for it.
 *
 * After a wait, the attempt stays open for `replayTimeout`, and a cut region is left only once it has been idle for
 * `IDLE_MS`. Other branches thus continue. A region that was left refuses calls, because its wrapper has released what
 * they rely on.
 *
 * A wrapper releases before the attempt ends, because a running step may be waiting for its slot. A wrapper that was not
 * cut keeps its lease while its function runs, for at most `replayTimeout` after the attempt.
 */

import { callStorage, detach } from '../runtime/call-state.js';
import { now, sleep, startTimer } from '../runtime/clock.js';
import { abortable, LinkedController, onAbort } from '../runtime/signals.js';

const IDLE_MS = 20; // that a branch may take between two calls, while another waits for a message

export const regions = callStorage<Region>();

export class Interrupted extends Error {
  /** @param paused Whether the attempt ends by itself, between two pieces of work, so that their costs are known. */
  constructor(readonly paused: boolean) {
    super('the attempt of this durable job has ended');
  }
}

/** One call of the program's code: the handler, a step, or a function under a wrapper such as `slots`. */
export class Region {
  /** It is cut short once a call in it is interrupted, and left once its caller no longer waits for it. */
  state: 'running' | 'cut short' | 'left' = 'running';
  /** When work in it last ended. */
  activeAt = 0;
  /** Whether a call that its code has made was interrupted, so that the code may never return. */
  #wasCut = false;
  /** The program's code that has not settled, in all regions of the attempt. It can outlast the wait for it. */
  readonly #unsettled: Set<{ region: Region }>;
  /** The unfinished steps, waits and model calls in it, at any depth. */
  readonly #running = new Set<Promise<unknown>>();
  readonly #left = new LinkedController();
  #started = 0;

  /**
   * @param ended The signal of the attempt, after which nothing can be recorded.
   * @param closed Aborts when no further call may start.
   * @param graceMs How long code that was not interrupted may hold resources after that. It may await code that was.
   * @param isStep Whether it is a step's try. An interrupt leaves that only if the step does not end by itself.
   */
  constructor(
    readonly ended: AbortSignal,
    private readonly closed: AbortSignal,
    private readonly graceMs: number,
    private readonly parent?: Region,
    private readonly isStep = false,
  ) {
    this.#unsettled = parent === undefined ? new Set() : parent.#unsettled;
  }

  /** Whether any code of the attempt is still running. Code that awaits an interrupted call is not. */
  get hasRunningCode(): boolean {
    return [...this.#unsettled].some(({ region }) => !region.#wasCut);
  }

  /** Aborts once the region is cut, and the work in it has finished. */
  get left(): AbortSignal {
    return this.#left.signal;
  }

  /** Whether it or a region around it was left, which releases the slots and claims that its code relies on. */
  get isLeft(): boolean {
    return this.state === 'left' || (this.parent?.isLeft ?? false);
  }

  /** Calls `callback` when the handler's region is left. Returns a function that cancels this. */
  whenHandlerLeft(callback: () => void): () => void {
    return this.parent?.whenHandlerLeft(callback) ?? onAbort(this.left, callback);
  }

  child({ isStep = false } = {}): Region {
    return new Region(this.ended, this.closed, this.graceMs, this, isStep);
  }

  /** Cuts this region and those around it in the same routine. Returns the error to throw. */
  cut(): Interrupted {
    if (this.state === 'running') {
      this.state = 'cut short';
      void this.#untilIdle().then(() => this.#leave());
    }
    if (this.isStep || this.parent === undefined) return new Interrupted(!this.ended.aborted);
    this.parent.#wasCut = true;
    return this.parent.cut();
  }

  /** After a wait, other branches may still make calls. One that is between two calls has no running work. */
  async #untilIdle(): Promise<void> {
    let started;
    do {
      await this.drain();
      started = this.#started;
      await sleep(IDLE_MS, this.closed).catch(() => {});
      // A call can also begin between the end of `drain` and the count, and may still be running.
    } while ((this.#started > started || this.#running.size > 0) && !this.ended.aborted);
  }

  #leave(): void {
    this.state = 'left';
    this.#left.abort(new Interrupted(!this.ended.aborted));
  }

  get runningCount(): number {
    return this.#running.size;
  }

  /** Counts work as running, here and in the regions around. */
  track<T>(work: Promise<T>): Promise<T> {
    const ending: Promise<unknown> = work
      .catch(() => {})
      .then(() => {
        this.#running.delete(ending);
        this.activeAt = now();
      });
    this.#running.add(ending);
    this.#started++;
    return this.parent?.track(work) ?? work;
  }

  /** Waits for the running work, but no longer than the attempt lasts. */
  async drain(): Promise<void> {
    while (this.#running.size > 0 && !this.ended.aborted) {
      await abortable(Promise.all(this.#running), this.ended).catch(() => {});
    }
  }

  /** Waits for the program's code. Throws `Interrupted` if that will never return. */
  async waitFor<T>(result: T): Promise<Awaited<T>> {
    const promise = Promise.resolve(result);
    const code = { region: this };
    const forget = (): boolean => this.#unsettled.delete(code);
    this.#unsettled.add(code);
    promise.then(forget, forget);
    let cancelTimer = (): void => {};
    const remove = onAbort(
      this.ended,
      () => (cancelTimer = detach(() => startTimer(this.graceMs, () => this.#leave()))),
    );
    try {
      return await abortable(promise, this.left);
    } finally {
      remove();
      cancelTimer();
    }
  }
}

/** Passes on what the program's function returned. In a durable job, it rejects if that will never settle. */
export function untilInterrupted<T>(result: T): T | Promise<Awaited<T>> {
  return regions.getStore()?.waitFor(result) ?? result;
}

/**
 * Runs a call that the program makes. In a durable job, it never settles if it is interrupted.
 *
 * @param stalled Returns a result whose use never ends, to take the place of such a promise.
 */
export function interruptible<T>(call: () => Promise<T>, stalled?: () => T): Promise<T> {
  const region = regions.getStore()?.child();
  if (region === undefined) return call();
  return regions.run(region, async () => {
    try {
      return await call();
    } catch (error) {
      if (!(error instanceof Interrupted || region.ended.aborted)) throw error;
      region.cut();
      return stalled?.() ?? new Promise<never>(() => {});
    }
  });
}
