/** What a `once` result can depend on besides its arguments: a tool's context, `this`, and the variables of a closure. */

import { getCallSites } from 'node:util';
import { canonicalJson, hashArguments } from '../../core/identity/keys.js';
import { isPlainObject, NotJson } from '../../core/runtime/json.js';
import type { Session } from '../../core/session/session.js';
import { type AnyFunction, unwrap } from '../../core/work/call-tracking.js';
import { currentJob } from '../../core/work/job-context.js';
import { toolOptions } from '../calls/wrapper.js';

const NAMES_MAX = 10_000; // that a client remembers, in all runs

/** The program's data in the options that the AI SDK passes to a tool. */
export interface ContextData {
  /** Its plain part, or `undefined` if it has none. */
  plain: unknown;
  /** Says which other value it has, if any. */
  opaque: string | undefined;
}

export function contextData(args: readonly unknown[]): ContextData {
  const options = toolOptions(args);
  let opaque: string | undefined;
  const reduce = (value: unknown, parents: readonly unknown[]): unknown => {
    if (parents.includes(value)) return undefined;
    const inner = (member: unknown): unknown => reduce(member, [...parents, value]);
    if (Array.isArray(value)) return Array.from(value, (member) => inner(member) ?? null);
    if (isPlainObject(value)) {
      const entries = Object.entries(value).map(([name, member]) => [name, inner(member)] as const);
      return entries.some(([, member]) => member !== undefined) ? Object.fromEntries(entries) : undefined;
    }
    if (value instanceof Set || value instanceof Map) return { [value.constructor.name]: inner([...value]) };
    if (value instanceof Date || value instanceof URL) return { [value.constructor.name]: value.toJSON() };
    try {
      if (value !== undefined) canonicalJson(value);
      return value;
    } catch (error) {
      if (!(error instanceof NotJson)) throw error;
      opaque ??= error.message.replace(/^arguments is /, '');
      return undefined;
    }
  };
  const plain = reduce(options?.context ?? options?.experimental_context ?? undefined, []);
  return { plain, opaque };
}

/** One call of `once`. */
export interface Definition {
  /** The function, or the object on which it is called. */
  fn: WeakRef<object>;
  /** A hash of the function's source. */
  source: string;
  /** The load of the script that has made the call. */
  scriptId: string | undefined;
  /** That script, without what tells its loads apart: a query, or the number of a REPL's input. */
  script: string | undefined;
  /** The job and the attempt that have made it. */
  jobId: string | undefined;
  attempt: WeakRef<object> | undefined;
}

export function define(fn: AnyFunction): Definition {
  const inner = unwrap(fn);
  const job = currentJob();
  const sites = getCallSites(8, { sourceMap: false });
  const sdk = sites[0]!.scriptName; // the bundle that has it
  const site = sites.find(({ scriptName }) => !scriptName.startsWith(sdk));
  return {
    fn: new WeakRef(inner),
    source: hashArguments([Function.prototype.toString.call(inner)]),
    scriptId: site?.scriptId,
    script: site?.scriptName.replace(/\?.*|\d+$/, ''),
    jobId: job?.originId,
    attempt: job && new WeakRef(job),
  };
}

/** Returns whether a function uses the object on which it is called. An arrow function captures its `this` instead. */
export function usesThis(fn: AnyFunction): boolean {
  const source = Function.prototype.toString.call(unwrap(fn));
  return /\bthis\b/.test(source) && !/^(async\s*)?(\(|[\w$]+\s*=>)/.test(source);
}

/** Describes a method's call as if the caller had just bound the method to its object. */
export function boundTo(definition: Definition, receiver: object): Definition {
  const job = currentJob();
  return { ...definition, fn: new WeakRef(receiver), jobId: job?.originId, attempt: job && new WeakRef(job) };
}

/** Returns whether a function with the same source takes the place of an earlier one, and so captures nothing new. */
function replaces(later: Definition, earlier: Definition): boolean {
  // A development server can run a script again without loading it.
  const isReload = later.scriptId !== earlier.scriptId || process.env.NODE_ENV === 'development';
  const isSameJob = later.jobId !== undefined && later.jobId === earlier.jobId;
  const isRerun = isSameJob && later.attempt?.deref() !== earlier.attempt?.deref();
  return later.fn.deref() === earlier.fn.deref() || isReload || isRerun;
}

const called = new WeakMap<Session, Map<string, Definition>>();

/** Notes a call, and returns whether another closure of the same source was called under its name in its run. */
export function isSecondClosure(session: Session, runId: string, name: string, definition: Definition): boolean {
  const definitions = called.getOrInsertComputed(session, () => new Map());
  const place = `${runId} ${definition.source} ${name}`;
  const earlier = definitions.get(place);
  if (earlier !== undefined && !replaces(definition, earlier)) return true;
  definitions.delete(place);
  definitions.set(place, definition);
  if (definitions.size > NAMES_MAX) definitions.delete(definitions.keys().next().value!);
  return false;
}
