// Queues: what piles up, and what holds it back?
import { all, find } from '../lib/api.js';
import { ago, now, span } from '../lib/clock.js';
import { note, trendOf } from '../lib/depth_history.js';
import { many, num } from '../lib/format.js';
import { h } from '../lib/html.js';
import { learnQueues } from '../lib/names.js';
import { head, link, mut, nothing, spark, state, table, to } from '../components/widgets.js';

const UNTAKEN_MS = 30000; // longer than a worker's longest poll: nobody asks

async function load() {
  const queues = (await find('ops/queues', { limit: 1 })) ? await all('ops/queues', 'queues', {}, 1000) : [];
  note(queues);
  await learnQueues();
  return { queues };
}

/** Why what is ready is not taken, in words; null when nothing holds it back. */
export function heldBack(queue) {
  if (!queue.ready) return null;
  const untaken = queue.untakenSince && now() - Date.parse(queue.untakenSince);
  if (untaken > UNTAKEN_MS) return `no worker has asked for ${span(untaken)}`;
  const kept = (queue.needs ?? []).find((wanted) => !wanted.could);
  if (!kept) return null;
  const count = kept.count === queue.ready ? 'all' : `${num(kept.count)} of ${num(queue.ready)}`;
  return kept.shortages.length ? `${count}: ${kept.shortages[0].message}` : `${count} cannot start yet`;
}

const row = (queue) => {
  const why = heldBack(queue);
  return [
    queue.mailboxId,
    [
      h`${link(to('queues', queue.mailboxId), queue.name, 'key')}${
        queue.mode === 'INBOX' && h`<small>inbox, in order</small>`}`,
      why ? state('STUCK', why) : mut('nothing'),
      spark(trendOf(queue.mailboxId), 'Ready'),
      num(queue.ready),
      num(queue.leased),
      ago(queue.oldestReadyAt),
      queue.dead ? h`<b class="badt">${num(queue.dead)}</b>` : 0,
      queue.usualMs != null ? (queue.usualMs < 1000 ? '< 1 s' : span(queue.usualMs)) : '–',
    ],
  ];
};

function show({ queues }) {
  const sum = (name) => queues.reduce((total, queue) => total + queue[name], 0);
  const oldest = queues.map((queue) => queue.oldestReadyAt).filter(Boolean).sort()[0];
  const sub = h`${num(sum('ready'))} ready, ${num(sum('leased'))} in flight, ${num(sum('dead'))} dead.${
    oldest && h` The oldest has waited ${ago(oldest)}.`}`;
  const trouble = (queue) => (heldBack(queue) ? 2 : 0) + (queue.dead ? 1 : 0);
  const sorted = [...queues].sort((a, b) => trouble(b) - trouble(a) || b.ready - a.ready || (a.name < b.name ? -1 : 1));
  const columns = [
    'Queue',
    '~What holds it back',
    'Ready, while you look',
    '#Ready',
    '#In flight',
    '#Oldest',
    '#Dead',
    '#Usually takes',
  ];
  return h`${head('Queues', queues.length ? sub : many(0, 'queue'))}
${queues.length ? table(columns, sorted.map(row)) : nothing('None. Whoever names one first makes it.')}`;
}

export const queues = { title: () => 'Queues', load, show };
