/** Decides what happens to a request that a meter sees but cannot charge. */

import { routines } from '../../durable/state/routines.js';
import { idleMeters } from '../../durable/warnings/idle-meters.js';
import type { Accountant } from '../accounts/accounting.js';
import { finalRefusal } from '../refusals.js';

export interface MissedSettings {
  /** The option of `Meter`. */
  unmetered: 'warn' | 'error' | undefined;
  /** The option of `instrument`. */
  strict?: boolean | undefined;
}

/** Why a model call is not charged, and what to do about it. */
export interface Why {
  cause: string;
  remedy: string;
}

/** Returns whether to refuse such a request. `evadesBudget` is whether it is known to be paid, and there is a budget. */
export function refuses({ unmetered, strict }: MissedSettings, evadesBudget: boolean): boolean {
  // A job finishes by the rules under which it began.
  const isExempt = routines.getStore()?.execution.store.origin.hasUnchargedCalls;
  return strict ?? (evadesBudget && unmetered !== 'warn' && !isExempt);
}

/** Warns of a model call that the meter cannot charge. If it refuses the call, also throws and fails the job. */
export function reportMissed(
  accountant: Accountant,
  settings: MissedSettings,
  server: string,
  { cause, remedy }: Why,
  evadesBudget: boolean,
): void {
  idleMeters.clear();
  const isRefused = refuses(settings, evadesBudget);
  const refused = settings.strict ? 'are refused under strict: true' : 'would bypass its limits and are refused';
  const outcome = isRefused ? refused : 'are neither limited nor charged';
  const message = `the model calls to ${server} ${outcome}, because ${cause}. ${remedy}.`;
  accountant.warnOnce(message); // a client may hide the error
  if (isRefused) throw finalRefusal(`${accountant.label}: ${message}`);
}
