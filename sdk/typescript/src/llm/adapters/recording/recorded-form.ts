/** What a history stores of a response or an error besides its content: everything but the caller's credentials. */

import { redact } from '../../../core/runtime/log.js';
import { retryAfter } from '../../formats/rate-limits.js';

const RETRIED_SECONDS_MAX = 120; // a client may give up on a longer delay

const FRAMING = ['connection', 'content-encoding', 'content-length', 'keep-alive', 'trailer', 'transfer-encoding'];
const CREDENTIALS = ['set-cookie', 'authorization', 'proxy-authorization', 'api-key', 'x-api-key'];
const SECRET_NAME = /auth|key|token|secret|cookie|service-account/i;
// These words only contain one of those. Portkey's `config` is not among them, because it can hold the providers' keys.
const HARMLESS_WORD = /\bportkey(?!-config)|keyword|idempotency-key|\bauthor\b/gi;
const SIGNED_HEADERS = /SignedHeaders=[^,\s]*/; // the part of an AWS signature that only names headers
const SECRET = /[\w.~+/=-]{8,}/g; // these characters look the same in JSON and in a quoted header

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
