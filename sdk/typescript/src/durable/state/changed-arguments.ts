/**
 * Records what has changed in the arguments of a step, and makes the same changes in a replay, which skips the step.
 *
 * A *part* is an object in the arguments or in the data of a framework's context, and its *entries* are its items or
 * properties. A change names a part by its path, so a replay changes the caller's own objects, and a sorted array keeps its
 * members.
 *
 * A comparison cannot tell who has made a change. So a replay looks for signs that a parallel branch has a share in one.
 */

import { inspect, isDeepStrictEqual, types } from 'node:util';
import { isPlainObject, parse, toJson } from '../../core/runtime/json.js';
import { NonRetryableError } from '../../errors.js';
import type { Body } from '../history/rules.js';
import { type Encoded, NewValues } from './new-values.js';

/** A value whose entries a step may change. */
export interface Part {
  value: unknown;
  /** Whether it is the data of a context, or belongs to that. */
  inContext?: boolean;
  /** Returns the entries at the top of a context's data. */
  view?(): unknown;
  /** Sets an entry of a framework's store, whose values may be copies. `undefined` removes it. */
  put?(key: string, value: unknown): void;
}

interface Change {
  path: string;
  part: Part;
  key: unknown;
  /** An entry that was removed has none. */
  value?: unknown;
}

const TIME = Symbol('the only entry of a date');

export function refuseChange(step: string, path: string): NonRetryableError {
  return new NonRetryableError(
    `${path.slice(0, 200)} has changed while step '${step}' ran. A replay skips the step, and cannot make that change: ` +
      'its value cannot be stored, or other code changes it too. Return the new value from the step, and assign it in ' +
      'the caller. If no later code needs the change, leave the argument out with the key option, or give the ' +
      "context's property a leading underscore.",
  );
}

/** The job whose context has a part, or `null` if those of several jobs do. */
const owners = new WeakMap<object, string | null>();

/** The changes that the outcomes of a routine's steps have had in this attempt. */
export class ChangeLog {
  length = 0;
  /** By part and key. `step` is set if a replay has made the change in a context. */
  readonly #changes = new Map<unknown, Map<unknown, Change & { position: number; step: string | undefined }>>();
  #checked = 0;

  constructor(private readonly job: string) {}

  /** Returns whether another job's context has a part too. A shared cache has the data of other customers. */
  isShared({ value, inContext }: Part): boolean {
    if (!inContext) return false;
    if (owners.getOrInsert(value as object, this.job) !== this.job) owners.set(value as object, null);
    return owners.get(value as object) === null;
  }

  note(change: Change, restoredFor?: string): void {
    const noted = { ...change, position: this.length++, step: change.part.inContext ? restoredFor : undefined };
    this.#changes.getOrInsert(change.part.value, new Map()).set(change.key, noted);
  }

