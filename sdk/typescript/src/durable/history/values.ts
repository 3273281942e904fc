/**
 * Records a step's result as plain JSON, which every tool can read, and restores the types that JSON lacks.
 *
 * The tags are kept beside the JSON, so no data can be mistaken for one. A *position* counts the values of the JSON, each
 * before its members.
 */

import { isPlainObject, stringify, WIRE } from '../../core/runtime/json.js';
import { isError } from '../../core/runtime/log.js';
import { describe, type Description, rebuild } from './exceptions.js';

/** The name of a type, or the earlier position of the same object. */
type Tag = string | number;
type ErrorClasses = Parameters<typeof rebuild>[1];

/** The field `types` of an outcome. The Python SDK has tags of its own, and each SDK ignores those of the other. */
export interface Types {
  /** Each tag follows its distance from the previous one. Distances repeat in a list of rows, and so compress well. */
  typescript?: [distance: number, tag: Tag][];
}

export interface RecordedValue {
  value: string;
  types?: Types;
}

/** Converts a value to its form in the JSON, and back. The members of that form are converted in turn. */
type Codec = [write: (value: never) => unknown, read: (form: never) => unknown];

const fromBase64 = (text: string): Uint8Array => new Uint8Array(Buffer.from(text, 'base64'));
const toBase64 = ({ buffer, byteOffset, byteLength }: ArrayBufferView): string =>
  Buffer.from(buffer, byteOffset, byteLength).toString('base64');

const NUMBER_ARRAYS = [
  ...['Int8', 'Uint8Clamped', 'Int16', 'Uint16', 'Int32', 'Uint32', 'BigInt64', 'BigUint64'],
  ...['Float16', 'Float32', 'Float64'],
].map((element) => `${element}Array` as 'Int8Array');
const PLAIN_TIMES = ['Date', 'Time', 'DateTime', 'YearMonth', 'MonthDay'].map((part) => `Plain${part}` as 'PlainDate');
const DURATION_UNITS = 'years months weeks days hours minutes seconds milliseconds microseconds nanoseconds'.split(' ');

/** Histories hold these names and forms, so they must not change. */
const CODECS = new Map<string, Codec>([
  ['undefined', [() => null, () => undefined]],
  ['-0', [() => 0, () => -0]],
  ['number', [String, Number]],
  ['bigint', [(value) => value, BigInt]],
  ['no prototype', [(object: object) => ({ ...object }), (form): unknown => Object.setPrototypeOf(form, null)]],
  ['Array', [(array: unknown[]) => ({ ...(array as object), length: array.length }), arrayFrom]],
  ['Date', [(date: Date) => date.toJSON(), (text: string | null) => new Date(text ?? NaN)]],
  ['RegExp', [({ source, flags, lastIndex }: RegExp) => ({ source, flags, lastIndex }), regExpFrom]],
  ['URL', [String, (text: string) => new URL(text)]],
  ['URLSearchParams', [String, (text: string) => new URLSearchParams(text)]],
  ['Headers', [Array.from, (entries: [string, string][]) => new Headers(entries)]],
  ['Map', [Array.from, (entries: [unknown, unknown][]) => new Map(entries)]],
  ['Set', [Array.from, (members: unknown[]) => new Set(members)]],
  ['Buffer', [toBase64, (text: string) => Buffer.from(text, 'base64')]],
  ['Uint8Array', [toBase64, fromBase64]],
  ['DataView', [toBase64, (text: string) => new DataView(fromBase64(text).buffer)]],
  ['ArrayBuffer', [(buffer: ArrayBuffer) => toBase64(new DataView(buffer)), (text: string) => fromBase64(text).buffer]],
  ...NUMBER_ARRAYS.map((name): [string, Codec] => [name, [Array.from, (items) => globalThis[name].from(items)]]),
  ...PLAIN_TIMES.map((name): [string, Codec] => [`Temporal.${name}`, [String, (text) => Temporal[name].from(text)]]),
  ['Temporal.Instant', [String, (text) => Temporal.Instant.from(text)]],
  // The instant must stay the same if the rules of its time zone change.
  ['Temporal.ZonedDateTime', [zonedText, (text) => Temporal.ZonedDateTime.from(text, { offset: 'use' })]],
  ['Temporal.Duration', [unitsOf, (units) => Temporal.Duration.from(units)]],
]);

