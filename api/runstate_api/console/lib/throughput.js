// Completed jobs per minute, counted from the latest page of past events and then from the event stream.
import { get } from './api.js';
import { ms, now } from './clock.js';

const FINISHED = ['task.succeeded', 'message.completed'];
const MINUTE = 60000;
const MINUTES = 60;

let since = null; // the first fully counted minute; null until past events are loaded
let lastEventId = ''; // the newest event counted
const minutes = new Map();

const count = (events) => {
  for (const event of events) {
    if (event.eventId <= lastEventId || !FINISHED.includes(event.type)) continue;
    const minute = Math.floor(ms(event.createdAt) / MINUTE);
    minutes.set(minute, (minutes.get(minute) ?? 0) + 1);
  }
  lastEventId = events.reduce((last, event) => (event.eventId > last ? event.eventId : last), lastEventId);
};

/** Count streamed events. They are ignored until past events are loaded, so that none is counted twice. */
export const countFinished = (events) => since !== null && count(events);
export function resetThroughput() {
  since = null;
  lastEventId = '';
  minutes.clear();
}

/** [start of minute in ms, count] for the last hour, excluding the current minute. */
export async function finishedByMinute() {
  if (since === null) {
    const page = await get('events', { types: FINISHED.join(','), order: 'newest', limit: 1000 });
    const events = page.events.toReversed();
    count(events);
    since = page.more && events.length ? Math.floor(ms(events[0].createdAt) / MINUTE) + 1 : 0;
  }
  const running = Math.floor(now() / MINUTE);
  const first = Math.max(since, running - MINUTES, Math.min(...minutes.keys(), running));
  for (const minute of minutes.keys()) if (minute < running - MINUTES) minutes.delete(minute);
  return Array.from({ length: Math.max(0, running - first) }, (_, i) => [
    (first + i) * MINUTE,
    minutes.get(first + i) ?? 0,
  ]);
}
