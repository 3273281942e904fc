/** Runs a verb's hooks before and after each call of the user's function. */

import { types } from 'node:util';
import { checkWork, show } from '../../config/arguments.js';
import type { Lease } from '../../core/leases/lease.js';
import { isChecking } from '../../core/runtime/call-state.js';
import { isPlainObject } from '../../core/runtime/json.js';
import { withController } from '../../core/runtime/signals.js';
import { holding } from '../../core/waits/deadlocks.js';
import { type AnyFunction, CallTracker, registerWrapper } from '../../core/work/call-tracking.js';
import { type Bill, reportingTo } from '../../core/work/charges.js';
import { context, contexts, isOwnSignal, type RunContext } from '../../core/work/context.js';
import { ALONE } from '../../core/work/endings.js';
import { currentJob } from '../../core/work/job-context.js';
import { interruptible, regions } from '../../core/work/regions.js';
import { keepingBusy, outsideHistory, routines } from '../../durable/state/routines.js';
import { ConfigError, StoppedError } from '../../errors.js';
import { currentRun, type Run } from '../../runs/run.js';
import type { Begin, CallHooks, Verb } from './hooks.js';
import { Layer, Stack } from './stacks.js';

/** A value, or a function that computes it from the arguments of a call. */
export type PerCall<T, This, Args extends unknown[]> = T | ((this: This, ...args: Args) => T);

/** Returns the hooks of a verb that pays one bill when the call ends. */
export function billed(bill: Bill): CallHooks {
  return {
    bills: [bill],
    async end(value, ending) {
      const costError = await bill.payResult(value, ending);
      if (costError) throw costError;
      return value;
    },
    fail: (error, ending) => bill.payError(error, ending),
  };
}

/** Throws `ConfigError` unless `fn` is a function that has finished its work when its promise resolves. */
export function checkFunction(fn: unknown, verb: string): void {
  checkWork(fn, verb);
  if (types.isGeneratorFunction(fn)) {
    throw new ConfigError(
      `${verb}: ${show(fn)} is a generator function, which runs only after the call returns; ` +
        'wrap the functions that it calls instead',
    );
  }
}

export function perCall<T>(option: PerCall<T, never, never>, receiver: unknown, args: unknown[]): T {
  return typeof option === 'function' ? (Reflect.apply(option, receiver, args) as T) : option;
}

/** Splits off the caller's abort signal, which is the last argument or the `signal` property of that. */
export function splitSignal(args: readonly unknown[]): { signal?: AbortSignal; rest: readonly unknown[] } {
  const index = args.findLastIndex((argument) => argument !== undefined);
  const last = args[index];
  const before = args.slice(0, index);
  if (last instanceof AbortSignal) return { signal: last, rest: before };
  if (typeof last !== 'object' || last === null || !('signal' in last)) return { rest: args };
  const { signal } = last;
  if (signal !== undefined && !(signal instanceof AbortSignal)) return { rest: args };
  if (!isPlainObject(last)) return { signal, rest: args };
  const others = { ...last, signal: undefined };
  return { signal, rest: Object.values(others).some((value) => value !== undefined) ? [...before, others] : before };
}

/** Returns the options that the AI SDK passes to a tool, if those are the last argument. */
export function toolOptions(args: readonly unknown[]): Record<string, unknown> | undefined {
  // The options follow the tool's input. An only argument is always the caller's data.
  const last = args.length > 1 ? args.at(-1) : undefined;
  return isPlainObject(last) && 'toolCallId' in last && 'messages' in last ? last : undefined;
}

/** Returns the arguments that identify a call: all but its signal, or the options that the AI SDK passes to a tool. */
export function keyArguments(args: readonly unknown[]): readonly unknown[] {
  return toolOptions(args) ? args.slice(0, -1) : splitSignal(args).rest;
}

type Entry = (call: CallTracker, receiver: unknown, args: unknown[], outer?: Stack) => Promise<unknown>;

/** The wrappers that can continue the stack of an outer one. */
const stackable = new WeakMap<AnyFunction, { layer: Layer; entry: Entry }>();

