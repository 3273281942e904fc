/** What the handler of a durable job calls: `step`, `receive`, `receiveAny`, `jobVersion` and `jobStartedAt`. */

import {
  checkCallback,
  checkFlag,
  checkName,
  checkOptions,
  delayMs,
  type Duration,
  show,
  type TemporalValue,
} from '../config/arguments.js';
import { checkKey, hashArguments, WITH_TIMES } from '../core/identity/keys.js';
import { checkAttempts } from '../core/resources/declarations.js';
import { isPlainObject } from '../core/runtime/json.js';
import { describeError } from '../core/runtime/log.js';
import type { NotStorable } from '../core/values/payloads.js';
import { type AnyFunction, CallTracker, registerWrapper } from '../core/work/call-tracking.js';
import { contexts } from '../core/work/context.js';
import { interruptible } from '../core/work/regions.js';
import { fakeRoutine, KEY_CHARACTERS } from '../durable/fake-routine.js';
import type { Traits } from '../durable/history/rules.js';
import type { JobMessage } from '../durable/history/store.js';
import { defineStep } from '../durable/state/builds.js';
import { ChangedArguments, type Part } from '../durable/state/changed-arguments.js';
import { type Routine, routines } from '../durable/state/routines.js';
import { hasStep, runStep } from '../durable/step.js';
import { runWait } from '../durable/waits.js';
import { declareTool } from '../durable/warnings.js';
import { ConfigError, NonRetryableError } from '../errors.js';
import { checkFunction, keyArguments } from '../limits/calls/wrapper.js';
import { TaskFailedError } from '../queues/jobs/job.js';
import { type Backoff, type ErrorClass, isErrorClass, parseBackoff } from '../queues/options.js';
import { refuseWait, warnIfUnrecorded } from '../runs/owners.js';
import { countCall } from '../runs/senders.js';
import { unstreamed } from '../streams/choices.js';

const NAMED_PARTS_MAX = 16;
const TOPICS_MAX = 64; // the cluster's limit
const LOST_CHANGES =
  'A replay skips the step, and with it any change to an argument that the key leaves out, so only read such an argument.';
const IDENTIFIER = /^[\p{ID_Start}$_][\p{ID_Continue}$]*$/u;

const TRAITS_MAX = 32; // of one object, nearest first
const MEMBERS_MAX = 64;
const DEPTH_MAX = 2;

const known = new WeakMap<Routine, WeakMap<object, string[]>>();

/** The paths of the properties that mark a framework's context, and of those that have the program's data. */
const CONTEXTS: readonly { marks: string[]; data: string[] }[] = [
  { marks: ['isToolApproved'], data: ['context'] }, // the Agents SDK
  { marks: ['toolCall'], data: ['context', 'configurable'] }, // LangChain
  { marks: ['configurable'], data: ['context', 'configurable'] }, // LangGraph
  { marks: ['toolCallId'], data: ['experimental_context', 'context'] }, // AI SDK 6 and 7
  { marks: ['requestContext.get', 'requestContext.entries'], data: ['requestContext', 'workflow.state'] }, // Mastra
  { marks: ['invocationContext', 'actions.stateDelta'], data: ['actions', 'state'] }, // ADK
  { marks: ['toolUse', 'agent.appState.getAll'], data: ['agent.appState', 'invocationState'] }, // Strands
  { marks: ['requestId', 'sendNotification', 'sendRequest'], data: [] }, // MCP 1
  { marks: ['mcpReq.signal'], data: [] }, // MCP 2
];
/** The stores that hide the program's data, or that the framework also writes to. */
const STORES: Readonly<Record<string, (store: Store) => Partial<Part>>> = {
  requestContext: (store) => ({
    view: () => Object.fromEntries([...store.entries()].filter(([key]) => !/^_*mastra/i.test(key))),
    put: putIn(store),
  }),
  'agent.appState': (store) => ({ view: () => store.getAll(), put: putIn(store) }),
  // Each call of ADK has a store of its own around the same object.
  state: (store) => ({ value: store.value, view: () => store.value, put: putIn(store) }),
};
/** The start of a function with at most one parameter: a name, or a flat pattern without defaults. */
const ONE_PARAMETER = /^(async\s+)?([\w$]+\s*=>|(function\s+)?[\w$]*\s*\(\s*([\w$]*|\{[\w$\s,:]*\})[\s,]*\))/;

type Store = Map<string, unknown> & { getAll(): unknown; value: unknown };

