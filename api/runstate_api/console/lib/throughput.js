// How much work was finished a minute: counted from the events, back as far as one look at them reaches.
import { find } from './api.js';
import { ms, now } from './clock.js';

const FINISHED = ['task.succeeded', 'message.completed', 'once.completed'];
const MINUTE = 60000;
const MINUTES = 60;

let since = null; // the first whole minute that is counted; null before anything was looked at
let behind = ''; // the event that was counted last
const minutes = new Map();

const count = (events) => {
  for (const event of events) {
    if (event.eventId <= behind || !FINISHED.includes(event.type)) continue;
    const minute = Math.floor(ms(event.createdAt) / MINUTE);
    minutes.set(minute, (minutes.get(minute) ?? 0) + 1);
  }
  behind = events.reduce((last, event) => (event.eventId > last ? event.eventId : last), behind);
};

/** Count what the stream brings; only once the past has been looked at, so that nothing is counted twice. */
export const finished = (events) => since !== null && count(events);
export function forgetRate() {
  since = null;
  behind = '';
  minutes.clear();
}

/** [minute in ms, number] of the last hour, the running minute left out. */
export async function finishedByMinute() {
  if (since === null) {
    const page = await find('events', { types: FINISHED.join(','), order: 'newest', limit: 1000 });
    if (!page) return [];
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
