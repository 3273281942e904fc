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

/** Return the `records` and `messages` in order, the number of `discards` and `keptUntil`, or null without a history.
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
    for (const list of ['records', 'messages']) for (const entry of page[list]) history[list].set(entry.number, entry);
  }
  known = history;
  const { records, messages, discards, keptUntil } = history;
  return { records: [...records.values()], messages: [...messages.values()], discards, keptUntil };
}

export const messagesIn = ({ messages }, state) => messages.filter((message) => message.state === state);

/** Whether a wait for a message was open at a time. */
export const wasWaiting = ({ records }, when) =>
  records.some(({ kind, discarded, at, durationMs = Infinity }) => {
    const elapsedMs = Date.parse(when) - Date.parse(at);
    return kind === 'wait' && !discarded && elapsedMs >= 0 && elapsedMs < durationMs;
  });