export interface StepOptions<This = unknown, Args extends unknown[] = unknown[]> {
  /** The name in the history. */
  name: string;
  /** Returns a string of 1 to 255 characters that identifies the call in place of the arguments. */
  key?: ((this: This, ...args: Args) => string) | undefined;
  /** How often to try a call before its error is recorded, from 1 to 100. Defaults to 1. */
  attempts?: number | undefined;
  /** The delay between those tries. A duration sets `initial`. */
  backoff?: Backoff | Duration | undefined;
  /**
   * The error classes that callers test with `instanceof`, besides the built-in ones and the SDK's. They are recorded by
   * their names, and rebuilt without their constructors.
   */
  errors?: readonly ErrorClass[] | undefined;
  /**
   * Pass `false` to keep its model calls, its `part` blocks and the jobs that it sends out of every stream, at any depth.
   * Their questions remain.
   */
  stream?: boolean | undefined;
}

/** The built-in classes that a step's result can have, besides `Map` and `Set`. */
type BuiltIn = Date | RegExp | URL | URLSearchParams | Headers | Error | ArrayBuffer | ArrayBufferView | TemporalValue;

/** Arrays of any length have their own case, because mapping them would expand a recursive type forever. */
type Restored<T> = 0 extends 1 & T
  ? T
  : T extends string | number | bigint | boolean | BuiltIn
    ? T
    : T extends symbol | Promise<unknown> | ((...args: never[]) => unknown)
      ? NotStorable
      : T extends ReadonlyMap<infer Key, infer Value>
        ? Map<Restored<Key>, Restored<Value>>
        : T extends ReadonlySet<infer Member>
          ? Set<Restored<Member>>
          : T extends readonly (infer Item)[]
            ? Item[] extends T
              ? Restored<Item>[]
              : { [K in keyof T]: Restored<T[K]> }
            : T extends object
              ? { [K in keyof T]: Restored<T[K]> }
              : T;

/** The type of a step's result after it was recorded: `T`, with `NotStorable` for a part such as a method. */
export type StepResult<T> = T extends unknown ? ([Restored<T>] extends [T] ? T : Restored<T>) : never;

export function step(fn: AnyFunction, options: StepOptions<never, never>): AnyFunction {
  checkFunction(fn, 'step');
  if (options?.name === undefined) {
    throw new ConfigError("step: name is required, because minifiers rename functions; pass { name: 'refund' }");
  }
  const {
    name,
    key,
    backoff = {},
    stream = true,
  } = checkOptions(options, ['name', 'key', 'attempts', 'backoff', 'errors', 'stream'], 'step');
  checkFlag(stream, 'stream');
  checkName(name, 'name');
  checkCallback(key, 'key');
  declareTool(name);
  defineStep(name);
  const attempts = checkAttempts(options.attempts ?? 1);
  const delayAfter = parseBackoff(backoff);
  const errors = [TaskFailedError, ...checkErrors(options.errors ?? [])];
  const retryDelayMs = (_error: unknown, tries: number): number | undefined =>
    tries >= attempts ? undefined : delayAfter(tries);

  /** Returns the key of a plain call. With its caller's key, another system would drop a second effect. */
  const plainKey = (callerKey: string, receiver: unknown, args: unknown[]): string => {
    let id = '';
    try {
      id = key ? checkKey(Reflect.apply(key, receiver, args)) : identifyCall(fn, args, () => false).id;
    } catch {
      // A plain call accepts any arguments.
    }
    const identity = hashArguments([callerKey, name, id]);
    return hashArguments([identity, countCall(identity) ?? '']).slice(0, KEY_CHARACTERS);
  };

  // The wrappers around it share `call`, so that a `budget` charges no replay.
  const entry = async (call: CallTracker, receiver: unknown, args: unknown[]): Promise<unknown> => {
    const routine = routines.getStore();
    const outer = contexts.getStore();
    const fake = fakeRoutine();
    const own = (): Promise<unknown> => call.invoke(fn, receiver, args);
    const withKey = (key: string, work: () => Promise<unknown>): Promise<unknown> =>
      contexts.run({ context: { ...outer!.context, key }, call, outer }, work);
    if (routine === undefined && fake === undefined) {
      warnIfUnrecorded(`step '${name}'`);
      const callerKey = outer?.context.key;
      return callerKey === undefined ? own() : withKey(plainKey(callerKey, receiver, args), own);
    }
    let id: string, given: readonly unknown[];
    try {
      if (key) {
        id = checkKey(Reflect.apply(key, receiver, args));
        given = [];
      } else
        ({ id, given } = identifyCall(
          fn,
          args,
          (each) => routine !== undefined && hasStep(routine, `${name}:${each}`),
        ));
    } catch (cause) {
      // A framework would pass the error of a tool only to the model.
      const problem = cause instanceof ConfigError ? cause.message : `its key function threw ${describeError(cause)}`;
      const refusal = new NonRetryableError(`step '${name}': ${problem}${key ? '' : `. ${LOST_CHANGES}`}`, { cause });
      throw routine ? routine.interrupt(refusal) : refusal;
    }
    const run = (key: string): Promise<unknown> => withKey(key, stream ? own : () => unstreamed.run(true, own));
    const parts = key ? undefined : () => partsOf(given);
    const data = routine ? dataOf(args[1]) : [];
    const traits =
      routine && !key ? traitsIn(routine, [receiver, ...data.map(([, part]) => part.view?.())]) : undefined;
    const roots = (isContext(given[1]) ? given.slice(0, 1) : given).map((value, at): [string, Part] => [
      `arguments[${at}]`,
      { value },
    ]);
    const changes = routine && new ChangedArguments(name, [...roots, ...data], routine.changes);
    const one = { name, identity: `${name}:${id}`, parts, key: key && id, changes, traits, run, errors, retryDelayMs };
    return routine ? runStep(routine, one) : fake!.runStep(one);
  };
  function wrapper(this: unknown, ...args: unknown[]): Promise<unknown> {
    return interruptible(() => entry(new CallTracker(), this, args));
  }
  registerWrapper(wrapper, entry, fn);
  return Object.defineProperties(wrapper, { name: { value: fn.name }, length: { value: fn.length } });
}

