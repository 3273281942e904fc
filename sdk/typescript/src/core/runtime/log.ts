/** Debug logging, and errors as text. */

import { debuglog, inspect, types } from 'node:util';
import { RunstateError } from '../../errors.js';

const ERROR_CHARACTERS = 2000;
const TRACE_BYTES = 8000; // of a longer trace, the cluster would keep the end
const TRACE_CAUSES = 4;
export const REDACTED = '[redacted]';
const INVALID_HEADER = /(Headers\.\w+: \\*")[^]*?(\\*" is an invalid header value)/g; // also inside a JSON string
const FRAME = /^ +at /;
const SOURCE_FRAME = /^ +at (?!(.* \(|async )?node:).*:\d+:\d+\)?$/; // neither built in nor Node's own
const SCHEDULER_FRAME = /^ +at .*\bnode:(async_hooks|internal\/(async_local_storage|process\/task_queues))/;

/** Logs to stderr if `NODE_DEBUG=runstate` is set. */
export const debug = debuglog('runstate');

export function isError(value: unknown): value is Error {
  return value instanceof Error || types.isNativeError(value);
}

/** Returns `undefined` if reading a thrown value throws, as its getters and conversions can. */
function tryReading<T>(read: () => T): T | undefined {
  try {
    return read();
  } catch {
    return undefined;
  }
}

/**
 * Removes secrets from a text, and any value that `Headers` quotes as invalid.
 *
 * A provider's client throws that for a key with a line break, before the meter can learn the key.
 */
export function redact(text: string, secrets: Iterable<string> = []): string {
  return [...secrets]
    .sort((a, b) => b.length - a.length)
    .reduce((rest, secret) => rest.replaceAll(secret, REDACTED), text.replace(INVALID_HEADER, `$1${REDACTED}$2`));
}

/** Escapes the control characters of a text that can quote a model or a user. */
export function printable(text: string): string {
  const escape = (mark: string): string => (mark === '\n' ? '\\n' : `\\u{${mark.codePointAt(0)!.toString(16)}}`);
  return text.replace(/[\p{C}\p{Zl}\p{Zp}]/gu, escape);
}

/** Formats anything that was thrown as `Name: message`, fit for storing in the cluster. */
export function describeError(error: unknown): string {
  const text =
    tryReading(() =>
      isError(error) ? `${error.name}: ${error.message}` : typeof error === 'string' ? error : inspect(error),
    ) ?? 'a value that cannot be printed was thrown';
  return redact(text).slice(0, ERROR_CHARACTERS).toWellFormed() || 'an empty string was thrown';
}

/**
 * Removes the SDK's frames from the stacks of an error, its causes and its members. An internal fault keeps them.
 *
 * It changes the errors themselves, because loggers and error trackers follow those links on their own.
 */
export function hideSdkFrames(error: unknown): void {
  const file = typeof __filename === 'string' ? __filename : import.meta.url;
  // In an application's bundle, this file has the application's code too.
  if (!/[\\/](dist[\\/]runstate\.js|runstate-cluster-sdk[\\/]dist[\\/]index\.cjs)$/.test(file)) return;
  const isOwn = (line: string): boolean => FRAME.test(line) && line.includes(`${file}:`);
  const linked = new Set([error]);
  for (const each of linked) {
    tryReading(() => {
      if (!isError(each) || typeof each.stack !== 'string') return;
      linked.add(each.cause);
      if (each instanceof AggregateError) each.errors.forEach((member) => linked.add(member));
      const lines = each.stack.split('\n');
      const origin = lines.find((line) => SOURCE_FRAME.test(line)) ?? '';
      if (isOwn(origin) && !(each instanceof RunstateError)) return;
      each.stack = lines.filter((line) => !isOwn(line) && !SCHEDULER_FRAME.test(line)).join('\n');
    });
  }
}

/** Formats anything that was thrown for a log, with its stack and cause. */
export function errorReport(error: unknown): string {
  hideSdkFrames(error);
  const report = tryReading(() => (isError(error) ? inspect(error) : undefined));
  return report?.split('\n').map(printable).join('\n') ?? printable(describeError(error));
}

/** Returns an error for a logger, with the stack of its cause. Some loggers see only enumerable properties. */
export function errorRecord(name: string, message: string, cause: unknown): Error {
  hideSdkFrames(cause);
  const stack = [`${name}: ${message}`, ...(tryReading(() => isError(cause) && framesOf(cause)) || [])].join('\n');
  const property = (value: string): PropertyDescriptor => ({
    value,
    enumerable: true,
    writable: true,
    configurable: true,
  });
  const record = new Error(message, cause === undefined ? {} : { cause });
  return Object.defineProperties(record, { name: property(name), message: property(message), stack: property(stack) });
}

function framesOf(error: Error): string[] {
  return String(error.stack).match(/^ +at .*/gm) ?? [];
}

/** Returns the stacks of an error and its causes. Other properties are omitted, because they can hold credentials. */
export function stackTrace(error: unknown): string | undefined {
  hideSdkFrames(error);
  const stacks: string[] = [];
  tryReading(() => {
    for (let each = error; isError(each) && stacks.length <= TRACE_CAUSES; each = each.cause) {
      stacks.push([describeError(each), ...framesOf(each)].join('\n'));
    }
  });
  return Buffer.from(stacks.join('\nCaused by: ')).toString('utf8', 0, TRACE_BYTES) || undefined;
}
