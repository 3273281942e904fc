/** What a history stores of a model request. The hashes are a format: add one rather than change one. */

import { canonicalJson } from '../../../core/identity/keys.js';
import { ALL_MESSAGES } from '../../../durable/warnings/divergence.js';
import { type Json, objectsAt, textAt } from '../../formats/fields.js';
import { FORMATS } from '../../formats/index.js';
import { canonicalPieces, KnownItems } from '../../formats/items.js';
import type { Api } from '../../usage.js';
import { prefixHasher } from './prefix-hasher.js';

const MESSAGES_AT_EACH_END = 3; // which a divergence can name

export interface Identity {
  /** The hash of its path and its body. */
  request: string;
  /** The hash of its path and conversation, and one with its API instead of the path. */
  conversations: [string, string];
  tools: string[];
  /** Returns the texts of its user messages. */
  userTexts: () => string[];
  /** Returns the parts that a divergence can name. */
  parts: () => Json;
  /** Returns whether it follows calls of these tools, or continues a conversation that may have them. */
  returns: (names: readonly string[]) => boolean;
}

/** The work on an attempt's requests that the next one need not repeat. */
export class EarlierRequests {
  readonly items = new KnownItems();
  readonly hashers = [prefixHasher(), prefixHasher(), prefixHasher()] as const;
}

export function identify(api: Api, path: string, body: Json, earlier = new EarlierRequests()): Identity {
  const [hashRequest, hashFirst, hashSecond] = earlier.hashers;
  const whole = canonicalPieces(body);
  const request = hashRequest([canonicalJson(path), ...whole]);
  const { said, tools, structured } = FORMATS[api].converse(body);
  const text = said === body ? whole : canonicalPieces(said);
  const form = [Boolean(body.stream), tools.length > 0, structured].map(canonicalJson);
  const first = hashFirst([canonicalJson(path), ...text, ...form]);
  const hash = (place: unknown, spoken = text): string => hashSecond([canonicalJson(place), ...spoken, ...form]);
  const thread = api === 'messages' ? textAt(body, 'thread', 'previous_message_id') : '';
  const streamsByPath = path.includes(':stream') || path.endsWith('-stream');
  const place = [api, streamsByPath, thread, path.endsWith('/compact')];
  // Without messages, the whole body is said. Only the path may then name an embedding model.
  const second = said !== body ? hash(place) : thread ? hash(place, ['null']) : hash([...place, path]);
  const parts = (): Json => {
    const messages = objectsAt(said, 'messages').map(
      (each, at) => [`message ${at + 1} (${textAt(each, 'role')})`, each] as const,
    );
    messages.splice(MESSAGES_AT_EACH_END, messages.length - 2 * MESSAGES_AT_EACH_END);
    return {
      API: api,
      streaming: Boolean(body.stream) || streamsByPath,
      'output schema': structured,
      tools: tools.length > 0,
      ...Object.fromEntries(messages),
      [ALL_MESSAGES]: second, // which saves hashing all of them again
    };
  };
  const returns = (names: readonly string[]): boolean => {
    if (Object.keys(said).join() !== 'messages') return tools.length > 0 || 'thread' in said; // which stores them
    const messages = objectsAt(said, 'messages');
    const latest = messages.slice(messages.findLastIndex(({ role }) => role === 'user') + 1);
    const called = new Set(latest.flatMap((message) => objectsAt(message, 'content')).map(({ tool }) => tool));
    return names.every((name) => called.has(name));
  };
  const userTexts = (): string[] =>
    objectsAt(said, 'messages')
      .filter(({ role }) => role === 'user')
      .flatMap((message) => objectsAt(message, 'content'))
      .map((part) => textAt(part, 'text'));
  return { request, conversations: [first, second], tools, userTexts, parts, returns };
}