/** Names the arguments of a call. A tool's input has its own names, but the keys of another object may be data. */
function partsOf(args: readonly unknown[]): Record<string, unknown> {
  const [first, ...others] = args;
  if (isPlainObject(first) && others.every((each) => each === undefined)) {
    const names = Object.keys(first);
    if (names.length <= NAMED_PARTS_MAX && names.every((name) => IDENTIFIER.test(name))) return first;
  }
  return Object.fromEntries(args.map((value, at) => [`argument ${at + 1}`, value]));
}

function checkErrors(given: readonly ErrorClass[]): readonly ErrorClass[] {
  const isValid = Array.isArray(given) && given.every(isErrorClass);
  if (isValid && new Set(given.map(({ name }: ErrorClass) => name)).size === given.length) return given as ErrorClass[];
  throw new ConfigError(`errors: must be an array of error classes with different names, not ${show(given)}`);
}

// ------------------------------------------------------------------ traits
//
// The traits of a call are hashes of the strings in the objects that its identity omits.

/** An object keeps the traits of its first call in a routine, because a replay skips the steps that change it. */
function traitsIn(routine: Routine, values: readonly unknown[]): Traits {
  const traitsOnce = (value: unknown): string[] => {
    if (typeof value !== 'object' || value === null) return traitsOf(value);
    return known.getOrInsertComputed(routine, () => new WeakMap()).getOrInsertComputed(value, traitsOf);
  };
  return new Set(values.flatMap(traitsOnce));
}

function traitsOf(value: unknown): string[] {
  return [...stringsIn(value).take(TRAITS_MAX)].map((each) => hashArguments(each).slice(0, 8));
}

/** Yields each string with its path. Numbers are left out, because many are counters. */
function* stringsIn(root: unknown): Generator<[string, string]> {
  const pending = [{ path: '', value: root, depth: 0 }];
  for (const { path, value, depth } of pending) {
    if (typeof value === 'string') yield [path, value];
    if (typeof value !== 'object' || value === null || ArrayBuffer.isView(value) || depth === DEPTH_MAX) continue;
    for (const name of Object.keys(value).slice(0, MEMBERS_MAX)) {
      const member: unknown = Object.getOwnPropertyDescriptor(value, name)?.value; // a getter could have effects
      pending.push({ path: `${path}.${name}`, value: member, depth: depth + 1 });
    }
  }
}

// ------------------------------------------------------------------ the context of an agent framework
//
// A framework passes a context to a tool after its input. That identifies no step.

/**
 * Returns the arguments that identify a step's call, and their hash. Throws `ConfigError`.
 *
 * A second argument that is plain data may be the caller's, so it counts unless it has LangChain's `recursionLimit` too.
 * SDK 0.2.0 counted even that one, so it does if the history has the resulting hash. One that is no plain data is left
 * out if it is a known context, or if the function cannot read it.
 */
function identifyCall(
  fn: AnyFunction,
  args: readonly unknown[],
  isRecorded: (id: string) => boolean,
): { id: string; given: readonly unknown[] } {
  const hasContext = isContext(args[1]);
  let given = keyArguments(args);
  try {
    const id = hashArguments(given);
    if (!(hasContext && 'recursionLimit' in (args[1] as object)) || isRecorded(id)) return { id, given };
  } catch (error) {
    if (!(error instanceof ConfigError)) throw error;
  }
  if (hasContext || readsOnlyInput(fn)) given = args.slice(0, 1);
  return { id: hashArguments(given, WITH_TIMES), given };
}

