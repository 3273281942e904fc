// Actions that change state. Each opens a confirmation that describes its consequences, based on current data.
import { at, change, find, get } from '../../lib/api.js';
import { pluralize } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { queueName } from '../../lib/names.js';
import { confirmAction } from './dialog.js';
import { debugActions } from '../jobs/debug_actions.js';
import { retryActions } from '../jobs/failed_jobs.js';
import { historyActions } from '../jobs/history_actions.js';
import { limitActions } from '../limits/limit_actions.js';
import { questionActions } from '../jobs/question_dialog.js';
import { taskActions } from '../jobs/task_actions.js';
import { waitersOf } from '../runs/waiters.js';

async function cancelRun(runId) {
  const view = await get(at`ops/runs/${runId}`);
  const { run, tasks, workers } = view;
  const [name, waits] = [run.key ?? run.name ?? run.id, waitersOf(view).length];
  confirmAction({
    title: `Cancel ${name} and its child runs?`,
    what: [
      `This cancels ${pluralize(tasks.PENDING ?? 0, 'pending job')} and removes ${pluralize(waits, 'waiter')}.`,
      workers.length
        ? `${pluralize(workers.length, 'worker')} will not be killed. Workers see the cancellation on their ` +
          'next request, and results that they submit are still recorded.'
        : 'No workers are active in this run.',
      `No new work can start in the run. This cannot be undone${run.key ? '' : ', but a new run can reuse the name'}.`,
    ],
    type: name,
    verb: 'Cancel run',
    keep: 'Keep running',
    run: async (_, key) => {
      await change('POST', at`scopes/${runId}/cancel`, {}, key);
      return `Run ${name} cancelled.`;
    },
  });
}

const forceRelease = (scopeId, key, generation, holder, next) =>
  confirmAction({
    title: `Force release claim ${key} held by ${holder}?`,
    what: [
      'The token becomes invalid immediately. The next renewal or release is rejected with STALE_CLAIM.',
      next
        ? `The first waiter, ${next}, acquires the claim with generation ${generation + 1}.`
        : `The next client to request the claim acquires it with generation ${generation + 1}.`,
      `${holder} will not be stopped. Both holders can write to any system that does not check the generation.`,
    ],
    type: key,
    verb: 'Force release',
    keep: 'Cancel',
    run: async (_, idempotencyKey) => {
      // Sending the generation stops an outdated page from revoking a later holder's claim.
      const body = { scopeId, generation, reason: 'force released in the console' };
      await change('POST', at`claims/${key}/revoke`, body, idempotencyKey);
      return `Claim ${key} revoked from ${holder}.`;
    },
  });

/** Requeue or discard every dead letter with the given reason, in batches. */
async function applyToDeadLetters(mailboxId, action, reason, key) {
  let [changed, skipped, cursor, batch] = [0, 0, null, 0];
  do {
    const body = { reason, ...(cursor && { cursor }) };
    const response = await change('POST', at`mailboxes/${mailboxId}/dead/${action}`, body, `${key}-${batch++}`);
    [changed, skipped, cursor] = [changed + response.changed, skipped + response.skipped, response.nextCursor];
  } while (cursor);
  return `${pluralize(changed, 'message')} ${action === 'requeue' ? 'requeued' : 'discarded'}${skipped ? `; ${
    skipped} skipped because the run has ended or the deadline has passed` : ''}.`;
}

const requeueEffects = (queue, cause) => [
  `Requeued messages go to the back of queue ${queue}, and their attempt count is reset.`,
  h`Failure reason: “${cause}”. Fix the cause first, or they will be dead-lettered again.`,
];
const requeue = (mailboxId, reason, count) =>
  confirmAction({
    title: `Requeue ${pluralize(count, 'dead letter')}?`,
    what: requeueEffects(queueName(mailboxId), reason),
    verb: `Requeue ${count}`,
    keep: 'Cancel',
    safe: true,
    run: (_, key) => applyToDeadLetters(mailboxId, 'requeue', reason, key),
  });
const discard = (mailboxId, reason, count) =>
  confirmAction({
    title: `Permanently discard ${pluralize(count, 'dead letter')}?`,
    what: [
      h`This deletes every dead letter with the reason “${reason}”, including its payload. This cannot be undone.`,
      'Their events are kept for the retention period.',
    ],
    verb: `Discard ${count}`,
    keep: 'Cancel',
    run: (_, key) => applyToDeadLetters(mailboxId, 'discard', reason, key),
  });

async function requeueOne(messageId, mailboxId) {
  const message = await find(at`messages/${messageId}`);
  confirmAction({
    title: 'Requeue this message?',
    what: requeueEffects(queueName(mailboxId), message?.reason ?? 'unknown'),
    verb: 'Requeue',
    keep: 'Cancel',
    safe: true,
    run: async (_, key) => {
      await change('POST', at`messages/${messageId}/requeue`, {}, key);
      return 'Message requeued.';
    },
  });
}
const discardOne = (messageId) =>
  confirmAction({
    title: 'Permanently discard this message?',
    what: [
      'This deletes the message and its payload. This cannot be undone.',
      'Its events are kept for the retention period.',
    ],
    verb: 'Discard',
    keep: 'Cancel',
    run: async (_, key) => {
      await change('POST', at`messages/${messageId}/discard`, {}, key);
      return 'Message discarded.';
    },
  });

async function pauseQueue(mailboxId) {
  const { name, ready, leased } = await get(at`mailboxes/${mailboxId}`);
  confirmAction({
    title: `Pause queue ${name}?`,
    what: [
      `Workers receive nothing from the queue until it is resumed. It has ${pluralize(ready, 'ready job')}.`,
      leased > 0 && `The ${pluralize(leased, 'job')} in flight can finish.`,
      'The queue still accepts new jobs. Deadlines still apply.',
    ],
    verb: 'Pause queue',
    keep: 'Cancel',
    safe: true,
    run: async (_, key) => {
      await change('POST', at`mailboxes/${mailboxId}/pause`, {}, key);
      return `Queue ${name} paused.`;
    },
  });
}

async function resumeQueue(mailboxId) {
  const { name, ready } = await get(at`mailboxes/${mailboxId}`);
  confirmAction({
    title: `Resume queue ${name}?`,
    what: [`Delivery starts again immediately. The queue has ${pluralize(ready, 'ready job')}.`],
    verb: 'Resume queue',
    keep: 'Cancel',
    safe: true,
    run: async (_, key) => {
      await change('POST', at`mailboxes/${mailboxId}/resume`, {}, key);
      return `Queue ${name} resumed.`;
    },
  });
}

export const confirmations = {
  cancelRun, forceRelease, requeue, discard, requeueOne, discardOne, pauseQueue, resumeQueue,
  ...taskActions, ...historyActions, ...questionActions, ...retryActions, ...debugActions, ...limitActions,
};
