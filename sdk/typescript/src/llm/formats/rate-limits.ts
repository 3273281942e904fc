/** Finds how long a provider wants its callers to pause, and what it says about its token limits. */

import { type Outcome, REJECTED, type TokenQuota } from '../usage.js';
import { at, objectAt, objectsAt, parse, sum, textAt } from './fields.js';

const COOLDOWN_SECONDS = 1; // if the provider names no delay
// A reset header says when a limit is whole again. A daily limit has room long before that.
const LONGEST_RESET_SECONDS = 60;

const RATE_LIMIT = /rate_limit|429|throttling/i;
const TOO_LARGE = 'Request too large'; // OpenAI's words; it counts the output limit too
const DURATION = /(\d+(?:\.\d+)?)(ms|s|m|h|d|$)/g;
const UNIT_SECONDS: Record<string, number> = { ms: 0.001, s: 1, '': 1, m: 60, h: 3600, d: 86_400 };

/** Returns the outcome of a 429. No pause cures an account without credit, or a request above the whole limit. */
export function rateLimited(headers: Headers, content: string): Outcome {
  const body = parse(content);
  const error = objectAt(Array.isArray(body) ? body[0] : body, 'error');
  if ([error.code, error.type].includes('insufficient_quota')) return REJECTED;
  if (textAt(error, 'message').includes(TOO_LARGE)) return REJECTED;
  // If no limit is used up, the request needs more tokens than remain.
  const delay =
    retryAfter(headers) ??
    retryDelay(error) ??
    exhaustedSeconds(headers) ??
    reset(headers, (name) => name.includes('tokens'));
  const limits = [...tokens(headers, 'limit')].filter(([option, count]) => option !== 'outputTpm' && count > 0);
  return {
    kind: 'rate-limited',
    cooldownSeconds: delay ?? COOLDOWN_SECONDS,
    inputLimit: limits.length > 0 ? Math.min(...limits.map(([, count]) => count)) : undefined,
    tokensLeft: tokens(headers, 'remaining'),
  };
}

/** Returns the lowest count in the token headers of one kind, by the meter's option that they correspond to. */
function tokens(headers: Headers, kind: string): Map<TokenQuota, number> {
  const counts = new Map<TokenQuota, number>();
  for (const [name, value] of headers) {
    const words = name.split('-');
    if (!['ratelimit', 'tokens', kind].every((word) => words.includes(word)) || !/^\d{1,15}$/.test(value)) continue;
    const option = words.includes('input') ? 'inputTpm' : words.includes('output') ? 'outputTpm' : 'tpm';
    counts.set(option, Math.min(Number(value), counts.get(option) ?? Infinity));
  }
  return counts;
}

/** Returns the outcome of an error that a response with status 200 reports before any output. */
export function failure(error: unknown): Outcome {
  if (!RATE_LIMIT.test(JSON.stringify([at(error, 'type'), at(error, 'code')]))) return REJECTED;
  return { kind: 'rate-limited', cooldownSeconds: retryDelay(error) || COOLDOWN_SECONDS };
}

/** Returns the time until the reset of the limits that the headers report as used up, if any is. */
export function exhaustedSeconds(headers: Headers): number | undefined {
  return reset(headers, (_, remaining) => remaining === '0');
}

/** Returns the latest reset of the limits whose "remaining" header is selected. */
function reset(headers: Headers, select: (name: string, remaining: string) => boolean): number | undefined {
  const resets = [...headers]
    .filter(([name, value]) => name.includes('ratelimit') && name.includes('remaining') && select(name, value))
    .map(([name]) => secondsUntil(headers.get(name.replaceAll('remaining', 'reset')) ?? '', headers))
    .filter(Number.isFinite);
  return resets.length > 0 ? Math.min(Math.max(...resets), LONGEST_RESET_SECONDS) : undefined;
}

/** Reads a duration such as `6m0s`, a Unix time in seconds or milliseconds, or an RFC 3339 time. Otherwise returns NaN. */
function secondsUntil(text: string, headers: Headers): number {
  const seconds = duration(text);
  if (seconds === undefined) return /^\d{4}-/.test(text) ? Date.parse(text) / 1000 - now(headers) : NaN;
  return seconds < 1e9 ? seconds : (seconds < 1e12 ? seconds : seconds / 1000) - now(headers);
}

function duration(text: string): number | undefined {
  if (text === '' || text.replace(DURATION, '') !== '') return undefined;
  return sum([...text.matchAll(DURATION)].map(([, number, unit]) => Number(number) * UNIT_SECONDS[unit!]!));
}

/** Reads Google's `RetryInfo`. */
function retryDelay(error: unknown): number | undefined {
  return objectsAt(error, 'details')
    .map((detail) => duration(textAt(detail, 'retryDelay')))
    .find((delay) => delay !== undefined);
}

/** Returns the seconds that a response asks its client to wait. */
export function retryAfter(headers: Headers): number | undefined {
  const ms = headers.get('retry-after-ms');
  const text = headers.get('retry-after');
  return [Number(ms || NaN) / 1000, Number(text || NaN), Date.parse(text ?? '') / 1000 - now(headers)].find(
    Number.isFinite,
  );
}

/** Returns the provider's time in seconds, because the local clock may differ. */
function now(headers: Headers): number {
  return (Date.parse(headers.get('date') ?? '') || Date.now()) / 1000;
}