/**
 * Returns whether a function cannot read its further arguments, so that they neither affect its result nor change in it.
 * Its `length` does not show that, because it omits defaults and rest parameters, and a wrapper may have copied it.
 */
function readsOnlyInput(fn: AnyFunction): boolean {
  const source = Function.prototype.toString.call(fn);
  return ONE_PARAMETER.test(source) && !/\barguments\b|\[native code]/.test(source);
}

function isContext(value: unknown): boolean {
  return dataPaths(value) !== undefined;
}

/** Returns the program's data in a framework's context by name, or nothing for any other value. */
function dataOf(context: unknown): [string, Part][] {
  return (dataPaths(context) ?? []).map((path) => {
    const value = follow(context, path.split('.'));
    const store = isObject(value) ? STORES[path]?.(value as Store) : undefined;
    return [`context.${path}`, { value, inContext: true, view: () => value, ...store }];
  });
}

function putIn(store: Store): NonNullable<Part['put']> {
  return (key, value) => void (value === undefined ? store.delete(key) : store.set(key, value));
}

/** Returns the paths of the program's data in a framework's context, or `undefined` for any other value. */
function dataPaths(value: unknown): string[] | undefined {
  const has = (path: string): boolean => {
    const names = path.split('.');
    const owner = follow(value, names.slice(0, -1));
    return isObject(owner) && names.at(-1)! in owner;
  };
  return CONTEXTS.find(({ marks }) => marks.every(has))?.data;
}

function follow(root: unknown, names: readonly string[]): unknown {
  return names.reduce((value, name): unknown => (isObject(value) ? Reflect.get(value, name) : undefined), root);
}

function isObject(value: unknown): value is object {
  return typeof value === 'object' && value !== null;
}

// ------------------------------------------------------------------ the job and its messages

export function jobVersion(): number {
  const execution = routines.getStore()?.execution;
  if (execution === undefined) {
    const fake = fakeRoutine();
    if (fake !== undefined) return fake.execution.version;
    throw new ConfigError(
      'jobVersion: only a durable job has a version. Call it while a worker runs the handler of an agent or of ' +
        'a queue with durable: true, and not in a `once` function.',
    );
  }
  execution.hasReadVersion = true;
  return execution.store.version;
}

export function jobStartedAt(): Date {
  const startedAtMs = routines.getStore()?.execution.store.startedAtMs() ?? fakeRoutine()?.execution.startedAtMs;
  return new Date(startedAtMs ?? Date.now());
}

export interface ReceiveMessageOptions {
  /** The maximum wait, up to 365 days. Use 0 to poll. By default, there is no limit. */
  timeout?: Duration | undefined;
}

export interface ReceiveTopicOptions extends ReceiveMessageOptions {
  /**
   * Closes the topic if the wait ends without a message, so that a later `Job.send` throws `ConflictError` instead of
   * staying unread. The wait also takes a message that was sent after its timeout.
   */
  close?: boolean | undefined;
}

export function receive(topic: string, options: ReceiveTopicOptions): Promise<unknown> {
  return interruptible(async () => (await waitFor('receive', [topic], options))?.data ?? null);
}

export function receiveAny(topics: readonly string[], options: ReceiveMessageOptions): Promise<JobMessage | null> {
  return interruptible(async () => waitFor('receiveAny', topics, options));
}

function waitFor(verb: string, topics: readonly string[], options: ReceiveTopicOptions): Promise<JobMessage | null> {
  const routine = routines.getStore();
  const { timeout = Infinity, close } = checkOptions(
    options,
    verb === 'receive' ? ['timeout', 'close'] : ['timeout'],
    verb,
  );
  const fake = fakeRoutine();
  if (routine === undefined && fake === undefined) {
    throw refuseWait(
      verb,
      `${verb}: only the handler of a durable job can wait for a message. Pass durable: true to its queue or ` +
        'define it with `runstate.agent`, and do not call this in a `once` function.',
    );
  }
  if (!Array.isArray(topics) || topics.length < 1 || topics.length > TOPICS_MAX) {
    throw new ConfigError(`topics: must be an array of 1 to ${TOPICS_MAX} names, not ${show(topics)}`);
  }
  const names = topics.map((topic: string) => checkName(topic, 'topic'));
  const ms = timeout === Infinity ? Infinity : delayMs(timeout, 'timeout');
  if (routine === undefined) return Promise.resolve(fake!.receive(verb, names, ms));
  if (close && ms === Infinity) {
    const problem = 'receive: close: true has no effect, because the wait has no timeout. To poll, pass timeout: 0.';
    routine.execution.job.space.session.warnOnce(problem);
  }
  return runWait(routine, names, ms, close ? names[0] : undefined);
}
