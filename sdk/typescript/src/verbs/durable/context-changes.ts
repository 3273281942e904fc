/** The context that an agent framework passes to a tool after its input. It identifies no step, and must not change in one. */

import { ConfigError } from '../../errors.js';
import { isPlainObject } from '../../json.js';
import { hashArguments } from '../../keys.js';
import type { Session } from '../../session/session.js';
import { keyArguments } from '../wrapper.js';

const VALUES_MAX = 10_000; // that are compared, nearest first
/** A property that marks the context of the Agents SDK, LangChain or the AI SDK, and those that have the program's data. */
const CONTEXTS: readonly [mark: string, ...data: string[]][] = [
  ['isToolApproved', 'context'],
  ['toolCall', 'context', 'configurable'],
  ['configurable', 'context', 'configurable'],
  ['toolCallId', 'experimental_context'],
];

function dataProperties(value: unknown): string[] {
  return (typeof value === 'object' && value !== null && CONTEXTS.find(([mark]) => mark in value)?.slice(1)) || [];
}

/**
 * Returns the arguments that identify a step's call, and their hash. Throws `ConfigError`.
 *
 * A second argument that is plain data may be the caller's, so it counts unless it has LangChain's `recursionLimit` too.
 * SDK 0.2.0 counted even that one, so it does if the history has the resulting hash.
 */
export function identifyCall(
  args: readonly unknown[],
  isRecorded: (id: string) => boolean,
): { id: string; given: readonly unknown[] } {
  const hasContext = dataProperties(args[1]).length > 0;
  let given = keyArguments(args);
  try {
    const id = hashArguments(given);
    if (!(hasContext && 'recursionLimit' in (args[1] as object)) || isRecorded(id)) return { id, given };
  } catch (error) {
    if (!(error instanceof ConfigError && hasContext)) throw error;
  }
  given = args.slice(0, 1);
  return { id: hashArguments(given), given };
}

/** Runs the function of a step, and warns if the data of its context differs afterwards. */
export async function warningOfChanges<T>(
  session: Session,
  step: string,
  [, context]: unknown[],
  run: () => Promise<T>,
): Promise<T> {
  const read = (property: string): unknown[] => snapshot(Reflect.get(context as object, property));
  const watched = dataProperties(context).map((property) => [property, read(property)] as const);
  const result = await run();
  for (const [property, before] of watched) {
    const after = read(property);
    if (before.length === after.length && before.every((value, at) => Object.is(value, after[at]))) continue;
    session.warnOnce(
      `the agent's ${property} has changed while step '${step}' ran. A replay skips the step, so it loses a change that ` +
        'the step has made. Return the value from the step, and assign it in a tool that calls the step.',
    );
  }
  return result;
}

/** Returns the plain data in a value, breadth first. The state of a nested object, such as a client, changes with each use. */
function snapshot(root: unknown): unknown[] {
  const values = [root];
  for (const [at, value] of values.entries()) {
    if (typeof value !== 'object' || value === null) continue;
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
