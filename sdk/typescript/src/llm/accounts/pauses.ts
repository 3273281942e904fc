/**
 * Chooses the quotas that carry the pauses of a meter's HTTP calls, so that a 429 does not hold back other providers.
 *
 * A short delay usually comes from a limit per minute, which the models of a host may share. A long one comes from the daily
 * limit or the plan of one model and credential. Each call therefore acquires two keys, which never run short.
 */

import { createHash } from 'node:crypto';
import { objectAt, parse, textAt } from '../formats/fields.js';
import type { Demand } from '../usage.js';

export type Pause = 'short' | 'long';

/** A key of a quota that only carries pauses. */
export interface PauseKey {
  name: string;
  key: string;
  pauses: readonly Pause[];
}

export const ALL_PAUSES: readonly Pause[] = ['short', 'long'];

const BY_HOST = 'llm:host:cooldown';
const BY_MODEL = 'llm:model:cooldown';
const SHORT_MS = 30_000;
const READABLE_CHARACTERS = 400; // of a key, which can have 512
const CREDENTIAL_HEADERS = ['x-api-key', 'api-key', 'x-goog-api-key', 'authorization'];
const AWS_KEY_ID = /^AWS4-.*?Credential=([^/]+)/; // the rest of a signature differs in each request
const JWT_CLAIMS = /^Bearer [\w-]+\.([\w-]+)\.[\w-]+$/;
const GOOGLE_TOKEN = 'Bearer ya29.';
const PROJECT = /\/projects\/[^/]+\//;

export function lengthOf(ms: number): Pause {
  return ms > SHORT_MS ? 'long' : 'short';
}

/**
 * Returns what identifies the caller of a request to its provider, or `''`.
 *
 * Each process has its own short-lived token, so a token itself would let no two workers share a pause.
 */
export function credentialOf(headers: Headers, url: URL): string {
  const found = CREDENTIAL_HEADERS.map((name) => headers.get(name)).find(Boolean) ?? url.searchParams.get('key') ?? '';
  const project = found.startsWith(GOOGLE_TOKEN) ? PROJECT.exec(url.pathname)?.[0] : undefined;
  return AWS_KEY_ID.exec(found)?.[1] ?? project ?? subjectOf(found) ?? found;
}

/** Returns the issuer and the subject of a JWT. */
function subjectOf(authorization: string): string | undefined {
  const encoded = JWT_CLAIMS.exec(authorization)?.[1];
  if (encoded === undefined) return undefined;
  const claims = objectAt(parse(Buffer.from(encoded, 'base64url').toString()));
  const names = [textAt(claims, 'iss'), textAt(claims, 'sub')];
  return names.every(Boolean) ? names.join(' ') : undefined;
}

/** Returns the keys of a call to a server, the narrowest first. A model with its own quota shares no pause. */
export function keysFor(meter: string, spaceId: string, demand: Demand, hasOwnQuota: boolean): PauseKey[] {
  const host = `${meter} ${demand.server}`;
  const model = `${host} ${demand.model}`;
  // The space and the meter are the salt, so equal credentials cannot be matched across them.
  const digest = createHash('sha256').update(`${spaceId} ${model} ${demand.credential}`).digest('hex');
  const modelKey = `${shorten(model)} ${digest.slice(0, 16)}`;
  if (hasOwnQuota) return [{ name: BY_MODEL, key: modelKey, pauses: ALL_PAUSES }];
  return [
    { name: BY_MODEL, key: modelKey, pauses: ['long'] },
    { name: BY_HOST, key: shorten(host), pauses: ['short'] },
  ];
}

function shorten(text: string): string {
  return [...text].slice(0, READABLE_CHARACTERS).join('');
}
