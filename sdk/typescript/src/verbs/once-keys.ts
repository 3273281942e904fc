/** What a `once` result can depend on besides its arguments: a tool's context, and the variables of a closure. */

import { getCallSites } from 'node:util';
import { isPlainObject, NotJson } from '../json.js';
import { canonicalJson } from '../keys.js';
import { type AnyFunction, unwrap } from '../operations/call-tracking.js';
import type { Session } from '../session/session.js';
import { toolOptions } from './wrapper.js';

const NAMES_MAX = 10_000; // pairs of a run and a name that a client remembers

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

/** A function, and the load of the script that has passed it to `once`. */
export interface Definition {
  fn: WeakRef<AnyFunction>;
  scriptId: string | undefined;
}

export function define(fn: AnyFunction): Definition {
  const sites = getCallSites(8, { sourceMap: false });
  const sdk = sites[0]!.scriptName.replace(/verbs[/\\]once-keys\.js$/, ''); // its directory, or the bundle that has it
  const caller = sites.find(({ scriptName }) => !scriptName.startsWith(sdk));
  return { fn: new WeakRef(unwrap(fn)), scriptId: caller?.scriptId };
}

const called = new WeakMap<Session, Map<string, Definition>>();

/**
 * Notes a call, and returns whether another function of the same script was called under its name in its run.
 *
 * A script that was loaded again or bundled twice has a copy of the function, which replaces the earlier one. A development
 * server can also run a script again without loading it.
 */
export function isSecondFunction(session: Session, runId: string, name: string, definition: Definition): boolean {
  const definitions = called.getOrInsertComputed(session, () => new Map());
  const place = `${runId} ${name}`;
  const first = definitions.get(place);
  const isOther = first !== undefined && first.fn.deref() !== definition.fn.deref();
  if (isOther && first.scriptId === definition.scriptId && process.env.NODE_ENV !== 'development') return true;
  definitions.delete(place);
  definitions.set(place, definition);
  if (definitions.size > NAMES_MAX) definitions.delete(definitions.keys().next().value!);
  return false;
}
