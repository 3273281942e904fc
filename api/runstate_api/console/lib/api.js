// HTTP client for the node that served the page. The API key is kept in the tab's session storage, never in a URL,
// and is discarded when the tab closes.
import { syncClock } from './clock.js';

const KEY = 'runstate-key';
const FEATURE_LEVEL = 9; // which the cluster must have before the console changes a space
/** whoami: the key's identity, null until signed in. lastResponseAt: when the node last sent data, in browser time.
 *  entry: the highest Raft log index seen in a response. featureLevel: the cluster's, from the last response. */
export const session = { whoami: null, lastResponseAt: Date.now(), entry: 0, featureLevel: 1 };
export const storedKey = () => sessionStorage.getItem(KEY);
/** `admin` includes `content`, but no other permission. */
export const hasPermission = (needed) =>
  session.whoami?.permissions.some((held) => held === needed || (held === 'admin' && needed === 'content')) ?? false;

export class ApiError extends Error {
  constructor(status, { code, message, requestId, details }) {
    super(message);
    Object.assign(this, { status, code, requestId, details });
  }
}

const TIMEOUT_MS = 15000; // longer than the 8 s for which a node waits for a leader

export async function send(method, path, { body, idempotencyKey, key = storedKey(), signal, headers } = {}) {
  // `fetch` rejects some characters in a header, such as curly quotes, with the same error as an unreachable node.
  if (/[^ -~]/.test(key)) throw new ApiError(401, { code: 'UNAUTHENTICATED', message: 'invalid character in the key' });
  const response = await fetch(path, {
    method,
    body: body && JSON.stringify(body),
    headers: {
      Authorization: `Bearer ${key}`,
      ...(body && { 'Content-Type': 'application/json' }),
      ...(idempotencyKey && { 'Idempotency-Key': idempotencyKey }),
      ...headers,
    },
    cache: 'no-store',
    credentials: 'omit',
    redirect: 'error',
    signal: signal ?? AbortSignal.timeout(TIMEOUT_MS),
  });
  const error = response.ok ? null : await errorOf(response);
  session.lastResponseAt = Date.now();
  session.entry = Math.max(session.entry, parseInt(response.headers.get('X-Raft-Index')) || 0);
  session.featureLevel = Number(response.headers.get('X-Feature-Level') ?? session.featureLevel);
  syncClock(response.headers.get('X-Cluster-Date'), true);
  if (error) throw error;
  return response;
}

/** Return the error of a response. If a proxy could not reach the node, throw a TypeError, as `fetch` itself would. */
async function errorOf(response) {
  const { error } = (await response.json().catch(() => null)) ?? {};
  if (error?.code) return new ApiError(response.status, error);
  if (response.status >= 500) throw new TypeError(`a proxy responded with ${response.status}`);
  return new ApiError(response.status, { code: 'PROXY_ERROR', message: 'a proxy rejected the request' });
}

/** Template tag that URL-encodes each value of a path: at`claims/${key}/revoke`. */
export const at = (parts, ...values) => parts.reduce((all, part, i) => all + encodeURIComponent(values[i - 1]) + part);
export const inSpace = (path, query = {}) => {
  const given = Object.entries(query).filter(([, value]) => value != null && value !== '');
  const search = given.length ? `?${new URLSearchParams(given)}` : '';
  return `v1/spaces/${encodeURIComponent(session.whoami.spaceId)}/${path}${search}`;
};

/** A reviver that keeps a number as it was written if JavaScript would change it, such as a 64-bit ID in an input. */
export const exactNumbers = (_, value, context) =>
  typeof value === 'number' && context && context.source !== String(value) ? JSON.rawJSON(context.source) : value;

export async function get(path, query, reviver) {
  // No ID has a slash or is a dot segment. A proxy or the browser could turn such a path into that of another record.
  if (/%2F|(^|\/)\.\.?(\/|$)/.test(path)) throw new ApiError(404, { code: 'NOT_FOUND', message: 'invalid ID' });
  const body = JSON.parse(await (await send('GET', inSpace(path, query))).text(), reviver);
  syncClock(body.now);
  return body;
}

/** Like `get`, but returns null on 404, for a resource that may have been purged. */
export async function find(path, query, reviver) {
  try {
    return await get(path, query, reviver);
  } catch (error) {
    if (error.status === 404) return null;
    throw error;
  }
}

/** Fetch every page of a list, up to `most` rows. */
export async function all(path, name, query, most = 1000) {
  const found = [];
  let cursor;
  do {
    const page = await get(path, { ...query, limit: Math.min(1000, most - found.length), cursor });
    found.push(...page[name]);
    cursor = page.nextCursor;
  } while (cursor && found.length < most);
  return found;
}

/** Throw an ApiError if the cluster's feature level is too low. A low one is read again, because it may have risen. */
async function requireCurrentLevel() {
  if (session.featureLevel < FEATURE_LEVEL) await send('GET', 'v1/whoami');
  if (session.featureLevel >= FEATURE_LEVEL) return;
  const message =
    `this console needs feature level ${FEATURE_LEVEL}, but the cluster is at level ${session.featureLevel} ` +
    '(nothing was changed). Upgrade every node and remove the node option `max_feature_level`. ' +
    'The cluster then raises its level by itself.';
  throw new ApiError(409, { code: 'CONFLICT', message });
}

/** Send a write. The idempotency key makes it safe to retry. A path with escapes travels in the body of a batch,
 *  because some proxies decode and normalize the path of a request. */
export async function change(method, path, body, idempotencyKey) {
  await requireCurrentLevel();
  if (!path.includes('%')) return (await send(method, inSpace(path), { body, idempotencyKey })).json();
  const operations = [{ method, path: `/${path}`, body, idempotencyKey }];
  const [result] = (await (await send('POST', inSpace('batch'), { body: { operations } })).json()).results;
  if (result.status >= 400) throw new ApiError(result.status, result.body.error);
  return result.body;
}

/** A new idempotency key. `crypto.randomUUID` is missing from a page that another host serves over plain HTTP. */
export const newIdempotencyKey = () => crypto.getRandomValues(new Uint32Array(4)).join('-');

/** Validate an API key and store it. Throws ApiError if the node rejects it. */
export async function signIn(key) {
  session.whoami = await (await send('GET', 'v1/whoami', { key })).json();
  sessionStorage.setItem(KEY, key);
}

export function signOut() {
  sessionStorage.removeItem(KEY);
  session.whoami = null;
}