/** Wraps a function so that a verb's hooks run around each call. */
export function wrap(home: Run, fn: AnyFunction, verb: Verb): AnyFunction {
  const found = stackable.get(fn);
  const inner = found?.layer.home === home ? found : undefined;
  const layer = new Layer(home, verb, inner?.layer);
  const enter: Entry = async (call, receiver, given, outer) => {
    const run = currentRun(home);
    const args = verb.adapt?.(given) ?? given;
    for (const signal of [verb.signal, splitSignal(args).signal]) {
      if (signal === undefined || call.cancellations.includes(signal)) continue;
      call.cancellations.push(signal);
      call.abortable ||= isOwnSignal(signal);
    }
    // `once` can still return a stored result.
    if (!verb.decidesOutcome) currentJob()?.throwIfEnded();
    // A replay check takes no capacity and no money.
    if (isChecking() && !verb.decidesOutcome) return call.invoke(fn, receiver, args);
    const plan = verb.prepare(run, call, receiver, args);
    const stack = isChecking() || plan.isRecorded ? undefined : (outer ?? (inner && new Stack(run, call)));
    const begin: Begin = (signal) =>
      keepingBusy(verb.busyBegin, stack ? stack.begin(layer, plan, signal) : plan.begin(signal));
    const work = (): Promise<unknown> => inner?.entry(call, receiver, args, stack) ?? call.invoke(fn, receiver, args);
    try {
      const result = await runCall(run, call, begin, verb.decidesOutcome ? () => outsideHistory(work) : work);
      if (verb.decidesOutcome) routines.getStore()?.execution.dates.noteSource(result);
      return result;
    } finally {
      if (stack !== outer) await stack?.finished();
    }
  };
  const entry: Entry = (...given) => keepingBusy(verb.busyCall, enter(...given), { isPaid: true });
  function wrapper(this: unknown, ...args: unknown[]): Promise<unknown> {
    return interruptible(() => entry(new CallTracker(), this, args));
  }
  registerWrapper(wrapper, entry, fn);
  if (!verb.decidesOutcome) stackable.set(wrapper, { layer, entry });
  return Object.defineProperties(wrapper, { name: { value: fn.name }, length: { value: fn.length } });
}

/** Runs `begin`, then `work` in its context, then `end` or `fail`. */
export function runCall(run: Run, call: CallTracker, begin: Begin, work: () => Promise<unknown>): Promise<unknown> {
  return run.monitor(async () => {
    const { cancellations } = call;
    const hooks = await (cancellations.length > 1
      ? withController(cancellations, ({ signal }) => begin(signal))
      : begin(cancellations[0]));
    if ('stored' in hooks) return hooks.stored;
    const { lease } = hooks;
    if (lease !== undefined) cancellations.push(lease.signal);
    call.holding ||= hooks.end !== undefined;

    let value: unknown;
    try {
      value = await inContext(run, call, hooks, lease ? () => holding(lease, work) : work);
      if (!(call.finishedRun && lease?.lostWithRun)) lease?.throwIfLost();
      // Some libraries end a stream without an error when it is aborted, so the result may be incomplete.
      if (hooks.shares && !call.finishedRun) call.result?.cancelledBy?.throwIfAborted();
    } catch (thrown) {
      const error = lease?.isLost ? lossError(lease) : thrown;
      await hooks.fail?.(error, ALONE);
      throw error;
    }
    return hooks.end === undefined ? value : hooks.end(value, ALONE);
  });
}

async function inContext(
  run: Run,
  call: CallTracker,
  hooks: CallHooks,
  work: () => Promise<unknown>,
): Promise<unknown> {
  const outer = context();
  const job = currentJob();
  const info = await run.info();
  const sources = [...call.cancellations, run.signal, outer?.signal, job?.signal, regions.getStore()?.left];
  return withController(sources, ({ signal }) => {
    call.cancellations.forEach((each) => each.throwIfAborted());
    job?.throwIfEnded();
    call.signal = signal;
    const current: RunContext = {
      run: info,
      signal,
      attempt: hooks.attempt ?? outer?.attempt ?? 1,
      key: hooks.key ?? outer?.key,
      jobId: job?.jobId ?? outer?.jobId,
      throwIfLost() {
        job?.throwIfLost();
        hooks.lease?.throwIfLost();
        outer?.throwIfLost();
      },
    };
    return contexts.run({ context: current, call, outer: contexts.getStore() }, () =>
      reportingTo(hooks.bills ?? [], work),
    );
  });
}

/** Returns `StoppedError` if the lease was lost because the run ended, and otherwise `LeaseLostError`. */
function lossError({ lostError }: Lease): Error {
  return lostError.cause instanceof StoppedError ? lostError.cause : lostError;
}
