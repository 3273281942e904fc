/** Hashes a series of lists, each of which mostly begins like the one before. */

import { createHash } from 'node:crypto';

/**
 * Returns a function that computes `hashArguments` from pieces of canonical JSON, which commas join.
 *
 * It continues from the prefix that the last two lists had in common.
 */
export function prefixHasher(): (pieces: readonly string[]) => string {
  let last: readonly string[] = [];
  let state = createHash('sha256').update('[');
  let hashed = 0;
  return (pieces) => {
    let common = 0;
    while (common < pieces.length - 1 && pieces[common] === last[common]) common++;
    if (common < hashed) {
      state = createHash('sha256').update('[');
      hashed = 0;
    }
    state.update([...pieces.slice(hashed, common), ''].join(','));
    hashed = common;
    last = pieces;
    const rest = `${pieces.slice(common).join(',')}]`;
    return state.copy().update(rest).digest('hex').slice(0, 32);
  };
}
