// Calls of the API by this node, with the key that was entered. The key lives in this tab's session storage, never in
// an address, and is gone with the tab.
import { learn } from './clock.js';

const KEY = 'runstate-key';
/** whoami: of the key, null before it is known. heard: when this node last said anything, in ms of this browser.
 *  entry: the log entry that was read last. */
export const session = { whoami: null, heard: Date.now(), entry: 0 };
export const keyEntered = () => sessionStorage.getItem(KEY);
export const may = (permission) => session.whoami?.permissions.includes(permission) ?? false;

export class Refusal extends Error {
  constructor(status, { code, message, requestId, details }) {
    super(message);
    Object.assign(this, { status, code, requestId, details });
  }
}

const ANSWER_MS = 15000; // a node without a leader holds a call for 8 s

export async function send(method, path, { body, idempotencyKey, key = keyEntered(), signal, headers } = {}) {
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
    signal: signal ?? AbortSignal.timeout(ANSWER_MS),
  });
  session.heard = Date.now();
  session.entry = Math.max(session.entry, parseInt(response.headers.get('X-Raft-Index')) || 0);
  learn(response.headers.get('Date'), true);
  if (!response.ok) throw new Refusal(response.status, (await response.json()).error);
  return response;
}

/** A path of the space: at`claims/${key}/revoke`, with every value encoded. */
export const at = (parts, ...values) => parts.reduce((all, part, i) => all + encodeURIComponent(values[i - 1]) + part);
export const inSpace = (path, query = {}) => {
  const given = Object.entries(query).filter(([, value]) => value != null && value !== '');
  const search = given.length ? `?${new URLSearchParams(given)}` : '';
  return `v1/spaces/${encodeURIComponent(session.whoami.spaceId)}/${path}${search}`;
};

export async function get(path, query) {
  const answer = await (await send('GET', inSpace(path, query))).json();
  learn(answer.now);
  return answer;
}

/** The same, but null where there is no such thing: what was forgotten, or a call that this node does not have. */
export async function find(path, query) {
  try {
    return await get(path, query);
  } catch (error) {
    if (error.status === 404) return null;
    throw error;
  }
}

/** All pages of a list, up to so many rows. */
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

/** A change, with a key that makes a repeat the same request. */
export async function change(method, path, body, idempotencyKey) {
  return (await send(method, inSpace(path), { body, idempotencyKey })).json();
}

/** Learn whose the key is, and keep it. Raises Refusal. */
export async function signIn(key) {
  session.whoami = await (await send('GET', 'v1/whoami', { key })).json();
  sessionStorage.setItem(KEY, key);
}

export function signOut() {
  sessionStorage.removeItem(KEY);
  session.whoami = null;
}
