/** Finds the traits of a step's call: hashes of the strings in the objects that its identity omits. */

import { hashArguments } from '../core/identity/keys.js';
import type { Traits } from '../durable/history/ties.js';
import type { Routine } from '../durable/state/routines.js';

const TRAITS_MAX = 32; // of one object, nearest first
const MEMBERS_MAX = 64;
const DEPTH_MAX = 2;

const known = new WeakMap<Routine, WeakMap<object, string[]>>();

/** An object keeps the traits of its first call in a routine, because a replay skips the steps that change it. */
export function traitsIn(routine: Routine, values: readonly unknown[]): Traits {
  const traitsOnce = (value: unknown): string[] => {
    if (typeof value !== 'object' || value === null) return traitsOf(value);
    return known.getOrInsertComputed(routine, () => new WeakMap()).getOrInsertComputed(value, traitsOf);
  };
  return new Set(values.flatMap(traitsOnce));
}

function traitsOf(value: unknown): string[] {
  return [...stringsIn(value).take(TRAITS_MAX)].map((each) => hashArguments(each).slice(0, 8));
}

/** Yields each string with its path. Numbers are left out, because many are counters. */
function* stringsIn(root: unknown): Generator<[string, string]> {
  const pending = [{ path: '', value: root, depth: 0 }];
  for (const { path, value, depth } of pending) {
    if (typeof value === 'string') yield [path, value];
    if (typeof value !== 'object' || value === null || ArrayBuffer.isView(value) || depth === DEPTH_MAX) continue;
    for (const name of Object.keys(value).slice(0, MEMBERS_MAX)) {
      const member: unknown = Object.getOwnPropertyDescriptor(value, name)?.value; // a getter could have effects
      pending.push({ path: `${path}.${name}`, value: member, depth: depth + 1 });
    }
  }
}
