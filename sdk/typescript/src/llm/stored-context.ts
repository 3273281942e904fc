/** Remembers the size of this process's responses, which a later request can continue by naming one. */

import { hash } from 'node:crypto';
import type { Counts } from './usage.js';

const RESPONSES_MAX = 10_000;

/** By the hash of a reference, which can be long, oldest first. */
const sizes = new Map<string, number>();

/** Notes the input and output tokens of a response, all of which are input of a request that continues it. */
export function rememberContext(reference: string, counts: Counts): void {
  sizes.set(hash('sha256', reference), counts.input_tokens + counts.output_tokens);
  if (sizes.size > RESPONSES_MAX) sizes.delete(sizes.keys().next().value!);
}

/** Returns the tokens of a response, or `undefined` if this process has not seen it or has forgotten it. */
export function contextTokens(reference: string): number | undefined {
  return sizes.get(hash('sha256', reference));
}
