// The actions that cancel and wake a task, and the buttons that a task's state allows.
import { at, change, get, hasPermission } from '../../lib/api.js';
import { left } from '../../lib/clock.js';
import { h } from '../../lib/html.js';
import { taskName } from '../../lib/names.js';
import { confirmAction } from '../common/dialog.js';
import { retryButton } from './failed_jobs.js';
import { button } from '../common/widgets.js';

export const isUnfinished = (task) => task.state === 'PENDING' || task.state === 'RUNNING';
/** task: from `GET /tasks/{id}`, which has the input of a cancelled task only if it was kept for a retry. */
export const canRetry = (task) =>
  !task.retriedAs && (task.state === 'FAILED' || (task.state === 'CANCELLED' && 'input' in task));

export function taskButtons(task) {
  if (canRetry(task)) return retryButton(task.id, 'prim');
  if (!isUnfinished(task)) return null;
  const without = !hasPermission('work') && 'work';
  return h`<div class="acts">${button('cancelTask', 'Cancel job…', 'danger', [task.id], without)}${
    task.delayedUntil && button('wakeTask', 'Wake…', '', [task.id], without)}</div>`;
}

const alreadyEnded = (task) => `Job ${taskName(task)} had already ended: ${task.state.toLowerCase()}.`;

async function cancelTask(taskId) {
  const task = await get(at`tasks/${taskId}`);
  confirmAction({
    title: `Cancel job ${taskName(task)}?`,
    what: [
      `The job is cancelled immediately for ${
        task.subscribers > 1 ? `all ${task.subscribers} subscribers` : 'any subscriber'}. ` +
        'It keeps its input, and can be retried as a new job.',
      task.holder && `${task.holder} will not be killed. Its handler is signalled to stop, and a result is rejected.`,
      task.requirements?.pools?.length > 0 && task.holder && 'Its pool units are released.',
      task.requirements?.budgets?.length > 0 &&
        task.holder &&
        'Its budget reservations remain until they are settled or voided, or for one hour.',
      task.perPartition && task.holder && 'The next job of its partition can start before this handler has stopped.',
    ],
    verb: 'Cancel job',
    keep: 'Keep job',
    run: async (_, key) => {
      const after = await change('POST', at`tasks/${taskId}/cancel`, { reason: 'cancelled in the console' }, key);
      return after.state === 'CANCELLED' ? `Job ${taskName(task)} cancelled.` : alreadyEnded(after);
    },
  });
}

async function wakeTask(taskId) {
  const task = await get(at`tasks/${taskId}`);
  confirmAction({
    title: `Wake job ${taskName(task)}?`,
    what: [
      task.delayedUntil ? h`It becomes ready now instead of in ${left(task.delayedUntil)}.` : 'Its delay is over.',
      task.postponed && 'Its handler runs again from the start, and can pause it again.',
    ],
    verb: 'Wake job',
    keep: 'Keep waiting',
    safe: true,
    run: async (_, key) => {
      const after = await change('POST', at`tasks/${taskId}/wake`, {}, key);
      if (after.state === 'RUNNING')
        return `Job ${taskName(task)} is running. If this attempt ends with a delay, the delay is skipped.`;
      return after.state === 'PENDING' ? `Job ${taskName(task)} is ready.` : alreadyEnded(after);
    },
  });
}

export const taskActions = { cancelTask, wakeTask };