  /** Returns the last change of each of a part's entries from a position on. */
  since(start: number, part: unknown): (Change & { step: string | undefined })[] {
    return [...(this.#changes.get(part)?.values() ?? [])].filter(({ position }) => position >= start);
  }

  has(start: number, { part, key, value }: Change): boolean {
    const change = this.#changes.get(part.value)?.get(key);
    return change !== undefined && change.position >= start && isDeepStrictEqual(change.value, value);
  }

  /** Call this when the tools of an agent's turn have ended. One that is no step may have been slow. */
  checkTurn(): NonRetryableError | undefined {
    const start = this.#checked;
    this.#checked = this.length;
    return this.check(start);
  }

  /** Returns an error if other code has added to a number that the replay has restored, or repeated an item. */
  check(start: number): NonRetryableError | undefined {
    for (const part of start < this.length ? this.#changes.keys() : []) {
      const changes = this.since(start, part);
      const restored = changes.filter(({ step }) => step !== undefined);
      if (restored[0] === undefined) continue;
      const entries = entriesOf(restored[0].part, true);
      const end = changes.reduce((last, { key }) => Math.max(last, Number(key) + 1), 0);
      const again = restored.find(({ key, value }) =>
        Array.isArray(part)
          ? part.slice(end).some((item) => isDeepStrictEqual(item, value))
          : ['number', 'bigint'].includes(typeof value) && !Object.is(value, entries.get(key)),
      );
      if (again) return refuseChange(again.step!, pathOf(again.path, again.key));
    }
    return undefined;
  }
}

/** The arguments in the key of one call and the data of its context, by name, from the time of that call. */
export class ChangedArguments {
  readonly hasContext: boolean;
  readonly #start: number;
  readonly #parts: Map<string, { part: Part; before: Map<unknown, unknown> }>;

  constructor(
    private readonly step: string,
    private readonly roots: readonly [string, Part][],
    private readonly log: ChangeLog,
  ) {
    this.hasContext = roots.some(([, { inContext }]) => inContext);
    this.#start = log.length;
    this.#parts = this.#findParts();
  }

  #findParts(): Map<string, { part: Part; before: Map<unknown, unknown> }> {
    const parts = new Map<string, { part: Part; before: Map<unknown, unknown> }>();
    const seen = new Set<unknown>();
    const pending = [...this.roots];
    for (const [path, part] of pending) {
      if (typeof part.value !== 'object' || part.value === null || seen.has(part.value)) continue;
      seen.add(part.value);
      const before = this.log.isShared(part) ? new Map() : entriesOf(part);
      parts.set(path, { part, before });
      for (const [key, value] of before) {
        if (typeof value === 'object') pending.push([pathOf(path, key), { value, inContext: !!part.inContext }]);
      }
    }
    return parts;
  }

  #newValues(): NewValues {
    return new NewValues(new Map(this.#parts.entries().map(([path, { part }]) => [path, part.value])));
  }

  /** Returns an error if a step that was interrupted has repeated what the outcome of a parallel step had of it. */
  checkRerun(): NonRetryableError | undefined {
    return this.log.check(this.#start);
  }

  /** Returns the fields of the outcome: the `changes`, and the paths of the entries whose changes are `lost`. */
  describe(): { changes: string | undefined; lost: string[] | undefined } {
    const changes: string[] = [];
    const lost: string[] = [];
    let values: NewValues | undefined;
    for (const change of [...this.#changes()]) {
      const { path, part, key, value } = change;
      this.log.note(change);
      const isRemoved = value === undefined && !(Array.isArray(part.value) && Number(key) < part.value.length);
      try {
        changes.push(toJson([path, ...(values ??= this.#newValues()).encode(isRemoved ? [key] : [key, value])]));
      } catch {
        lost.push(pathOf(path, key));
      }
    }
    return {
      changes: changes.length > 0 ? `[${changes.join()}]` : undefined,
      lost: lost.length > 0 ? lost : undefined,
    };
  }

  /**
   * Makes the changes of a recorded outcome. Returns the path of one that is lost, if there is one.
   *
   * A parallel branch may have made some of them while the step ran. Its code has run again, so an entry that it has
   * changed stays as it is. In a context it must have the recorded value, or the step has changed it too.
   */
  restore(outcome: Body): string | undefined {
    const { changes = '[]', lost = [] } = outcome as ReturnType<ChangedArguments['describe']>;
    if (!(outcome.changes || outcome.lost)) return undefined;
    if (this.hasContext && this.#start < this.log.length) this.#followReplacements();
    const latest = new Map(this.#changes().map((change) => [pathOf(change.path, change.key), change]));
    const repeated = new Map(latest.entries().filter(([, change]) => !this.log.has(this.#start, change)));
    const expected = new Map<string, unknown>();
    const values = this.#newValues();
    for (const [path, ...data] of parse(changes) as [string, ...Encoded[]][]) {
      const part = this.#parts.get(path)?.part;
      if (part === undefined) return path;
      const count = values.objects.length;
      const [key, value] = data.map((each) => values.decode(each));
      const own = repeated.get(pathOf(path, key));
      if (own === undefined) this.#write({ path, part, key, value }, values.objects.slice(count));
      else if (part.inContext) {
        expected.set(pathOf(path, key), value);
        this.log.note(own);
      }
    }
    const conflict = expected.entries().find(([entry, value]) => !isDeepStrictEqual(value, repeated.get(entry)!.value));
    return conflict?.[0] ?? lost.find((entry) => !repeated.has(entry));
  }

  #write({ path, part, key, value }: Change, newObjects: readonly unknown[]): void {
    if (this.log.isShared(part)) return;
    // The outcome of a parallel step has the items before it.
    if (Array.isArray(part.value) && value !== undefined && Number(key) > part.value.length) {
      key = String(part.value.length);
    }
    write(part, key, value);
    this.log.note({ path, part, key, value }, this.step);
    for (const inner of part.inContext
      ? newObjects.map((each) => ({ value: Object(each) as object, inContext: true }))
      : []) {
      for (const [name, each] of entriesOf(inner)) {
        this.log.note({ path: pathOf(path, key), part: inner, key: name, value: each }, this.step);
      }
    }
  }

  /** The outcomes of parallel steps can each have a copy of one new object. Only the last is in the context. */
  #followReplacements(): void {
    const now = this.#findParts();
    const remaining = new Set(now.values().map(({ part }) => part.value));
    for (const [path, each] of now) if (!remaining.has(this.#parts.get(path)?.part.value)) this.#parts.set(path, each);
  }

  /**
   * Yields each entry that differs. That includes one which is back at its first value, after the outcome of a parallel
   * step has had another.
   */
  *#changes(): Generator<Change> {
    for (const [path, { part, before }] of this.#parts) {
      if (this.log.isShared(part)) continue;
      const after = entriesOf(part, before.size > 0);
      const logged = this.log.since(this.#start, part.value);
      const undone = new Set(
        logged.flatMap(({ key, value }) => (isDeepStrictEqual(value, after.get(key)) ? [] : [key])),
      );
      const keys = [...after.keys()];
      const common = [...before].filter(([key]) => after.has(key));
      const kept = new Map(common.every(([key], at) => key === keys[at]) ? common : []); // an object may have another order
      for (const key of before.keys()) if (!kept.has(key)) yield { path, part, key };
      for (const key of undone) if (!before.has(key) && !after.has(key)) yield { path, part, key };
      const isSame = part.put ? isDeepStrictEqual : Object.is;
      for (const [key, value] of after) {
        if (undone.has(key) || !isSame(value, kept.get(key))) yield { path, part, key, value };
      }
    }
  }
}

/**
 * An `undefined` property counts as absent, as it does in a key. An object that had entries before keeps them when it gets
 * its first private property.
 */
function entriesOf(part: Part, hadAny = false): Map<unknown, unknown> {
  const value = (part.view ? part.view() : part.value) as object;
  if (types.isDate(value)) return new Map([[TIME, value.getTime()]]);
  if (types.isSet(value)) return new Map(value.values().map((member) => [member, true]));
  const isData = Array.isArray(value) || isPlainObject(value) || types.isMap(value);
  if (!(isData || part.view || (part.inContext && (hadAny || !isClient(value))))) return new Map();
  const entries: [unknown, unknown][] = types.isMap(value) ? [...value] : propertiesOf(value);
  const isPrivate = (key: unknown): boolean => (part.view !== undefined || !isData) && String(key).startsWith('_');
  return new Map(entries.filter(([key, each]) => each !== undefined && !isPrivate(key)));
}

/** A getter may return a new value every time, so it has none. */
function propertiesOf(value: object): [string, unknown][] {
  if (Array.isArray(value)) return Object.entries(value);
  return Object.keys(value).map((name) => [name, Object.getOwnPropertyDescriptor(value, name)?.value]);
}

/** Returns whether an instance of a class hides its state. Its other properties then make no sense alone. */
function isClient(value: object): boolean {
  if (ArrayBuffer.isView(value)) return true;
  const properties = propertiesOf(value);
  return properties.length === 0 || properties.some(([name, each]) => name[0] === '_' || typeof each === 'function');
}

function pathOf(path: string, key: unknown): string {
  if (key === TIME) return path;
  if (typeof key !== 'string') return `${path}[${inspect(key)}]`;
  return `${path}[${/^\d+$/.test(key) ? key : JSON.stringify(key)}]`;
}

function write(part: Part, key: unknown, value: unknown): void {
  const target = part.value as object;
  if (part.put) part.put(key as string, value);
  else if (types.isSet(target) && value !== undefined) target.add(key);
  else if (types.isMap(target) && value !== undefined) target.set(key, value);
  else if (types.isSet(target) || types.isMap(target)) target.delete(key);
  else if (value !== undefined) Reflect.set(target, key as string, value);
  else if (Array.isArray(target) && /^\d+$/.test(key as string)) target.splice(Number(key));
  else Reflect.deleteProperty(target, key as string);
}
