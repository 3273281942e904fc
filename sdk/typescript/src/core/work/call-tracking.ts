/**
 * Tracks one call of the user's function through a stack of wrappers, such as `once(budget('llm', fn))`.
 *
 * The wrappers of a stack share one `CallTracker`. So `once` knows that a rejected reservation is no failed attempt,
 * and `budget` knows what the function returned even if an inner wrapper then throws.
 */

import { ConfigError, LeaseLostError, StoppedError } from '../../errors.js';
import { isError } from '../runtime/log.js';
import type { Refusals } from './refusals.js';
import { Interrupted, untilInterrupted } from './regions.js';

// eslint-disable-next-line @typescript-eslint/no-explicit-any -- the only type that every function is assignable to
export type AnyFunction = (this: any, ...args: any[]) => unknown;
type Entry = (call: CallTracker, receiver: unknown, args: unknown[]) => Promise<unknown>;

const ABORT_ERROR_NAME = /Abort|^Cancel/; // AbortError, APIUserAbortError, CanceledError
const wrappers = new WeakMap<AnyFunction, { entry: Entry; inner: AnyFunction }>();

/** Marks a function as a wrapper of `inner`. An outer wrapper calls it through `entry` instead. */
export function registerWrapper(wrapper: AnyFunction, entry: Entry, inner: AnyFunction): void {
  wrappers.set(wrapper, { entry, inner });
}

/** Returns the user's function at the bottom of a stack. */
export function unwrap(fn: AnyFunction): AnyFunction {
  const inner = wrappers.get(fn)?.inner;
  return inner === undefined ? fn : unwrap(inner);
}

export class CallTracker {
  /** Whether the user's function was called. */
  started = false;
  /** Whether it was ended from outside, so that its cost is unknown. */
  aborted = false;
  /** What it returned, and the signal that had told it to end by then, if any. */
  result: { value: unknown; cancelledBy: AbortSignal | undefined } | undefined;
  /** Whether it returned something that cannot be stored. Another attempt would only repeat the work. */
  unstorable = false;
  /** Whether it has finished its own run. The end of that run then does not discard its result. */
  finishedRun = false;
  /** The refusals of budgets inside it, if there were any. */
  refusals: Refusals | undefined;
  /** The key that its innermost `once` holds, and what the holders of that key share until there is a result. */
  once: { key: string; workId: string } | undefined;
  /** Called just before the user's function. */
  onStart: (() => void) | undefined;
  /** Whether a wrapper holds a resource until the function returns. */
  holding = false;
  /** Whether the caller passed a signal of its own. */
  abortable = false;
  /** The signals that end the waits of inner wrappers: the caller's, and those of the leases that are held. */
  readonly cancellations: AbortSignal[] = [];
  /** The signal that the function sees in `context()`. */
  signal: AbortSignal | undefined;

  /** Whether the call was told to end: by its caller, an enclosing call, a lost lease or the end of the run. */
  get cancelled(): boolean {
    return this.#cancelledBy !== undefined;
  }

  get #cancelledBy(): AbortSignal | undefined {
    return [this.signal, ...this.cancellations].find((signal) => signal?.aborted);
  }

  /** Calls the next wrapper of the stack, or the user's function. */
  async invoke(fn: AnyFunction, receiver: unknown, args: unknown[]): Promise<unknown> {
    const entry = wrappers.get(fn)?.entry;
    if (entry !== undefined) return entry(this, receiver, args);
    if (!this.started) this.onStart?.(); // a step may try several times
    this.started = true;
    try {
      const value: unknown = await untilInterrupted(Reflect.apply(fn, receiver, args));
      if (this.holding && isStream(value)) {
        this.aborted = this.unstorable = true;
        throw new ConfigError(
          'the wrapped function returned a stream, generator or unread Response, whose work continues after the call; ' +
            'read it to the end inside the function, and return the result',
        );
      }
      this.result = { value, cancelledBy: this.#cancelledBy };
      return value;
    } catch (error) {
      this.aborted ||= error instanceof Interrupted ? !error.paused : abortsWork(error) || this.cancelled;
      throw error;
    }
  }
}

/** Returns whether an error ends work from outside, as opposed to a failure of the work. */
export function abortsWork(error: unknown): boolean {
  if (error instanceof LeaseLostError || error instanceof StoppedError) return true;
  return [error, isError(error) && error.cause].some(isAbort);
}

/** Recognizes the errors of signals that the SDK does not see, including that of `AbortSignal.timeout`. */
function isAbort(error: unknown): boolean {
  if (error instanceof DOMException && error.name === 'TimeoutError') return true;
  return isError(error) && [error.name, error.constructor.name].some((name) => ABORT_ERROR_NAME.test(name));
}

function isStream(value: unknown): boolean {
  if (typeof value !== 'object' || value === null) return false;
  const tag = Object.prototype.toString.call(value);
  if (tag === '[object Response]') return (value as Response).body !== null && !(value as Response).bodyUsed;
  return tag === '[object Generator]' || Symbol.asyncIterator in value;
}
