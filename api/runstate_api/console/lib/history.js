// Reading a durable task's history, without its bodies. Appends emit no event, so every refresh asks for them.
import { at, get } from './api.js';

const empty = (taskId, discards) => ({ taskId, discards, records: new Map(), messages: new Map() });
let known = empty(); // the history that was read last, with its records and messages by number

/** The cursor, from `after` on, that skips the known entries whose state is no longer `open`. */
function skipSettled(entries, open, after) {
  for (const { number, state, discarded } of entries.values()) {
    if (number <= after) continue;
    if (state === open && !discarded) break;
    after = number;
  }
  return after;
}

/** Add `abandonedAfterMs` to each wait that can get no outcome, because a step around it has ended. */
function markAbandonedWaits(records) {
  const endsMs = new Map(); // when a record or a step around it ended
  return records.map((record) => {
    const atMs = Date.parse(record.at);
    const durationMs = record.discarded ? 0 : (record.durationMs ?? Infinity);
    const endMs = Math.min(atMs + durationMs, endsMs.get(record.parent) ?? Infinity);
    endsMs.set(record.number, endMs);
    const isAbandoned = record.kind === 'wait' && durationMs === Infinity && endMs < Infinity;
    return isAbandoned ? { ...record, abandonedAfterMs: Math.max(endMs - atMs, 0) } : record;
  });
}

/** Return the `records` and `messages` in order, the number of `discards` and `keptUntil`, or null without a history.
 *  In a fork, the records up to the number `inherited` are copies.
 *  A repeated call reads only the pages with new or open entries. A discard can change any record or received message,
 *  so it causes one full read. */
export async function loadHistory(task) {
  if (!('steps' in task)) return null;
  let history = known.taskId === task.id ? known : empty(task.id);
  // Work on a copy, so that a failed or overlapping refresh cannot leave a gap.
  history = { ...history, records: new Map(history.records), messages: new Map(history.messages) };
  for (let page = { more: true, nextRecord: 0, nextMessage: 0 }; page.more; ) {
    page = await get(at`tasks/${task.id}/steps`, {
      afterRecord: skipSettled(history.records, 'started', page.nextRecord),
      afterMessage: skipSettled(history.messages, 'pending', page.nextMessage),
    });
    const discards = page.lastRecord - page.recordCount;
    if (discards !== (history.discards ??= discards)) {
      [history, page] = [empty(task.id, discards), { more: true, nextRecord: 0, nextMessage: 0 }];
      continue;
    }
    history.keptUntil = page.keptUntil;
    history.inherited = page.inherited ?? 0;
    for (const list of ['records', 'messages']) for (const entry of page[list]) history[list].set(entry.number, entry);
  }
  known = history;
  const records = markAbandonedWaits([...history.records.values()]);
  return { ...history, records, messages: [...history.messages.values()] };
}

export const messagesIn = ({ messages }, state) => messages.filter((message) => message.state === state);

/** The first wait that was open at a time, if any. */
export const waitAt = ({ records }, when) =>
  records.find(({ kind, discarded, at, abandonedAfterMs = Infinity, durationMs = abandonedAfterMs }) => {
    const elapsedMs = Date.parse(when) - Date.parse(at);
    return kind === 'wait' && !discarded && elapsedMs >= 0 && elapsedMs < durationMs;
  });
