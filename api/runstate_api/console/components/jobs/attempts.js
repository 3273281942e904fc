// The deliveries of a task or message, rebuilt from the events that start and end them.
import { left, span } from '../../lib/clock.js';
import { waitAt } from '../../lib/history.js';
import { h } from '../../lib/html.js';

const REASONS = {
  attempts_exhausted: 'No attempts are left.', rejected: 'The worker rejected it without an error message.',
  group_finalized: 'Its gather ended before it did.',
};
export const reasonText = (reason = '') => REASONS[reason] ?? reason.replace(/^handler_error: /, '');

const LAPSED = [
  'LOST', 'lease expired', () => 'The worker did not renew its lease in time. A late result is rejected.',
];
const RETRIED = ['FAILED', 'returned to the queue', (p) => p.error ?? 'The worker reported no error.'];
const POSTPONED = ['POSTPONED']; // `postpone` has its text
const CANCELLED = ['CANCELLED', 'cancelled', (p) => reasonText(p.reason)];
const EXPIRED = ['EXPIRED', 'expired', () => 'The deadline passed.'];

export const DELIVERY_BEGINS = ['task.started', 'message.delivered'];
/** For each event that can end a delivery: the state, its word, and a function from the payload to a sentence. */
export const DELIVERY_ENDS = {
  'task.succeeded': ['SUCCEEDED', 'succeeded', () => 'The result was recorded.'],
  'task.failed': ['FAILED', 'failed', (p) => p.error ?? reasonText(p.reason)],
  'task.declined': ['DECLINED', 'declined', (p) => `Declined by build ${p.build}, which could not replay the job.`],
  'task.lapsed': LAPSED,
  'task.retried': RETRIED,
  'task.postponed': POSTPONED,
  'task.cancelled': CANCELLED,
  'task.expired': EXPIRED,
  'message.completed': ['SUCCEEDED', 'succeeded', () => 'The worker acknowledged the message.'],
  'message.dead': ['FAILED', 'dead-lettered', (p) => reasonText(p.reason)],
  'message.discarded': ['FAILED', 'discarded', () => 'It failed, and its queue keeps no dead letters.'],
  'message.lapsed': LAPSED,
  'message.retried': RETRIED,
  'message.postponed': POSTPONED,
  'message.cancelled': CANCELLED,
  'message.expired': EXPIRED,
};

/** End the last delivery as postponed. It gives up its number, and replaces a postponement that directly precedes it,
 *  so that a job that polls does not fill the page. */
function postpone(found, to, delayMs, history) {
  const { key, who, from } = found.pop();
  const count = found.at(-1)?.state === 'POSTPONED' ? found.pop().count + 1 : 1;
  const wait = history && delayMs > 0 && waitAt(history, to);
  const awaited = wait?.isQuestion ? 'the answer to a question' : 'a message';
  const length = wait ? `until ${awaited}` : `for ${history ? 'up to ' : ''}${span(delayMs)}`;
  const why = `Paused ${count > 1 ? `${count} times, last ` : ''}${length}. This used no attempt.`;
  found.push({ key, who, from, to, state: 'POSTPONED', why, count });
}

/** Return the deliveries, newest first. Their numbers begin at 1 again after a decline or a requeue. */
export function attempts(events, work, alert, history) {
  const found = [];
  for (const { eventId, type, payload, createdAt } of events) {
    if (DELIVERY_BEGINS.includes(type)) {
      found.push({
        key: eventId,
        number: payload.attempt,
        who: payload.holder,
        from: createdAt,
        state: alert ? 'STUCK' : 'HELD',
        word: 'running',
      });
    } else if (DELIVERY_ENDS[type] === POSTPONED) {
      if (found.length) postpone(found, createdAt, payload.delayMs, history);
    } else if (payload.undelivered) {
      found.pop(); // the worker never got it, so it used no attempt
    } else if (type === 'task.woken' && found.at(-1)?.state === 'POSTPONED') {
      found.at(-1).word = 'paused, then woken';
    } else if (DELIVERY_ENDS[type] && found.length && !found.at(-1).to) {
      const [state, word, why] = DELIVERY_ENDS[type];
      Object.assign(found.at(-1), { to: createdAt, state, word, why: why(payload) });
    }
  }
  if (!found.length && work.attempt && work.startedAt && (work.endedAt || work.holder)) {
    const [who, from, state] = [work.lastHolder, work.startedAt, work.holder ? 'HELD' : work.state];
    found.push({ number: work.attempt, who, from, to: work.endedAt, state, why: 'Its events are no longer retained.' });
  }
  const current = found.at(-1);
  if (current && !current.to) current.why = h`Lease expires in ${left(work.leaseExpiresAt)} unless renewed.`;
  return found.reverse();
}
