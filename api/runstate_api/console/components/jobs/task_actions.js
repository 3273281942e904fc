// The actions that cancel and wake a task, and the buttons of the actions that the cluster would accept.
import { at, change, get } from '../../lib/api.js';
import { left } from '../../lib/clock.js';
import { h } from '../../lib/html.js';
import { taskName } from '../../lib/names.js';
import { confirmAction } from '../common/dialog.js';
import { forkButton } from './debug_actions.js';
import { retryButton } from './failed_jobs.js';
import { button } from '../common/widgets.js';

export const isUnfinished = (task) => task.state === 'PENDING' || task.state === 'RUNNING';
/** Whether the cluster would accept an action. `actions` comes from `/ops/explain`, or from a family. */
export const accepts = ({ actions }, action) => actions?.accepted.includes(action) ?? false;

/** The buttons of a task or message, by the action that each needs. */
const BUTTONS = {
  retry: ({ id }) => retryButton(id, 'prim'),
  cancel: ({ id }) => button('cancelTask', 'Cancel job…', 'danger', [id], 'work'),
  wake: ({ id }) => button('wakeTask', 'Wake…', '', [id], 'work'),
  export: ({ id }) => button('exportJob', 'Export', '', [id], 'content'),
  fork: ({ id }) => forkButton(id, 'Fork…'),
  requeue: ({ id, mailboxId }) => button('requeueOne', 'Requeue…', '', [id, mailboxId], 'work'),
  discard: ({ id }) => button('discardOne', 'Discard…', 'danger', [id], 'work'),
};

export const workButtons = (work) =>
  h`<div class="acts">${
    Object.entries(BUTTONS).map(([action, render]) => accepts(work, action) && render(work))}</div>`;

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
      task.delayedUntil ? h`It becomes ready now instead of in ${left(task.delayedUntil)}.` : 'It has no delay.',
      task.declinedBy && 'The builds that have declined it may take it again.',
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
