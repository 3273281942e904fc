/**
 * What a history stores of a model call besides its content.
 *
 * Of a request, it stores hashes. They are a format: add one rather than change one. Of a response or an error, it stores
 * everything but the caller's credentials.
 */

import { createHash } from 'node:crypto';
import { canonicalJson } from '../../../core/identity/keys.js';
import { redact } from '../../../core/runtime/log.js';
import { ALL_MESSAGES } from '../../../durable/history/divergence.js';
import { type Json, objectsAt, textAt } from '../../formats/fields.js';
import { FORMATS } from '../../formats/index.js';
import { canonicalPieces, KnownItems } from '../../formats/items.js';
import { retryAfter } from '../../formats/rate-limits.js';
import type { Api } from '../../usage.js';

const RETRIED_SECONDS_MAX = 120; // a client may give up on a longer delay
const MESSAGES_AT_EACH_END = 3; // which a divergence can name

const FRAMING = ['connection', 'content-encoding', 'content-length', 'keep-alive', 'trailer', 'transfer-encoding'];
const CREDENTIALS = ['set-cookie', 'authorization', 'proxy-authorization', 'api-key', 'x-api-key'];
const SECRET_NAME = /auth|key|token|secret|cookie|service-account/i;
// These words only contain one of those. Portkey's `config` is not among them, because it can hold the providers' keys.
const HARMLESS_WORD = /\bportkey(?!-config)|keyword|idempotency-key|\bauthor\b/gi;
const SIGNED_HEADERS = /SignedHeaders=[^,\s]*/; // the part of an AWS signature that only names headers
const SECRET = /[\w.~+/=-]{8,}/g; // these characters look the same in JSON and in a quoted header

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

/** The work on an attempt's requests that the next one need not repeat. */
export class EarlierRequests {
  readonly items = new KnownItems();
  readonly hashers = [prefixHasher(), prefixHasher(), prefixHasher()] as const;
}

/**
 * Returns a function that computes `hashArguments` from pieces of canonical JSON, which commas join.
 *
 * Each list mostly begins like the one before, so it continues from the prefix that the last two had in common.
 */
function prefixHasher(): (pieces: readonly string[]) => string {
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

// ------------------------------------------------------------------ responses

/**
 * Returns the secrets in a request's headers and URL. HTTP libraries and gateways quote them in errors.
 *
 * It uses neither `Headers` nor `URL`, which throw such errors themselves.
 */
export function secretsOf(url: string, headers: RequestInit['headers']): string[] {
  const query = /\?([^#]*)/.exec(url)?.[1] ?? '';
  const fields = [
    ...(headers && Symbol.iterator in headers ? headers : Object.entries(headers ?? {})),
    ...new URLSearchParams(query),
    ...new URLSearchParams(query.replace(/[%+]/g, encodeURIComponent)), // as the URL spells them
    ['auth', /\/\/([^/?#]*)@/.exec(url)?.[1] ?? ''],
  ] as [string, unknown][];
  return fields.flatMap(
    ([name, value]) => (isSecret(name) && String(value).replace(SIGNED_HEADERS, '').match(SECRET)) || [],
  );
}

function isSecret(name: unknown): boolean {
  return SECRET_NAME.test(String(name).replace(HARMLESS_WORD, ''));
}

/** Returns the headers to record. The Python SDK can replay only ASCII. */
export function recordedHeaders(headers: Headers, secrets: readonly string[]): Record<string, string> {
  const kept = [...headers].filter(
    ([name, text]) => !(FRAMING.includes(name) || CREDENTIALS.includes(name) || /\P{ASCII}/u.test(text)),
  );
  return Object.fromEntries(kept.map(([name, text]) => [name, redact(text, secrets)]));
}

/** The AWS SDK sets its clock by a response's `date`, unless an `age` shows that the response is not fresh. */
export function withAge(headers: Record<string, string>, isSigned: boolean): Record<string, string> {
  return isSigned ? { age: '0', ...headers } : headers;
}

/**
 * Returns the headers of a replay. A client need not wait to repeat its retry, but must give up where it did.
 *
 * @param wasRetried Whether the history has the same request again. OpenAI's and Anthropic's clients for JavaScript wait
 * out any delay, and would otherwise do so at every replay.
 */
export function replayedHeaders(
  status: number,
  headers: Record<string, string>,
  wasRetried = false,
): Record<string, string> {
  if (status < 400) return headers;
  const seconds = wasRetried ? 0 : (retryAfter(new Headers(headers)) ?? 0);
  // A date in `retry-after` has passed by now, and clients prefer this header to it.
  return { ...headers, 'retry-after-ms': String(seconds > RETRIED_SECONDS_MAX ? Math.round(1000 * seconds) : 1) };
}
