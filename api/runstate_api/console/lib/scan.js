// Reading filtered lists. The server examines a bounded number of records per request, so a page can be empty and still
// have a cursor. These functions follow the cursor, and do not repeat a long search on every refresh.
import { get } from './api.js';
import { now } from './clock.js';

const REQUESTS_MAX = 30; // per search
const SKIPPING_REQUESTS_MAX = 5; // per search that downloads rows only to skip them
const KEPT_MS = 60000; // for which the result of a search that took several requests is reused

let kept = new Map(); // request → result
let logs = new Map(); // query → {events, more, incomplete, cursor}

/** Stop the searches in progress, whose results are then not reused. `keep`: still reuse those of finished searches. */
export function expireScans(keep = false) {
  [kept, logs] = [kept, logs].map((results) => new Map(keep ? results : []));
}

/** Read a list from `query.cursor` until `wanted` rows are found. Returns {rows, cursor, sent, incomplete, periods}.
 *  cursor: where to continue, or null at the end. sent: the number of requests, which the option `requests` bounds.
 *  incomplete: for events, whether older ones are no longer retained. periods: for spending, those of all pages.
 *  The options `text` and `textOf(row)` filter the rows here, for a list that the node cannot filter.
 *  The option `skips(row)` omits rows too, but shortens the search. The option `reviver` is for parsing the pages.
 *  The option `stopped()` ends a search whose result is no longer needed. */
async function follow(path, name, query, wanted, options = {}) {
  const { text, textOf, skips = () => false, reviver, stopped } = options;
  let { requests = REQUESTS_MAX } = options;
  const [began, rows, periods] = [kept, [], []];
  let [cursor, sent, incomplete] = [query.cursor, 0, false];
  do {
    const limit = text ? 1000 : Math.min(1000, wanted - rows.length);
    const page = await get(path, { ...query, cursor, limit }, reviver);
    rows.push(...page[name].filter((row) => !skips(row) && (!text || contains(textOf(row), text))));
    if (page[name].some(skips)) requests = SKIPPING_REQUESTS_MAX;
    cursor = name === 'events' && !page.more ? null : page.nextCursor;
    incomplete ||= page.incomplete === true;
    periods.push(...(page.periods ?? []));
    sent += 1;
  } while (cursor && rows.length < wanted && sent < requests && began === kept && !stopped?.());
  return { rows, cursor, sent, incomplete, periods };
}

/** Like `follow`, but a result that took several requests is reused for a while. `at` is then when it was read. */
export async function scan(path, name, query, wanted, options) {
  const [key, results] = [JSON.stringify([path, query, wanted, options]), kept];
  if (results.get(key)?.until > Date.now()) return results.get(key);
  const found = await follow(path, name, query, wanted, options);
  if (found.sent > 1 && !options?.stopped?.())
    results.set(key, Object.assign(found, { at: now(), until: Date.now() + KEPT_MS }));
  return found;
}

export const contains = (whole, part) => whole.toLowerCase().includes(part.trim().toLowerCase());

/** The newest `most` events that match, oldest first, as {events, more, incomplete}. `more` is set if there may be
 *  older ones, and `incomplete` if older ones are no longer retained. A repeated call reads only the newer events. */
export async function eventLog(query, most) {
  const [key, known] = [JSON.stringify(query), logs];
  const log = (known.has(key) && (await extended(known.get(key), query, most))) || (await newest(query, most));
  known.set(key, log);
  return log;
}

async function newest(query, most) {
  // Read the position first, so that no event falls between this search and the next call.
  const cursor = (await get('events', { order: 'newest', limit: 1 })).events[0]?.eventId;
  const found = await follow('events', 'events', { ...query, order: 'newest' }, most);
  const events = found.rows.toReversed();
  const last = events.at(-1)?.eventId;
  return { events, more: Boolean(found.cursor), incomplete: found.incomplete, cursor: last > cursor ? last : cursor };
}

/** Return the log with the events since its cursor, or null if it is too far behind. */
async function extended(log, query, most) {
  const page = await get('events', { ...query, cursor: log.cursor, limit: most }).catch((error) => {
    if (error.code !== 'CURSOR_EXPIRED') throw error;
  });
  if (!page || page.more) return null;
  const events = [...log.events, ...page.events];
  return { ...log, events: events.slice(-most), more: log.more || events.length > most, cursor: page.nextCursor };
}
