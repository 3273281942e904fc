// Cluster time, estimated from the last response plus the time elapsed since, so a wrong browser clock has no effect.
// Also renders ages and countdowns, which `tick` updates in place.
import { h } from './html.js';

let offset = 0; // cluster time minus browser time, in ms
let exact = false;

/** Set the offset from a response. text: RFC 3339, or an HTTP date if `whole` (it has only whole seconds). */
export function syncClock(text, whole = false) {
  if (!text || (whole && exact)) return;
  offset = Date.parse(text) - Date.now();
  exact ||= !whole;
}

export const now = () => Date.now() + offset;
/** Convert a timestamp (RFC 3339 or ms) to ms. */
export const ms = (t) => (typeof t === 'number' ? t : Date.parse(t));

export function span(ms) {
  const s = Math.max(0, Math.round(ms / 1000));
  const [m, hours, days] = [Math.floor(s / 60), Math.floor(s / 3600), Math.floor(s / 86400)];
  if (s < 60) return `${s} s`;
  if (m < 10) return `${m} m ${String(s % 60).padStart(2, '0')} s`;
  if (hours < 1) return `${m} m`;
  return days < 2 ? `${hours} h ${String(m % 60).padStart(2, '0')} m` : `${days} days`;
}

/** Like `span`, with hundredths below ten seconds. */
export const preciseSpan = (ms) => (ms < 10000 ? `${(ms / 1000).toFixed(2)} s` : span(ms));

/** Format a positive number of seconds without rounding: "1 d", "2 h 30 m". */
export const exactSpan = (s) =>
  [[s / 86400, 'd'], [(s / 3600) % 24, 'h'], [(s / 60) % 60, 'm'], [s % 60, 's']]
    .filter(([n]) => n >= 1).map(([n, unit]) => `${Math.floor(n)} ${unit}`).join(' ');

const two = (n) => String(n).padStart(2, '0');
/** Format a local time of day, with the date unless it is today, and the year unless it is this year. */
export function clock(ms) {
  const t = new Date(ms);
  const time = `${two(t.getHours())}:${two(t.getMinutes())}:${two(t.getSeconds())}`;
  const today = new Date(now());
  const year = t.getFullYear() === today.getFullYear() ? '' : `/${t.getFullYear()}`;
  return t.toDateString() === today.toDateString() ? time : `${t.getMonth() + 1}/${t.getDate()}${year} ${time}`;
}

const iso = (ms) => new Date(ms).toISOString();
const timeElement = (ms, text, data) => h`<time datetime="${iso(ms)}" title="${iso(ms)}" ${data}>${text}</time>`;
const until = (ms) => (ms > now() ? span(ms - now()) : 'now');

/** Render a timestamp (RFC 3339 or ms) as an age, a countdown or a time of day. */
export const ago = (t) => (t ? ((t = ms(t)), timeElement(t, span(now() - t), h`data-ago="${t}"`)) : '–');
export const left = (t) => (t ? ((t = ms(t)), timeElement(t, until(t), h`data-left="${t}"`)) : '–');
export const time = (t) => (t ? timeElement(ms(t), clock(ms(t))) : '–');

/** Update every age and countdown on the page. */
export function tick() {
  const write = (element, text) => element.textContent !== text && (element.textContent = text);
  for (const e of document.querySelectorAll('[data-ago]')) write(e, span(now() - e.dataset.ago));
  for (const e of document.querySelectorAll('[data-left]')) write(e, until(Number(e.dataset.left)));
}
