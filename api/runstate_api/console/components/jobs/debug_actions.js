// The actions that export an ended job as a file, and fork it from a step.
import { at, change, exactNumbers, get, hasPermission, inSpace, send } from '../../lib/api.js';
import { hasStoredValues } from '../../lib/content.js';
import { loadHistory } from '../../lib/history.js';
import { h } from '../../lib/html.js';
import { taskName } from '../../lib/names.js';
import { confirmAction, openDialog, toast } from '../common/dialog.js';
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

// JavaScript sorts the keys of an object that are integers, which would change a prompt that is built from it.
// Such keys therefore have one more underscore while the file is in memory.
const parseInOrder = (text) => JSON.parse(text.replace(/([{,]\s*")(_*\d+"\s*:)/g, '$1_$2'), exactNumbers);
const stringifyInOrder = (value) => JSON.stringify(value).replace(/([{,]")_(_*\d+":)/g, '$1$2');

const adviseCommand = (task) =>
  openDialog(h`<h2 id="dlg-t">Export ${taskName(task)} with the command</h2>
<p>This job has values in a payload store, which a browser cannot read. Set <code>RUNSTATE_PAYLOAD_STORE</code> and run
<code>runstate export ${task.id} job.json</code>, or call <code>job.export()</code>.</p>
<div class="acts"><button class="btn" data-act="close" autofocus>Close</button></div>`);

async function exportJob(taskId) {
  const read = async (cursor) =>
    parseInOrder(await (await send('GET', inSpace(at`tasks/${taskId}/export`, { cursor }))).text());
  const { nextCursor, ...file } = await read();
  for (let cursor = nextCursor; cursor; ) {
    const page = await read(cursor);
    for (const list of PAGED_LISTS) file[list].push(...page[list]);
    cursor = page.nextCursor;
  }
  if (await hasStoredValues(file)) return adviseCommand(file.job);
  const text = stringifyInOrder({ ...file, payloads: {} });
  const href = URL.createObjectURL(new Blob([text], { type: 'application/json' }));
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
