// What a task waits for, from its `waitsFor`: as a line in a list, and as the banners of its page.
import { hasPermission } from '../../lib/api.js';
import { time } from '../../lib/clock.js';
import { num, pluralize } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { taskName } from '../../lib/names.js';
import { banner, button, id, link, state, to } from '../common/widgets.js';

const NAMED_MAX = 5; // waits and jobs

export const messageWaits = (task) => task.waitsFor?.messages ?? [];

/** Whether a task has freed its worker to wait. An import drops `postponed`, but leaves no attempt used. */
export const isPaused = (task) => Boolean(task.postponed || (task.waitsFor && task.delayedUntil && !task.attempt));

export const taskState = (task) => state(isPaused(task) ? 'POSTPONED' : task.state);

/** A count of waiting tasks, which may have stopped early. */
export const waitingCount = ({ count, partial }) => `${num(count)}${partial ? '+' : ''}`;

export const topicList = ({ topics }) =>
  topics.length ? topics.map((topic, i) => h`${i > 0 && ' or '}${id(topic)}`) : 'any topic';

export const firstFew = (items) => h`${items.slice(0, NAMED_MAX).map((item, i) => h`${i > 0 && ', '}${item}`)}${
  items.length > NAMED_MAX && ` and ${num(items.length - NAMED_MAX)} more`}`;

export const answerButton = (task) => button('sendMessage', 'Answer…', '', [task.id], !hasPermission('work') && 'work');

/** What an unfinished task waits for, or else when its delay ends. */
export function waitSummary({ waitsFor, delayedUntil }) {
  if (!waitsFor) return delayedUntil && h`until ${time(delayedUntil)}`;
  const { messages, tasks, groups } = waitsFor;
  const parts = messages.map((wait) =>
    h`a message on ${topicList(wait)}${wait.until && h` until ${time(wait.until)}`}`);
  const jobs = groups.reduce((sum, group) => sum + group.pending, tasks.length);
  if (tasks.length || groups.length) parts.unshift(pluralize(jobs, 'job'));
  return h`waits for ${firstFew(parts)}`;
}

export function waitBanners({ waitsFor }) {
  if (!waitsFor) return null;
  const messages = waitsFor.messages.slice(0, NAMED_MAX).map((wait) =>
    banner(h`<b>Step ${wait.step} waits for a message</b> on ${topicList(wait)}${
      wait.until ? h` until ${time(wait.until)}` : ', without a deadline'}.`, 'pause'));
  const jobs = [
    ...waitsFor.groups.map(({ scopeId, members, pending }) =>
      h`${link(to('runs', scopeId), 'a gather')} with ${num(pending)} of ${pluralize(members, 'job')} unfinished`),
    ...waitsFor.tasks.map((task) => link(to('tasks', task.id), taskName(task))),
  ];
  return h`${messages}${jobs.length > 0 && banner(h`<b>Waits for other jobs:</b> ${firstFew(jobs)}.`, 'pause')}`;
}
