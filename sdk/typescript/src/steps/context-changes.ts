/** The context that an agent framework passes to a tool after its input. It identifies no step, and must not change in one. */

import { hashArguments, WITH_TIMES } from '../core/identity/keys.js';
import { isPlainObject } from '../core/runtime/json.js';
import type { Session } from '../core/session/session.js';
import type { AnyFunction } from '../core/work/call-tracking.js';
import { ConfigError } from '../errors.js';
import { keyArguments } from '../limits/calls/wrapper.js';

const VALUES_MAX = 10_000; // that are compared, nearest first
/** The paths of the properties that mark a framework's context, and of those that have the program's data. */
const CONTEXTS: readonly { marks: string[]; data: string[] }[] = [
  { marks: ['isToolApproved'], data: ['context'] }, // the Agents SDK
  { marks: ['toolCall'], data: ['context', 'configurable'] }, // LangChain
  { marks: ['configurable'], data: ['context', 'configurable'] }, // LangGraph
  { marks: ['toolCallId'], data: ['experimental_context', 'context'] }, // AI SDK 6 and 7
  { marks: ['requestContext.get', 'requestContext.entries'], data: ['requestContext', 'workflow.state'] }, // Mastra
  { marks: ['invocationContext', 'actions.stateDelta'], data: ['actions'] }, // ADK collects a call's changes there
  { marks: ['toolUse', 'agent.appState.getAll'], data: ['agent.appState', 'invocationState'] }, // Strands
  { marks: ['requestId', 'sendNotification', 'sendRequest'], data: [] }, // MCP 1
  { marks: ['mcpReq.signal'], data: [] }, // MCP 2
];
/** Returns the program's data in a store that hides it, or that the framework also writes to. */
const VIEWS: Readonly<Record<string, (store: unknown) => unknown>> = {
  requestContext: (store) => [...(store as Map<string, unknown>).entries()].filter(([key]) => !/^_*mastra/i.test(key)),
  'agent.appState': (store) => (store as { getAll(): unknown }).getAll(),
};
/** The start of a function with at most one parameter: a name, or a flat pattern without defaults. */
const ONE_PARAMETER = /^(async\s+)?([\w$]+\s*=>|(function\s+)?[\w$]*\s*\(\s*([\w$]*|\{[\w$\s,:]*\})[\s,]*\))/;

function isObject(value: unknown): value is object {
  return typeof value === 'object' && value !== null;
}

function follow(root: unknown, names: readonly string[]): unknown {
  return names.reduce((value, name): unknown => (isObject(value) ? Reflect.get(value, name) : undefined), root);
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

export function isContext(value: unknown): boolean {
  return dataPaths(value) !== undefined;
}

/**
 * Returns whether a function cannot read its further arguments, so that they neither affect its result nor change in it.
 * Its `length` does not show that, because it omits defaults and rest parameters, and a wrapper may have copied it.
 */
function readsOnlyInput(fn: AnyFunction): boolean {
  const source = Function.prototype.toString.call(fn);
  return ONE_PARAMETER.test(source) && !/\barguments\b|\[native code]/.test(source);
}

/**
 * Returns the arguments that identify a step's call, and their hash. Throws `ConfigError`.
 *
 * A second argument that is plain data may be the caller's, so it counts unless it has LangChain's `recursionLimit` too.
 * SDK 0.2.0 counted even that one, so it does if the history has the resulting hash. One that is no plain data is left
 * out if it is a known context, or if the function cannot read it.
 */
export function identifyCall(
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

function readData(context: unknown, path: string): unknown {
  const data = follow(context, path.split('.'));
  return VIEWS[path]?.(data) ?? data;
}

/** Returns the program's data in a framework's context, or nothing for any other value. */
export function dataOf(context: unknown): unknown[] {
  return (dataPaths(context) ?? []).map((path) => readData(context, path));
}

/** Runs the function of a step, and warns if the data of its context differs afterwards. */
export async function warningOfChanges<T>(
  session: Session,
  step: string,
  [, context]: unknown[],
  run: () => Promise<T>,
): Promise<T> {
  const read = (path: string): unknown[] => snapshot(readData(context, path));
  const watched = (dataPaths(context) ?? []).map((path) => [path, read(path)] as const);
  const result = await run();
  for (const [path, before] of watched) {
    const after = read(path);
    if (before.length === after.length && before.every((value, at) => Object.is(value, after[at]))) continue;
    session.warnOnce(
      `the agent's ${path} has changed while step '${step}' ran. A replay skips the step, so it loses a change that ` +
        'the step has made. Return the value from the step, and assign it in a tool that calls the step.',
    );
  }
  return result;
}

/** Returns the plain data in a value, breadth first. The state of a nested object, such as a client, changes with each use. */
function snapshot(root: unknown): unknown[] {
  const values = [root];
  for (const [at, value] of values.entries()) {
    if (!isObject(value)) continue;
    values[at] = Object.getPrototypeOf(value);
    for (const member of membersOf(value, at === 0)) if (values.push(member) > VALUES_MAX) return values.slice(0, at);
  }
  return values;
}

function* membersOf(value: object, isRoot: boolean): Generator<unknown> {
  if (Array.isArray(value) || value instanceof Set || value instanceof Map) yield* value as Iterable<unknown>;
  else if (isRoot || isPlainObject(value)) {
    for (const [name, each] of Object.entries(Object.getOwnPropertyDescriptors(value))) {
      if (!name.startsWith('_')) yield* [name, each.value]; // a getter may return a new value every time
    }
  }
}
