// Queues page: the depth, failed jobs, dead letters and blocking reason of each queue.
import { all } from '../lib/api.js';
import { ago, now, span } from '../lib/clock.js';
import { depthHistory, recordDepths } from '../lib/depth_history.js';
import { num, pluralize } from '../lib/format.js';
import { h } from '../lib/html.js';
import { loadQueues } from '../lib/names.js';
import { button, emptyState, head, link, mut, spark, state, table, to } from '../components/common/widgets.js';
import { waitingCount, waitingSentence } from '../components/jobs/waits.js';

const UNTAKEN_MS = 30000; // exceeds the longest long poll, so no worker is polling

async function load() {
  const queues = await all('ops/queues', 'queues', {}, 1000);
  recordDepths(queues);
  await loadQueues();
  return { queues };
}

/** Why ready messages are not being delivered, or null if the queue is paused or not blocked. */
export function blockedReason(queue) {
  if (!queue.ready || queue.paused) return null;
  if (queue.declined) {
    const reasons = queue.declined.map(({ count, remedy }) => `${num(count)} declined: ${remedy}`);
    return reasons.join('; ').replaceAll('`', '');
  }
  const untaken = queue.untakenSince && now() - Date.parse(queue.untakenSince);
  if (queue.missingFormat) {
    const skipped = `its workers have skipped jobs of history format ${queue.missingFormat} for ${span(untaken)}`;
    return `${skipped}: start one with durable=True and a current SDK`;
  }
  const durable = queue.durable && now() - Date.parse(queue.oldestReadyAt) > UNTAKEN_MS;
  if (durable) return `${num(queue.durable)} waiting for a free worker with durable=True`;
  if (untaken > UNTAKEN_MS) return `no worker has polled for ${span(untaken)}`;
  const kept = (queue.needs ?? []).find((wanted) => !wanted.could);
  if (!kept) return null;
  const count = kept.count === queue.ready ? 'all' : `${num(kept.count)} of ${num(queue.ready)}`;
  return kept.shortages.length ? `${count} blocked: ${kept.shortages[0].message}` : `${count} cannot start yet`;
}

/** The button that pauses or resumes a queue. */
export function pauseButton({ mailboxId, paused }) {
  const [action, label] = paused ? ['resumeQueue', 'Resume…'] : ['pauseQueue', 'Pause…'];
  return button(action, label, '', [mailboxId], 'resource_config');
}

const failures = (n) => (n ? h`<b class="badt">${num(n)}</b>` : (n ?? '–'));
const row = (queue) => {
  const why = blockedReason(queue);
  return [
    queue.mailboxId,
    [
      h`${link(to('queues', queue.mailboxId), queue.name, 'key')}${
        queue.mode === 'INBOX' && h`<small>inbox (strict FIFO)</small>`}`,
      queue.paused ? state('PAUSED', 'queue paused') : why ? state('STUCK', why) : mut('–'),
      spark(depthHistory(queue.mailboxId), 'Ready'),
      num(queue.ready),
      num(queue.leased),
      queue.waiting ? h`<b>${waitingCount(queue.waiting)}</b>` : 0,
      ago(queue.oldestReadyAt),
      failures(queue.failed),
      failures(queue.dead),
      queue.usualMs != null ? (queue.usualMs < 1000 ? '< 1 s' : span(queue.usualMs)) : '–',
      pauseButton(queue),
    ],
  ];
};

function show({ queues }) {
  const sum = (name) => queues.reduce((total, queue) => total + (queue[name] ?? 0), 0);
  const oldest = queues.map((queue) => queue.oldestReadyAt).filter(Boolean).sort()[0];
  const waiting = {
    count: queues.reduce((total, queue) => total + (queue.waiting?.count ?? 0), 0),
    partial: queues.some((queue) => queue.waiting?.partial),
  };
  const sub = h`${num(sum('ready'))} ready, ${num(sum('leased'))} in flight, ${pluralize(sum('dead'), 'dead letter')}.${
    sum('failed') > 0 && ` ${pluralize(sum('failed'), 'failed job')}.`}${
    waitingSentence(waiting)}${
    sum('paused') > 0 && ` ${pluralize(sum('paused'), 'paused queue')}.`}${
    oldest && h` Oldest ready message: ${ago(oldest)}.`}`;
  const severity = (queue) => (queue.paused || blockedReason(queue) ? 2 : 0) + (queue.dead || queue.failed ? 1 : 0);
  const sorted = [...queues].sort(
    (a, b) => severity(b) - severity(a) || b.ready - a.ready || (a.name < b.name ? -1 : 1),
  );
  const columns = [
    'Queue',
    '~Blocked by',
    'Depth (live)',
    '#Ready',
    '#In flight',
    '#Waiting',
    '#Oldest',
    '#Failed',
    '#Dead letters',
    '#Typical duration',
    '!Action',
  ];
  return h`${head('Queues', queues.length ? sub : pluralize(0, 'queue'))}
${queues.length
  ? table(columns, sorted.map(row), 'queues')
  : emptyState('A queue is created when a client first uses its name.')}`;
}

export const queues = { title: () => 'Queues', load, show };
