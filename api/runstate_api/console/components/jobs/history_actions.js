// The actions that send a message to a durable task, answer one of its waits, and retry one from a step.
import { at, change, exactNumbers, get, session } from '../../lib/api.js';
import { time } from '../../lib/clock.js';
import { canReadContent, loadContent } from '../../lib/content.js';
import { pluralize, shorten } from '../../lib/format.js';
import { loadHistory, messagesIn } from '../../lib/history.js';
import { h } from '../../lib/html.js';
import { taskName } from '../../lib/names.js';
import { confirmAction } from '../common/dialog.js';
import { gist, needsPermission, recordName } from './step_content.js';
import { isUnfinished } from './task_actions.js';
import { messageWaits, topicList } from './waits.js';
import { mut } from '../common/widgets.js';

const LISTED_MAX = 5; // open waits, or steps that a retry discards
const KEY_NAME_LENGTH = 100; // in the `by` of an answer

function checkJson(text) {
  try {
    JSON.parse(text);
    return null;
  } catch {
    return 'The data is not valid JSON. Enter a value such as {"amount": 12}, true or "some text".';
  }
}

export const checkAnswer = (text) =>
  text === 'null' ? 'An answer cannot be null, which means a timeout. Enter another value.' : checkJson(text);

/** Who answers, as the job's steps and events name them. */
export function answerer() {
  const { name } = session.whoami;
  return name ? `console (${shorten(name, KEY_NAME_LENGTH).toWellFormed()})` : 'console';
}

/** Answer one wait with a JSON text. Fails with CONFLICT unless that wait is open. */
export const sendAnswer = (taskId, step, topic, text, key) =>
  change('POST', at`tasks/${taskId}/send`, { topic, step, data: JSON.parse(text, exactNumbers), by: answerer() }, key);

/** waits: those that the page has listed. They are not read again, because a later wait can have the same topic. */
async function answerWait(taskId, waits) {
  const task = await get(at`tasks/${taskId}`);
  const choices = waits.flatMap(({ step, topics }) =>
    (topics.length ? topics : [null]).map((topic) => ({ step, topic })));
  const options = choices.map(({ step, topic }, i) => [i, `Step ${step}: ${topic ?? 'any topic'}`]);
  const checkTopic = (text, [i]) => (text || choices[i].topic ? null : 'Enter a topic.');
  confirmAction({
    title: `Answer ${taskName(task)}?`,
    what: [
      ...waits.map((wait) => h`Step ${wait.step} began to wait on ${topicList(wait)} at ${time(wait.since)}.`),
      'Only the wait below gets the answer. If it has closed, nothing is sent. An answer cannot be withdrawn.',
    ],
    fields: [
      { label: 'Wait', value: 0, options },
      { label: 'Data, as JSON', mode: 'text', check: checkAnswer },
      choices.some(({ topic }) => !topic) && { label: 'Topic, if the wait takes any', mode: 'text', check: checkTopic },
    ].filter(Boolean),
    verb: 'Send answer',
    keep: 'Cancel',
    safe: true,
    run: async ([i, text, typedTopic], key) => {
      const { step, topic } = choices[i];
      await sendAnswer(taskId, step, topic ?? typedTopic, text, key);
      return `Answered step ${step} of ${taskName(task)}.`;
    },
  });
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
  const items = steps.slice(0, LISTED_MAX).map(async (step) => h`<li>${step.number}: ${recordName(step)} ${
    canReadContent() && mut(gist(await loadContent(taskId, step.number)))}</li>`);
  const more = steps.length > LISTED_MAX && h`<li>and ${steps.length - LISTED_MAX} more</li>`;
  return h`<ul>${await Promise.all(items)}${more}</ul>${!canReadContent() && mut(needsPermission())}`;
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
      'Steps that ended before it are replayed as done, even if a discarded step has undone their work.',
    ],
    verb: 'Discard and retry',
    keep: 'Cancel',
    run: async (_, key) => {
      const { generation } = await change('POST', at`tasks/${taskId}/retry`, { fromStep }, key);
      return `Retrying ${taskName(task)} from step ${fromStep} as generation ${generation}.`;
    },
  });
}

export const historyActions = { answerWait, sendMessage, retryFromStep };
