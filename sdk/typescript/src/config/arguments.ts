/** Validates and converts arguments. JavaScript callers get the checks that the compiler gives TypeScript callers. */

import { inspect, types } from 'node:util';
import { ConfigError } from '../errors.js';

/** An instance of a class of `Temporal`. Naming the class would fail to compile in a program whose `lib` lacks it. */
export interface TemporalValue<Name extends string = string> {
  readonly [Symbol.toStringTag]: `Temporal.${Name}`;
}

/** A point in time: a `Date`, a `Temporal.Instant` or `ZonedDateTime`, or an RFC 3339 string with a UTC offset. */
export type Moment = Date | TemporalValue<'Instant' | 'ZonedDateTime'> | string;

/** The option of every call that waits. */
export interface Abortable {
  /** Ends the wait. The call rejects with the signal's reason, and gives back anything that it acquired. */
  signal?: AbortSignal | undefined;
}

export const NAME_CHARACTERS = 256;

/**
 * Returns whether a value has one of these classes of `Temporal`, or by default any. It may come from a polyfill.
 * @internal
 */
export function isTemporal<Name extends Exclude<keyof typeof Temporal, 'Now'>>(
  value: unknown,
  ...names: Name[]
): value is InstanceType<(typeof Temporal)[Name]> {
  const name = /^\[object Temporal\.(\w+)/.exec(Object.prototype.toString.call(value))?.[1];
  return name !== undefined && (names.length === 0 || names.includes(name as Name));
}

/** Formats a value for an error message. */
export function show(value: unknown): string {
  if (isTemporal(value)) return `${value[Symbol.toStringTag]} ${value.toString()}`;
  return inspect(value, { depth: 1, breakLength: Infinity }).slice(0, 80);
}

/** A bare date, collection or signal has no properties to reject, so it would pass for an object without options. */
function isOptionsObject(value: unknown): boolean {
  if (typeof value !== 'object' || value === null || isTemporal(value)) return false;
  return !(Symbol.iterator in value || types.isDate(value) || types.isPromise(value) || value instanceof AbortSignal);
}

/** Rejects an options object with an unknown property, which would otherwise be ignored silently. */
export function checkOptions<T extends object>(options: T, known: readonly (keyof T & string)[], what: string): T {
  if (!isOptionsObject(options)) {
    throw new ConfigError(`${what}: expected an object with the options ${known.join(', ')}, not ${show(options)}`);
  }
  const unknown = Object.keys(options).find((name) => !(known as readonly string[]).includes(name));
  if (unknown !== undefined) {
    throw new ConfigError(`${what}: unknown option '${unknown}'; use one of ${known.join(', ')}`);
  }
  const { signal } = options as Abortable;
  if (signal !== undefined && !(signal instanceof AbortSignal)) {
    throw new ConfigError(`${what}: signal must be an AbortSignal, such as controller.signal, not ${show(signal)}`);
  }
  return options;
}

export function checkName(name: unknown, what: string): string {
  if (typeof name !== 'string' || name === '' || [...name].length > NAME_CHARACTERS) {
    throw new ConfigError(`${what}: must be a name of 1 to ${NAME_CHARACTERS} characters, not ${show(name)}`);
  }
  return name;
}

export function checkCount(value: unknown, what: string, low = 1, high = Infinity): number {
  if (typeof value !== 'number' || !Number.isSafeInteger(value) || value < low || value > high) {
    const range = high === Infinity ? `${low} or more` : `${low} to ${high}`;
    throw new ConfigError(`${what}: must be a whole number, ${range}, not ${show(value)}`);
  }
  return value;
}

export function checkWork(fn: unknown, what: string): void {
  if (typeof fn !== 'function') throw new ConfigError(`${what}: expected a function, not ${show(fn)}`);
}

/** A string is iterable too, but is never meant as a list. */
export function isList(value: unknown): boolean {
  return typeof value !== 'string' && typeof (value as Iterable<unknown> | undefined)?.[Symbol.iterator] === 'function';
}

/** Accepts a function or `undefined`. */
export function checkCallback(value: unknown, what: string): void {
  if (value !== undefined && typeof value !== 'function') {
    throw new ConfigError(`${what}: must be a function, not ${show(value)}`);
  }
}

/** Accepts a number of milliseconds, 0 or more. `Infinity` means no limit. */
export function checkMs(value: unknown, what: string): number {
  if (typeof value !== 'number' || !(value >= 0)) {
    throw new ConfigError(`${what}: must be a number of milliseconds, 0 or more, not ${show(value)}`);
  }
  return value;
}

/** Formats a point in time as RFC 3339. A string is left for the server to validate. */
export function timestamp(moment: Moment | undefined, what: string): string | undefined {
  if (moment === undefined || typeof moment === 'string') return moment;
  if (isTemporal(moment, 'Instant', 'ZonedDateTime')) return new Date(moment.epochMilliseconds).toISOString();
  if (!types.isDate(moment) || Number.isNaN(moment.getTime())) {
    throw new ConfigError(
      `${what}: must be a valid Date, a Temporal.Instant or ZonedDateTime, or an RFC 3339 string, not ${show(moment)}`,
    );
  }
  return moment.toISOString();
}

export function checkFlag(value: unknown, what: string): boolean {
  if (typeof value !== 'boolean') throw new ConfigError(`${what}: must be true or false, not ${show(value)}`);
  return value;
}

// --------------------------------------------------------------------- durations, in the text forms of the Python SDK

/** A number of seconds, a `Temporal.Duration`, or a string such as `'500ms'`, `'30s'`, `'minute'`, `'10 minutes'` or `'1h30m'`. */
export type Duration = number | string | TemporalValue<'Duration'>;

/** A quota's window: a duration in whole seconds of up to a day. */
export type Per = 'second' | 'minute' | 'hour' | 'day' | Exclude<Duration, string> | (string & {});

const NUMBER = String.raw`\d+(?:\.\d+)?`;
const TERM = String.raw`(${NUMBER})\s*([A-Za-z]+)`;
const BARE_NUMBER = new RegExp(`^${NUMBER}$`);
const EACH_TERM = new RegExp(TERM, 'g');
const TERMS = new RegExp(String.raw`^${TERM}(?:,?(?:\s+and\s)?\s*${TERM})*$`);
const CALENDAR_UNIT = /(?<![a-z])(?:mo|mon|month|y|yr|year)s?(?![a-z])/i;
const UNIT_MS = new Map(
  Object.entries({
    'ms msec msecs millisecond milliseconds': 1,
    's sec secs second seconds': 1000,
    'm min mins minute minutes': 60_000,
    'h hr hrs hour hours': 3_600_000,
    'd day days': 86_400_000,
    'w wk wks week weeks': 604_800_000,
  }).flatMap(([names, ms]) => names.split(' ').map((name) => [name, ms] as const)),
);

export const DELAY_MS_MAX = 365 * 86_400_000; // the cluster's limit

const hinted = new Set<string>();

/** Converts a duration to milliseconds. */
export function durationMs(value: Duration, what: string): number {
  const ms =
    typeof value === 'string'
      ? textMs(value, what)
      : typeof value === 'number'
        ? value * 1000
        : temporalMs(value, what);
  if (!Number.isFinite(ms) || ms < 0) {
    throw new ConfigError(
      `${what}: ${show(value)} is not a duration; use a number of seconds, a Temporal.Duration, or a string such as '30s', 'minute', ` +
        "'10 minutes' or '1h30m'. The units are w, d, h, m, s and ms, largest first.",
    );
  }
  if (typeof value === 'number') hintIfMilliseconds(value, what);
  return Math.round(ms * 1000) / 1000; // without the error of the multiplication
}

/** Returns `NaN` if the text is not a duration. */
function textMs(value: string, what: string): number {
  const text = value.trim();
  if (BARE_NUMBER.test(text)) return Number(text) * 1000;
  // A bare symbol suggests that its number is missing.
  if (text.length > 2 && UNIT_MS.has(text.toLowerCase())) return UNIT_MS.get(text.toLowerCase())!;
  const terms = TERMS.test(text) ? [...text.matchAll(EACH_TERM)] : [];
  if (terms.some(([, , unit]) => unit === 'M')) {
    throw new ConfigError(`${what}: ${show(value)} is ambiguous, because 'M' can mean months; write 'm' for minutes`);
  }
  if (CALENDAR_UNIT.test(text)) throw calendarError(value, what);
  const sizes = terms.map(([, , unit]) => UNIT_MS.get(unit!.toLowerCase()) ?? 0);
  if (sizes.length === 0 || !sizes.every((size, index) => size > (sizes[index + 1] ?? 0))) return NaN;
  return terms.reduce((sum, [, number], index) => sum + Number(number) * sizes[index]!, 0);
}

/** Returns `NaN` if the value is no `Temporal.Duration`. A day has 24 hours, as in the text forms. */
function temporalMs(value: unknown, what: string): number {
  if (!isTemporal(value, 'Duration')) return NaN;
  if (value.years !== 0 || value.months !== 0) throw calendarError(value, what);
  return value.with({ weeks: 0, days: value.weeks * 7 + value.days }).total('milliseconds');
}

function calendarError(value: Duration, what: string): ConfigError {
  return new ConfigError(`${what}: ${show(value)} is ambiguous, because months and years vary in length; use days`);
}

/** Most Node APIs take milliseconds. Whole thousands are rarely meant as seconds, unless they are the hours of a day. */
function hintIfMilliseconds(seconds: number, what: string): void {
  if (seconds === 0 || seconds % 1000 !== 0 || (seconds <= 86_400 && seconds % 3600 === 0) || hinted.has(what)) return;
  hinted.add(what);
  process.emitWarning(
    `${what}: ${seconds} means ${seconds} seconds. If you meant milliseconds, write '${seconds / 1000}s'. ` +
      `Otherwise write '${seconds}s'.`,
    'RunstateWarning',
  );
}

/** Converts an optional timeout to milliseconds. `Infinity` means no limit. */
export function timeoutMs(value: Duration | undefined, defaultMs = Infinity, what = 'timeout'): number {
  return value === undefined ? defaultMs : value === Infinity ? value : durationMs(value, what);
}

/** Converts a delay to milliseconds. Throws `ConfigError` if it is longer than the cluster accepts. */
export function delayMs(delay: Duration, what: string): number {
  const ms = durationMs(delay, what);
  if (ms > DELAY_MS_MAX) throw new ConfigError(`${what}: must be at most 365 days, not ${show(delay)}`);
  return ms;
}

/** Converts a quota's window to whole seconds. */
export function windowSeconds(per: Per): number {
  const seconds = durationMs(per, 'per') / 1000;
  if (!Number.isInteger(seconds) || seconds < 1 || seconds > 86_400) {
    throw new ConfigError(
      `per: ${show(per)} is not a valid window; use 'second', 'minute', 'hour', 'day', ` +
        "or whole seconds from 1 second to 1 day, such as 30 or '10m'",
    );
  }
  return seconds;
}
