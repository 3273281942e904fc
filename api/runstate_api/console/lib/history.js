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

/** A wait's topics. If it has several, its name is only a label. */
export const topicsOf = ({ topics, name }) => topics ?? [name];

/** The waits that have neither ended nor a pending message. */
export function openWaits(history) {
  const pending = new Set(messagesIn(history, 'pending').map((message) => message.topic));
  return history.records
    .filter(({ kind, state, discarded }) => kind === 'wait' && state === 'started' && !discarded)
    .filter((wait) => !topicsOf(wait).some((topic) => pending.has(topic)));
}

// A worker stores a wait without a deadline as the longest delay, 365 days, less the time that it took to pause.
export const NO_DEADLINE_MS = 364 * 86_400_000;
const PAUSING_MS = 60_000;

/** Whether a task's delay only stands for its open waits. Otherwise its handler has asked for a shorter one. */
export function isOnlyWaiting(history, task) {
  const endOf = (wait) => (wait.until ? Date.parse(wait.until) - PAUSING_MS : Date.parse(wait.at) + NO_DEADLINE_MS);
  return Boolean(task.postponed) && openWaits(history).some((wait) => Date.parse(task.delayedUntil) >= endOf(wait));
}
