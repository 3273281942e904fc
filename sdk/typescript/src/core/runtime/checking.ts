/** Says whether the caller is part of a replay check, which may only read. */

import { callStorage } from './call-state.js';

/** Ends the check because of an action, such as `sends POST /claims`, and returns the error to throw in its place. */
export const refusals = callStorage<(action: string) => Error>();

export function isChecking(): boolean {
  return refusals.getStore() !== undefined;
}

/** Throws in place of an action that a replay check must not take. */
export function refuseInCheck(action: string): void {
  const refuse = refusals.getStore();
  if (refuse !== undefined) throw refuse(action);
}