/** Rebuilds an array that has holes, or named properties like a match of a regular expression. */
function arrayFrom({ length, ...entries }: { length: number }): unknown[] {
  return Object.defineProperties(new Array<unknown>(length), Object.getOwnPropertyDescriptors(entries));
}

function regExpFrom({ source, flags, lastIndex }: RegExp): RegExp {
  return Object.assign(new RegExp(source, flags), { lastIndex });
}

/** `toString` rounds the offset to minutes. */
function zonedText(time: Temporal.ZonedDateTime): string {
  return time.toString({ offset: 'never' }).replace('[', `${time.offset}[`);
}

/** The text of a duration would turn 1,500 milliseconds into a second and 500 milliseconds. */
function unitsOf(duration: Record<string, number>): object {
  return Object.fromEntries(DURATION_UNITS.map((unit) => [unit, duration[unit]]));
}

/** Returns the name of a value's type, unless JSON has that type, or it is a class of the program. */
export function typeOf(value: unknown): string | undefined {
  if (value === undefined || typeof value === 'bigint') return typeof value;
  if (typeof value === 'number') return Object.is(value, -0) ? '-0' : Number.isFinite(value) ? undefined : 'number';
  if (typeof value !== 'object' || value === null) return undefined;
  if (Array.isArray(value)) {
    const keys = Object.keys(value);
    return keys.length === value.length && Number(keys.at(-1) ?? -1) === value.length - 1 ? undefined : 'Array';
  }
  if (isPlainObject(value)) return Object.getPrototypeOf(value) === null ? 'no prototype' : undefined;
  if (isError(value)) return 'Error';
  if (Buffer.isBuffer(value)) return 'Buffer';
  // Unlike `instanceof`, this accepts the classes of another realm, as under Jest, and leaves out subclasses.
  const name = Object.prototype.toString.call(value).slice('[object '.length, -1);
  return CODECS.has(name) && name.replace('Temporal.', '') === value.constructor?.name ? name : undefined;
}

/** Throws `NotJson` for a part that cannot be restored. Errors are recorded like thrown ones, without the `secrets`. */
export function recordValue(value: unknown, errors?: ErrorClasses, secrets?: Iterable<string>): RecordedValue {
  const tags: NonNullable<Types['typescript']> = [];
  const positions = new Map<unknown, number>();
  let position = 0;
  let lastTagged = 0;
  const replace = (item: unknown): unknown => {
    const type = typeOf(item);
    const tag = positions.get(item) ?? type;
    position++;
    if (typeof item === 'object' && item !== null) positions.getOrInsert(item, position);
    if (tag !== undefined) {
      tags.push([position - lastTagged, tag]);
      lastTagged = position;
    }
    if (type === 'Error') return describe(item, errors, secrets);
    if (type !== undefined) return CODECS.get(type)![0](item as never);
    return isPlainObject(item) ? { ...item } : item; // a proxy could list its keys in an order that parsing changes
  };
  const text = stringify(value, 'result', { ...WIRE, allowsLoneSurrogates: true, replace });
  return { value: text, ...(tags.length > 0 && { types: { typescript: tags } }) };
}

/** Returns the value that was recorded, given its parsed JSON, which it changes. */
export function restoreValue(data: unknown, types: Types | undefined, errors?: ErrorClasses): unknown {
  if (types?.typescript === undefined) return data;
  let lastTagged = 0;
  const tags = new Map(types.typescript.map(([distance, tag]) => [(lastTagged += distance), tag]));
  const restored: unknown[] = [];
  const restore = (form: unknown): unknown => {
    const position = restored.push(undefined);
    if (typeof form === 'object' && form !== null) {
      for (const [key, member] of Object.entries(form)) Reflect.set(form, key, restore(member));
    }
    return (restored[position - 1] = read(form, tags.get(position)));
  };
  const read = (form: unknown, tag: Tag | undefined): unknown => {
    if (typeof tag === 'number') return restored[tag - 1];
    if (tag === 'Error') return rebuild(form as Description, errors);
    return tag === undefined ? form : CODECS.get(tag)![1](form as never);
  };
  return restore(data);
}
