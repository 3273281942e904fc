// The bars that place a job's model calls, steps, waits and sub-agents in time.
// Each delivery has its own scale, because a wait of two days would otherwise reduce every other bar to a line.
import { clock, ms, now, preciseSpan } from '../../lib/clock.js';
import { h } from '../../lib/html.js';

const WAIT_ROOM = 0.25; // how far waits can extend a scale, as a share of the other rows' time

/** When a row began and ended, in ms. A model call is recorded at its end. */
export function interval({ kind, at, durationMs, waitedMs = 0, abandonedAfterMs, discarded }, task) {
  const atMs = ms(at);
  if (kind === 'model') return { from: atMs - (durationMs ?? 0) - waitedMs, to: atMs };
  const untilNowMs = discarded ? 0 : Math.max(0, ms(task.endedAt ?? now()) - atMs);
  return { from: atMs, to: atMs + (durationMs ?? abandonedAfterMs ?? untilNowMs) };
}

/** The time that the bars of these rows cover. */
export function scaleOf(rows) {
  const waiting = new Set(rows.filter((row) => row.kind === 'wait').flatMap((row) => row.path));
  const from = Math.min(...rows.map((row) => row.from));
  const end = Math.max(...rows.map((row) => row.to));
  const workEnd = Math.max(...rows.map((row) => (waiting.has(row.number) ? row.from : row.to)));
  const isOnlyWaiting = rows.every((row) => waiting.has(row.number));
  const to = isOnlyWaiting ? end : Math.min(end, workEnd + (workEnd - from) * WAIT_ROOM);
  return { from, lengthMs: Math.max(to - from, 1) };
}

export const scaleLabel = ({ from, lengthMs }) =>
  h`<span class="scale"><span>${clock(from)}</span> <span>+${preciseSpan(lengthMs)}</span></span>`;

/** A bar that outlasts its scale fades out. A model call's wait for limits is hatched, like other waits. */
export function stepBar({ kind, state, discarded, from, to, waitedMs = 0 }, scale) {
  const percent = (t) => Math.min(100, ((t - scale.from) / scale.lengthMs) * 100);
  const part = (cls, begin, end) =>
    h`<i class="${cls}" data-x="${percent(begin)}" data-w="${percent(end) - percent(begin)}"></i>`;
  const colour = discarded ? 'off' : state === 'failed' ? 'bad' : { model: 'acc', wait: 'res' }[kind] ?? 'done';
  const cut = to > scale.from + scale.lengthMs ? ' cut' : '';
  return h`<div class="track" role="img" aria-label="Began ${preciseSpan(from - scale.from)} after ${
    clock(scale.from)}">${waitedMs > 0 && part('res', from, from + waitedMs)}${
    part(colour + cut, from + waitedMs, to)}</div>`;
}
