/**
 * Records a thrown value as JSON, and rebuilds it. The result depends only on the record and the listed classes.
 *
 * A registry of the classes seen so far would give one class the first time, and another in a fresh process. The live
 * caller also gets the rebuilt error, so that it takes the path of a replay. A record says whether the original was
 * final, because the queue's `nonRetryable` may test for a class that is not listed.
 *
 * A record has none of the credentials of the attempt's model requests, which a client can add to an error with the URL.
 *
 * A job can move between the SDKs, so this also reads the errors that the Python SDK has recorded.
 */

import { parse, toJson, tryJson } from '../../core/runtime/json.js';
import { describeError, hideSdkFrames, isError, redact } from '../../core/runtime/log.js';
import * as errors from '../../errors.js';

const DEPTH_MAX = 4;
const STACK_CHARACTERS = 4000;
const BUILT_IN = {
  TypeError,
  RangeError,
  SyntaxError,
  ReferenceError,
  EvalError,
  URIError,
  AggregateError,
  DOMException,
};

type Class = abstract new (...args: never[]) => Error;

/** An error, or else the JSON text of another thrown value. */
export type Description =
  | string
  | {
      /** Those of its classes that can be rebuilt, the most specific first. */
      classes: string[];
      name: string;
      message: string;
      stack: string;
      /** As JSON texts. */
      properties: Record<string, string>;
      cause?: Description;
      errors?: Description[];
    };

/** An exception as the Python SDK records it. */
interface PythonDescription {
  classes: [module: string, name: string][];
  text: string;
  attributes: Record<string, unknown>;
}

/** The prefixes keep apart classes with the same name, such as a library's `NotFoundError` and the SDK's. */
function knownClasses(listed: readonly Class[]): [string, Class][] {
  return [
    ...listed.map((kind) => [`listed.${kind.name}`, kind]),
    ...Object.entries(errors).map(([name, kind]) => [`runstate.${name}`, kind]),
    ...Object.entries(BUILT_IN),
  ] as [string, Class][];
}

/** Removes the secrets from a JSON text. Names and numbers stay, because the handler's code depends on them. */
function redactStrings(json: string, secrets: Iterable<string>): string {
  const clean = (value: unknown): unknown => {
    if (typeof value === 'string') return redact(value, secrets);
    if (Array.isArray(value)) return value.map(clean);
    if (value === null || typeof value !== 'object') return value;
    return Object.fromEntries(Object.entries(value).map(([name, item]) => [name, clean(item)]));
  };
  return toJson(clean(parse(json)));
}

/** No string value of the result has one of the `secrets`. */
export function describe(
  error: unknown,
  listed: readonly Class[] = [],
  secrets: Iterable<string> = [],
  depth = 0,
): Description {
  const clean = (text: unknown): string => redact(String(text), secrets);
  if (!isError(error)) {
    const text = tryJson(() => error);
    return text === undefined ? describe(new Error(describeError(error)), [], secrets) : redactStrings(text, secrets);
  }
  if (depth === 0) hideSdkFrames(error);
  const known = knownClasses(listed);
  const classes = [] as string[];
  for (let each: unknown = error; each !== null; each = Object.getPrototypeOf(each)) {
    classes.push(...known.filter(([, kind]) => kind.prototype === each).map(([name]) => name));
  }
  const texts = Object.keys(error).map((name) => [name, tryJson(() => Reflect.get(error, name))] as const);
  const inner = (each: unknown): Description => describe(each, listed, secrets, depth + 1);
  return {
    classes,
    name: String(error.name),
    message: clean(error.message),
    stack: clean(error.stack).slice(0, STACK_CHARACTERS),
    properties: Object.fromEntries(
      texts.flatMap(([name, text]) => (text === undefined ? [] : [[name, redactStrings(text, secrets)]])),
    ),
    ...(depth < DEPTH_MAX && error.cause !== undefined && { cause: inner(error.cause) }),
    ...(error instanceof AggregateError && { errors: depth < DEPTH_MAX ? error.errors.map(inner) : [] }),
  };
}

/** Returns an instance of the first class that is still known. No constructor of the program runs. */
export function rebuild(description: Description | PythonDescription, listed: readonly Class[] = []): unknown {
  if (typeof description === 'string') return parse(description);
  if ('text' in description) return fromPython(description, listed);
  const { classes, name, message, stack, properties, cause, errors: members } = description;
  const known = new Map(knownClasses(listed));
  const kind = classes.map((each) => known.get(each)).find(Boolean) ?? Error;
  const error = classes.includes('DOMException') ? new DOMException(message, name) : new Error(message);
  Object.setPrototypeOf(error, kind.prototype as object);
  const define = (key: string, value: unknown, enumerable = false): unknown =>
    Object.defineProperty(error, key, { value, enumerable, writable: true, configurable: true });
  define('name', name);
  define('stack', stack);
  if (cause !== undefined) define('cause', rebuild(cause, listed));
  if (members !== undefined)
    define(
      'errors',
      members.map((each) => rebuild(each, listed)),
    );
  for (const [key, text] of Object.entries(properties)) define(key, parse(text), true);
  return error;
}

/** Returns the nearest of the SDK's classes with its fields, or else a plain error with the text and the class's name. */
function fromPython({ classes, text, attributes }: PythonDescription, listed: readonly Class[]): Error {
  // `TaskFailedError` is defined in a module that this one cannot import, so it is among the listed classes.
  const own = [...Object.values(errors), ...listed].filter(isOwnClass);
  const kind = classes
    .filter(([module]) => module === 'runstate.errors')
    .map(([, name]) => own.find((each) => ownName(each) === name))
    .find(Boolean);
  if (kind === undefined) return Object.assign(new Error(text), { name: classes[0]![1] });
  const fields: Record<string, unknown> = {};
  for (const [name, value] of Object.entries(attributes)) {
    fields[name.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase())] = value ?? undefined;
  }
  if (ownName(kind) === 'OnceFailedError') return new errors.OnceFailedError(text, fields.attempts as number, fields);
  return new kind(text, fields);
}

/** Returns whether the SDK defines a class. Only those state their own `defaults`. */
function isOwnClass(kind: { prototype: unknown }): kind is typeof errors.RunstateError {
  return (
    Object.hasOwn(kind, 'defaults') && (kind === errors.RunstateError || kind.prototype instanceof errors.RunstateError)
  );
}

/** Returns the name of one of the SDK's classes, which a minifier does not change. */
function ownName(kind: typeof errors.RunstateError): string {
  return kind['defaults'].name;
}
