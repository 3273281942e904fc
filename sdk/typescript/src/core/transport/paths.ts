/**
 * Keeps names in request paths intact behind a reverse proxy.
 *
 * Some proxies decode a path, merge its slashes and resolve its dot segments. A name such as `a/../b` would then
 * address another record. A write with such a path therefore travels in the body of a batch. Reads and long polls
 * cannot, but their paths hold only IDs.
 */

import { ValidationError } from '../../errors.js';

const ESCAPE = /%(?!3A)/; // a colon is common in keys, and means the same after decoding
const MOVABLE = /%2F|\/\.\.?(?:\/|$)/;

/** Whether a proxy could change the meaning of the path in a percent-encoded target. */
export function mayBeRewritten(target: string): boolean {
  const path = withoutQuery(target);
  return ESCAPE.test(path) || MOVABLE.test(path);
}

/** Throws `ValidationError` if a proxy could turn a path of IDs into that of another record. */
export function requireIds(target: string): void {
  const path = withoutQuery(target);
  if (!MOVABLE.test(path)) return;
  throw new ValidationError(
    `invalid ID in '${decodeURIComponent(path).slice(0, 200)}': an ID has only letters, digits, '_' and '-'; ` +
      'pass the ID that the cluster returned',
  );
}

function withoutQuery(target: string): string {
  return target.split('?', 1)[0]!;
}
