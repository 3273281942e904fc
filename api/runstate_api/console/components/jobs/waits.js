// What a task waits for, from its `waitsFor`: as a line in a list, and as the banners of its page.
import { time } from '../../lib/clock.js';
import { joinNames, num, pluralize } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { taskName } from '../../lib/names.js';
import { banner, button, id, link, state, to } from '../common/widgets.js';

const NAMED_MAX = 5; // waits and jobs

/** The open waits, other than those of questions. */
export const messageWaits = (task) => task.waitsFor?.messages.filter((wait) => !wait.questionId) ?? [];

/** "the answer to a question", or false if the task has no open question. */
function awaitedAnswers({ waitsFor }) {
  const { length } = waitsFor.messages.filter((wait) => wait.questionId);
  return length > 0 && (length > 1 ? `the answers to ${num(length)} questions` : 'the answer to a question');
}

/** Whether a task has freed its worker to wait. An import drops `postponed`, but leaves no attempt used. */
export const isPaused = (task) => Boolean(task.postponed || (task.waitsFor && task.delayedUntil && !task.attempt));

export function taskState(task) {
  if (isPaused(task)) return state('POSTPONED');
  return state(task.declinedBy && task.state === 'PENDING' ? 'DECLINED' : task.state);
}

/** A count of waiting tasks, which may have stopped early. */
export const waitingCount = ({ count, partial }) => `${num(count)}${partial ? '+' : ''}`;

/** The node's count of waiting tasks as a sentence. It includes those that have asked a question. */
export const waitingSentence = (waiting) =>
  waiting.count > 0 && ` ${waitingCount(waiting)} waiting for a message or an answer.`;

export const topicList = ({ topics }) =>
  topics.length ? topics.map((topic, i) => h`${i > 0 && ' or '}${id(topic)}`) : 'any topic';

export const firstFew = (items) => h`${items.slice(0, NAMED_MAX).map((item, i) => h`${i > 0 && ', '}${item}`)}${
  items.length > NAMED_MAX && ` and ${num(items.length - NAMED_MAX)} more`}`;

/** The button carries the waits that are listed beside it, and can answer no other. */
export function answerButton(task, waits = messageWaits(task).slice(0, NAMED_MAX)) {
  return button('answerWait', 'Answer…', '', [task.id, waits], 'work');
}

/** What an unfinished task waits for, or else when its delay ends or which builds have declined it. */
export function waitSummary(task) {
  const { waitsFor, delayedUntil } = task;
  if (task.declinedBy && task.state === 'PENDING' && !delayedUntil) return `by build ${joinNames(task.declinedBy)}`;
  if (!waitsFor) return delayedUntil && h`until ${time(delayedUntil)}`;
  const { tasks, groups } = waitsFor;
  const parts = messageWaits(task).map((wait) =>
    h`a message on ${topicList(wait)}${wait.until && h` until ${time(wait.until)}`}`);
  if (awaitedAnswers(task)) parts.unshift(awaitedAnswers(task));
  const jobs = groups.reduce((sum, group) => sum + group.pending, tasks.length);
  if (tasks.length || groups.length) parts.unshift(pluralize(jobs, 'job'));
  return h`waits for ${firstFew(parts)}`;
}

export function waitBanners(task) {
  const { waitsFor } = task;
  if (!waitsFor) return null;
  const answers = awaitedAnswers(task) && banner(h`<b>Waits for ${awaitedAnswers(task)}.</b>`, 'pause');
  const messages = messageWaits(task).slice(0, NAMED_MAX).map((wait) =>
    banner(h`<b>Step ${wait.step} waits for a message</b> on ${topicList(wait)}${
      wait.until ? h` until ${time(wait.until)}` : ', without a deadline'}.`, 'pause',
    answerButton(task, [wait])));
  const jobs = [
    ...waitsFor.groups.map(({ scopeId, members, pending }) =>
      h`${link(to('runs', scopeId), 'a gather')} with ${num(pending)} of ${pluralize(members, 'job')} unfinished`),
    ...waitsFor.tasks.map((other) => link(to('tasks', other.id), taskName(other))),
  ];
  return h`${answers}${messages}${
    jobs.length > 0 && banner(h`<b>Waits for other jobs:</b> ${firstFew(jobs)}.`, 'pause')}`;
}
