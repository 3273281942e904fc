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
