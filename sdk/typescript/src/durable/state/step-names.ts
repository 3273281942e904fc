/** Knows which steps this process defines, so that a failure hook can notice one that a deploy has renamed. */

import type { Body } from '../history/rules.js';
import { type Execution, runningAttempts } from './routines.js';

const NAMES_MAX = 10_000; // a program may compute the names of its steps

/** By name, whether that was outside any job, so that the same code always defines it. */
export const definedSteps = new Map<string, boolean>();

export function defineStep(name: string): void {
  if (definedSteps.size < NAMES_MAX) definedSteps.getOrInsert(name, runningAttempts.size === 0);
}

/** Returns the fields of a step's start that `isGone` needs. */
export function startFields({ settings }: Execution, name: string): Body {
  return settings.hasUndo && definedSteps.get(name) ? { isStatic: true } : {};
}

/** Returns whether only other code than this can have recorded a step, given the body of its start. */
export function isGone(name: string, start: Body): boolean {
  return 'isStatic' in start && !definedSteps.has(name);
}
