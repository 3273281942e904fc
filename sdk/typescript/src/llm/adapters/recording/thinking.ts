/**
 * Claude binds a thinking block to the instructions and tools that produced it, and rejects it once they have changed.
 *
 * A replay returns such blocks to a handler whose prompt may have another date. Anthropic's remedy is to send the request
 * again with `drop_block`, which drops the blocks that no longer apply.
 */

import { parse, toJson } from '../../../core/runtime/json.js';
import { type Json, objectAt } from '../../formats/fields.js';
import { isSigned } from '../../requests.js';

const BETA = 'thinking-binding-controls-2026-08-01';
const REJECTION = 'bound to a different conversation';

export interface Changes {
  headers: Headers;
  body: string;
}

/**
 * Returns what to send after a 400 with this text, or `undefined` if `drop_block` is no remedy.
 *
 * Bedrock is left out, because a signature covers its requests.
 */
export function withoutStaleThinking(
  request: { url: URL; headers: Headers; content: string },
  rejection: string,
): Changes | undefined {
  if (!rejection.includes(REJECTION) || isSigned(request.headers, request.url)) return undefined;
  const [body, headers] = [parse(request.content) as Json, new Headers(request.headers)];
  const thinking: Json = { type: 'adaptive', ...objectAt(body, 'thinking') };
  if ((thinking.type !== 'adaptive' && thinking.type !== 'enabled') || 'block_binding' in thinking) return undefined;
  thinking.block_binding = { prefix_mismatch_behavior: 'drop_block' };
  const betas = headers.get('anthropic-beta')?.match(/[^\s,]+/g) ?? [];
  headers.set('anthropic-beta', [...new Set([...betas, BETA])].join(','));
  return { headers, body: toJson({ ...body, thinking }) };
}
