/** Derives the idempotency key of a step from its start. A started step must keep its key, or it could pay twice. */

import { hashArguments } from '../../core/identity/keys.js';
import type { Body, HistoryRecord } from '../history/rules.js';
import type { Routine } from './routines.js';

const PREFIX_CHARACTERS = 22; // which leaves seven digits for the number

/** Returns the fields of a new start that determine its idempotency key. */
export function keyFields(routine: Routine, callKey: string): Body {
  // After a restore from a backup, another call can get the start's number, and must not get its idempotency key.
  const suffix = `-${hashArguments([routine.key, callKey]).slice(0, 8)}`;
  return { suffix, shortKey: true };
}

/** Returns a step's idempotency key. The manual promises at most 39 characters for a short one. */
export function stepKey(historyId: string, { number, body }: Pick<HistoryRecord, 'number' | 'body'>): string {
  const prefix = body.shortKey ? hashArguments([historyId]).slice(0, PREFIX_CHARACTERS) : historyId;
  return `${prefix}/${number}${body.suffix ?? ''}`;
}
