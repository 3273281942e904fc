// The cluster's time, never the browser's own: what the last answer said, and what has passed since. Texts that tell an
// age or what is left tick in place.
import { h } from './html.js';

let offset = 0; // cluster's time less that of this browser, in ms
let exact = false;

/** Take the time from an answer. text: RFC 3339, or the Date header when `whole` seconds are all there is. */
export function learn(text, whole = false) {
  if (!text || (whole && exact)) return;
  offset = Date.parse(text) - Date.now();
  exact ||= !whole;
}

export const now = () => Date.now() + offset;
/** A moment in ms, of RFC 3339 or of ms. */
export const ms = (t) => (typeof t === 'number' ? t : Date.parse(t));

export function span(ms) {
  const s = Math.max(0, Math.round(ms / 1000));
  const [m, hours, days] = [Math.floor(s / 60), Math.floor(s / 3600), Math.floor(s / 86400)];
  if (s < 60) return `${s} s`;
  if (m < 10) return `${m} m ${String(s % 60).padStart(2, '0')} s`;
  if (hours < 1) return `${m} m`;
  return days < 2 ? `${hours} h ${String(m % 60).padStart(2, '0')} m` : `${days} days`;
}

const two = (n) => String(n).padStart(2, '0');
/** Local time of day; of another day, with the date. */
export function clock(ms) {
  const t = new Date(ms);
  const time = `${two(t.getHours())}:${two(t.getMinutes())}:${two(t.getSeconds())}`;
  return t.toDateString() === new Date(now()).toDateString() ? time : `${t.getMonth() + 1}/${t.getDate()} ${time}`;
}

const iso = (ms) => new Date(ms).toISOString();
const told = (ms, text, data) => h`<time datetime="${iso(ms)}" title="${iso(ms)}" ${data}>${text}</time>`;
const until = (ms) => (ms > now() ? span(ms - now()) : 'now');

/** How long ago a moment is, how long it is to one, and its time of day; of RFC 3339 or ms. */
export const ago = (t) => (t ? ((t = ms(t)), told(t, span(now() - t), h`data-ago="${t}"`)) : '–');
export const left = (t) => (t ? ((t = ms(t)), told(t, until(t), h`data-left="${t}"`)) : '–');
export const time = (t) => (t ? told(ms(t), clock(ms(t))) : '–');

/** Write the texts anew that depend on the time. */
export function tick() {
  const write = (element, text) => element.textContent !== text && (element.textContent = text);
  for (const e of document.querySelectorAll('[data-ago]')) write(e, span(now() - e.dataset.ago));
  for (const e of document.querySelectorAll('[data-left]')) write(e, until(Number(e.dataset.left)));
}
