// The actions that export an ended job as a file, and fork it from a step.
import { at, change, exactNumbers, get, hasPermission } from '../../lib/api.js';
import { loadHistory } from '../../lib/history.js';
import { taskName } from '../../lib/names.js';
import { confirmAction, toast } from '../common/dialog.js';
import { button, to } from '../common/widgets.js';

const PAGED_LISTS = ['records', 'messages', 'subAgents'];
const ANSWERS_FIELD = {
  label: 'Answers and messages before that step',
  options: [
    ['refuse', 'Do not fork if there is one'],
    ['keep', 'Keep them, although they were meant for the original'],
  ],
};

export const forkButton = (taskId, label, step = 1) =>
  button('forkJob', label, '', [taskId, step], hasPermission('work') ? 'content' : 'work');

async function exportJob(taskId) {
  const read = (cursor) => get(at`tasks/${taskId}/export`, { cursor }, exactNumbers);
  const { nextCursor, ...file } = await read();
  for (let cursor = nextCursor; cursor; ) {
    const page = await read(cursor);
    for (const list of PAGED_LISTS) file[list].push(...page[list]);
    cursor = page.nextCursor;
  }
  const href = URL.createObjectURL(new Blob([JSON.stringify(file)], { type: 'application/json' }));
  Object.assign(document.createElement('a'), { href, download: `${taskId}.json` }).click();
  URL.revokeObjectURL(href);
  toast(`Exported ${taskName(file.job)}. The file has its input and all that it has recorded.`);
}

async function forkJob(taskId, step) {
  const task = await get(at`tasks/${taskId}`);
  const history = await loadHistory(task);
  const checkStep = (text) => (/^[1-9]\d*$/.test(text) ? null : 'Enter the number of a step.');
  confirmAction({
    title: `Fork ${taskName(task)}?`,
    what: [
      'A fork is a new job with the same input, and a copy of the steps before the one below. This job stays as it is.',
      'The current code runs the rest. It pays for those model calls, and repeats those side effects with new keys.',
    ],
    fields: [
      { label: 'From step', value: step, mode: 'numeric', check: checkStep },
      history?.messages.some((message) => message.state === 'received') && ANSWERS_FIELD,
    ].filter(Boolean),
    verb: 'Fork',
    keep: 'Cancel',
    safe: true,
    run: async ([text, answers], key) => {
      const body = { fromStep: Number(text), keepAnswers: answers === 'keep' };
      location.hash = to('tasks', (await change('POST', at`tasks/${taskId}/fork`, body, key)).id);
      return `Forked ${taskName(task)} from step ${text}.`;
    },
  });
}

export const debugActions = { exportJob, forkJob };
