// What a person can do from here, and what is asked first: its harm in words, from what is true at that moment.
import { at, change, find, get } from '../lib/api.js';
import { budgetSum, many, minor, money } from '../lib/format.js';
import { h } from '../lib/html.js';
import { queueName } from '../lib/names.js';
import { ask } from './dialog.js';

async function cancelRun(runId) {
  const { run, tasks, workers, waiting, waitingAllowances, waitingClaims } = await get(at`ops/runs/${runId}`);
  const [name, waits] = [run.name ?? run.id, waiting.length + waitingAllowances.length + waitingClaims.length];
  ask({
    title: `Cancel ${name} and its child runs?`,
    what: [
      `${many(tasks.PENDING ?? 0, 'waiting task becomes', 'waiting tasks become')} cancelled, and ${many(waits,
        'wait ends', 'waits end')}.`,
      workers.length
        ? `${many(workers.length, 'worker is', 'workers are')} not killed: they learn of it with their ` +
          'next call. What they hand back is still recorded.'
        : 'Nobody works in it now.',
      'Nothing new starts in it. This cannot be undone; its name is free for a fresh run.',
    ],
    type: name,
    verb: 'Cancel the run',
    keep: 'Keep it running',
    run: async (_, key) => {
      await change('POST', at`scopes/${runId}/cancel`, {}, key);
      return `${name} is cancelled.`;
    },
  });
}

async function cancelTask(taskId) {
  const task = await get(at`tasks/${taskId}`);
  ask({
    title: `Cancel task ${task.taskKey}?`,
    what: [
      `It is cancelled at once, also for ${task.subscribers > 1 ? `the ${
        task.subscribers} that wait` : 'whoever waits'} for its result. This cannot be undone.`,
      task.holder && `${task.holder} is not killed. Its next renewal or result is refused (STALE_CLAIM).`,
      task.requirements?.pools?.length > 0 && task.holder && 'What it holds of pools is free again.',
      task.requirements?.budgets?.length > 0 &&
        task.holder &&
        'What it reserved of budgets stays reserved until it is settled, voided, or an hour has passed.',
    ],
    verb: 'Cancel the task',
    keep: 'Leave it',
    run: async (_, key) => {
      const { state } = await change('POST', at`tasks/${taskId}/cancel`, { reason: 'cancelled in the console' }, key);
      return state === 'CANCELLED'
        ? `${task.taskKey} is cancelled.`
        : `${task.taskKey} had ended before: ${state.toLowerCase()}.`;
    },
  });
}

const forceRelease = (scopeId, key, generation, holder, next) =>
  ask({
    title: `Take claim ${key} from ${holder}?`,
    what: [
      'Its token is void at once: its next renewal or release is refused (STALE_CLAIM).',
      next
        ? `${next}, first in line, becomes the owner with generation ${generation + 1}.`
        : `The next who asks becomes the owner, with generation ${generation + 1}.`,
      `${holder} is not stopped. If it writes to a system that does not compare generations, both may write.`,
    ],
    type: key,
    verb: 'Release by force',
    keep: 'Leave it',
    run: async (_, idempotencyKey) => {
      // With the generation, a page that is old cannot take the key from the next owner.
      const body = { scopeId, generation, reason: 'released by force in the console' };
      await change('POST', at`claims/${key}/revoke`, body, idempotencyKey);
      return `${key} was taken from ${holder}.`;
    },
  });

/** Requeue or discard all that died of one cause, a bounded piece after the other. */
async function throughAll(mailboxId, deed, reason, key) {
  let [changed, skipped, cursor, piece] = [0, 0, null, 0];
  do {
    const body = { reason, ...(cursor && { cursor }) };
    const answer = await change('POST', at`mailboxes/${mailboxId}/dead/${deed}`, body, `${key}-${piece++}`);
    [changed, skipped, cursor] = [changed + answer.changed, skipped + answer.skipped, answer.nextCursor];
  } while (cursor);
  return `${many(changed, 'message')} ${deed === 'requeue' ? 'ready again' : 'discarded'}${skipped ? `; ${
    skipped} stay dead, for their run has ended or their deadline passed` : ''}.`;
}

const requeueWords = (queue, cause) => [
  `Ready again in queue ${queue}, at the end of the line, with all attempts anew.`,
  h`They were killed by “${cause}”. If the cause is still there, they come back here.`,
];
const requeue = (mailboxId, reason, count) =>
  ask({
    title: `Requeue ${many(count, 'dead message')}?`,
    what: requeueWords(queueName(mailboxId), reason),
    verb: `Requeue ${count}`,
    keep: 'Not now',
    safe: true,
    run: (_, key) => throughAll(mailboxId, 'requeue', reason, key),
  });
const discard = (mailboxId, reason, count) =>
  ask({
    title: `Discard ${many(count, 'dead message')} for good?`,
    what: [
      h`All with “${reason}” are deleted, payloads too. This cannot be undone.`,
      'Their events stay until the retention ends.',
    ],
    verb: `Discard ${count}`,
    keep: 'Keep them',
    run: (_, key) => throughAll(mailboxId, 'discard', reason, key),
  });

async function requeueOne(messageId, mailboxId) {
  const message = await find(at`messages/${messageId}`);
  ask({
    title: 'Requeue this message?',
    what: requeueWords(queueName(mailboxId), message?.reason ?? 'unknown'),
    verb: 'Requeue it',
    keep: 'Not now',
    safe: true,
    run: async (_, key) => {
      await change('POST', at`messages/${messageId}/requeue`, {}, key);
      return 'It is ready again.';
    },
  });
}
const discardOne = (messageId) =>
  ask({
    title: 'Discard this message for good?',
    what: ['It is deleted, its payload too. This cannot be undone.', 'Its events stay until the retention ends.'],
    verb: 'Discard it',
    keep: 'Keep it',
    run: async (_, key) => {
      await change('POST', at`messages/${messageId}/discard`, {}, key);
      return 'It is discarded.';
    },
  });

async function changeLimit(budgetId) {
  const budget = await get(at`budgets/${budgetId}`);
  const { name, scale, currency } = budget;
  const amount = (value) => money(value, scale, currency);
  const unit = 10n ** BigInt(12 - scale);
  const committed = (budgetSum(budget, 'spent', 'reserved') + unit - 1n) / unit;
  ask({
    title: `Change the limit of ${name}`,
    what: [
      `Now ${amount(budget.limitMinor)}. ${amount(committed)} are spent or reserved; it cannot go below that.`,
      'Tasks that wait for money start as soon as there is enough.',
    ],
    field: {
      label: `New limit in ${currency}`,
      value: money(budget.limitMinor, scale).replaceAll('\u202f', ''),
      check: (text) => {
        const value = minor(text, scale);
        if (value === null)
          return scale ? `An amount such as 600.00, with at most ${scale} digits behind the point.` : 'A whole amount.';
        return BigInt(value) < committed ? `Less than the ${amount(committed)} that are spent or reserved.` : null;
      },
    },
    verb: 'Change the limit',
    keep: 'Leave it',
    safe: true,
    run: async (text, key) => {
      const { limitMinor } = await change('PATCH', at`budgets/${budgetId}`, { limitMinor: minor(text, scale) }, key);
      return `The limit of ${name} is ${amount(limitMinor)}.`;
    },
  });
}

export const questions = { cancelRun, cancelTask, forceRelease, requeue, discard, requeueOne, discardOne, changeLimit };
