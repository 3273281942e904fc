// The actions that send a message to a durable task, and retry one from a step.
import { at, change, exactNumbers, get } from '../../lib/api.js';
import { canReadContent, loadContent } from '../../lib/content.js';
import { pluralize } from '../../lib/format.js';
import { loadHistory, messagesIn } from '../../lib/history.js';
import { h } from '../../lib/html.js';
import { taskName } from '../../lib/names.js';
import { confirmAction } from '../common/dialog.js';
import { gist, NEEDS_PERMISSION } from './step_content.js';
import { isUnfinished } from './task_actions.js';
import { messageWaits, topicList } from './waits.js';
import { id, mut } from '../common/widgets.js';

const LISTED_MAX = 5; // open waits, or steps that a retry discards

function checkJson(text) {
  try {
    JSON.parse(text);
    return null;
  } catch {
    return 'The data is not valid JSON. Enter a value such as {"amount": 12}, true or "some text".';
  }
}

async function sendMessage(taskId) {
  const task = await get(at`tasks/${taskId}`);
  const waits = messageWaits(task).slice(0, LISTED_MAX);
  const [suggested, ...others] = waits.flatMap((wait) => wait.topics);
  confirmAction({
    title: `Send a message to ${taskName(task)}?`,
    what: [
      ...waits.map((wait) => others.length > 0 && h`Step ${wait.step} takes a message on ${topicList(wait)}.`),
      isUnfinished(task)
        ? 'If the job waits on this topic, it resumes.'
        : 'The job has ended, and keeps the message for its retry.',
      'Its handler gets the message when it receives on this topic. A message cannot be withdrawn.',
    ],
    fields: [
      { label: 'Topic', value: suggested, mode: 'text', check: (text) => (text ? null : 'Enter a topic.') },
      { label: 'Data, as JSON', mode: 'text', check: checkJson },
    ],
    verb: 'Send message',
    keep: 'Cancel',
    safe: true,
    run: async ([topic, text], key) => {
      await change('POST', at`tasks/${taskId}/send`, { topic, data: JSON.parse(text, exactNumbers) }, key);
      return `Message sent on “${topic}”.`;
    },
  });
}

/** The first of the steps that a retry discards, each with a line of its content. */
async function discardedList(taskId, steps) {
  const items = steps.slice(0, LISTED_MAX).map(async ({ number, kind, name }) => h`<li>${number}: ${mut(kind)} ${
    id(name)} ${canReadContent() && mut(gist(await loadContent(taskId, number)))}</li>`);
  const more = steps.length > LISTED_MAX && h`<li>and ${steps.length - LISTED_MAX} more</li>`;
  return h`<ul>${await Promise.all(items)}${more}</ul>${!canReadContent() && mut(NEEDS_PERMISSION)}`;
}

async function retryFromStep(taskId, fromStep) {
  const task = await get(at`tasks/${taskId}`);
  const history = await loadHistory(task);
  const steps = history.records.filter((record) => record.number >= fromStep && !record.discarded);
  confirmAction({
    title: `Retry ${taskName(task)} from step ${fromStep}?`,
    what: [
      h`This discards ${pluralize(steps.length, 'step')}, from step ${fromStep} on, and ${
        pluralize(messagesIn(history, 'pending').length, 'pending message')}. This cannot be undone.${
        await discardedList(taskId, steps)}`,
      'The retry pays for those model calls again, repeats those steps’ side effects with new keys, and needs new ' +
        'messages for those waits.',
      'Steps that ended before it are replayed from the history.',
    ],
    verb: 'Discard and retry',
    keep: 'Cancel',
    run: async (_, key) => {
      const { generation } = await change('POST', at`tasks/${taskId}/retry`, { fromStep }, key);
      return `Retrying ${taskName(task)} from step ${fromStep} as generation ${generation}.`;
    },
  });
}

export const historyActions = { sendMessage, retryFromStep };
