// The dialog in which a person reads one question and answers it. It follows the question's state while it is open.
import { at, exactNumbers, find, get, hasPermission, newIdempotencyKey } from '../../lib/api.js';
import { ago, time } from '../../lib/clock.js';
import { h, set } from '../../lib/html.js';
import { queueName, taskName } from '../../lib/names.js';
import { expireScans } from '../../lib/scan.js';
import { closeDialog, dialogOpen, failureText, openDialog, toast } from '../common/dialog.js';
import { banner, emptyState } from '../common/widgets.js';
import { answerer, checkAnswer, sendAnswer } from './history_actions.js';
import { questionContent } from './question_content.js';
import { isUnfinished } from './task_actions.js';

const POLL_MS = 3000;
const ARMING_MS = 500; // so that a double tap on the button that opens the dialog cannot answer

const CLOSED = {
  answered: ({ answeredBy }) => h`It already has an answer${answeredBy && h`, by <span>${answeredBy}</span>`}.`,
  expired: ({ until }) => h`It expired at ${time(until)}.`,
  withdrawn: () =>
    'The job no longer waits for it, because its call was cancelled, its step has ended or a retry has discarded it.',
  ended: () => 'Its job has ended.',
  deleted: () => 'Its job has been deleted.',
};

/** Whether an open question's answer is read only if its job, or one above it, is retried. */
export const awaitsRetry = (question) => !isUnfinished({ state: question.taskState });

function status(question) {
  if (question.state !== 'open')
    return banner(h`<b>This question is closed.</b> ${CLOSED[question.state]?.(question)}`);
  const what = question.taskState === 'FAILED' ? 'The job has failed.' : 'The job was cancelled by its gather.';
  return awaitsRetry(question) && banner(h`<b>${what}</b> Your answer is kept for its retry.`, 'pause');
}

function note(isEdited) {
  if (!hasPermission('work')) return 'To answer, sign in with an API key that has the work permission.';
  if (isEdited) return 'To approve or reject, clear your other answer.';
  return `Approve sends true and Reject sends false, as “${answerer()}”.`;
}

/** isEdited: another answer has been typed. A click on Approve would drop that edit, and approve the original. */
function controls(question, { isBusy, isEdited, error }) {
  const offIf = (condition) => hasPermission('work')
    ? (condition || isBusy || question.state !== 'open') && 'disabled'
    : h`disabled title="Requires an API key with the work permission"`;
  const off = offIf(isEdited);
  return h`<div role="status">${status(question)}</div>
<details><summary>Other answer</summary><div class="other"><textarea class="id" rows="2" aria-label="Answer, as JSON"
  placeholder="JSON, such as {&quot;amount&quot;: 12}" autocapitalize="off" autocorrect="off"
  spellcheck="false"></textarea><button class="btn" data-answer="" ${offIf(false)}>Send</button></div></details>
<p class="badt" role="alert">${error}</p><p class="note">${note(isEdited)}</p>
<div class="acts"><button class="btn" data-act="close">Close</button><button class="btn" data-answer="false"
  ${off}>Reject</button><button class="btn prim" data-answer="true" ${off}>Approve</button></div>`;
}

async function reviewQuestion(questionId) {
  const path = at`questions/${questionId}`;
  let question = await get(path, {}, exactNumbers);
  if (dialogOpen()) return; // a slow response must not replace the question that is being read
  const { label, mailboxId, since, until, data } = question;
  openDialog(h`<div class="question"><div class="reading" tabindex="0" autofocus><h2 id="dlg-t">Question from ${
    taskName({ label })}</h2><p class="mut">Asked ${ago(since)} ago, in queue <span>${queueName(mailboxId)}</span>. ${
    until ? h`Deadline: ${time(until)}.` : 'No deadline.'}</p>${
    data === undefined ? emptyState('Its content has been deleted.') : questionContent(data)
  }</div><footer></footer></div>`);
  const footer = document.querySelector('#dlg footer');
  const isShown = () => dialogOpen() && footer.isConnected;
  const keys = new Map(); // the idempotency key of each answer whose outcome is unknown
  let isBusy = true;
  let error = null;
  const typed = () => footer.querySelector('textarea')?.value.trim() ?? '';
  const draw = () => set(footer, controls(question, { isBusy, isEdited: typed() !== '', error }));

  async function reload() {
    try {
      question = (await find(path)) ?? { ...question, state: 'deleted' };
    } catch {
      // The page reports a lost connection, and the cluster refuses an answer to a closed question.
    }
    if (question.state !== 'open') expireScans();
  }

  async function answer(text) {
    keys.set(text, keys.get(text) ?? newIdempotencyKey());
    try {
      await sendAnswer(question.taskId, question.step, question.id, text, keys.get(text));
      const what = { true: 'Approved', false: 'Rejected' }[text] ?? 'Answered';
      const kept = awaitsRetry(question) ? ' The answer is kept for its retry.' : '';
      toast(`${what} the question from ${taskName(question)}.${kept}`);
      if (isShown()) closeDialog('done');
    } catch (failure) {
      error = failureText(failure);
      if (failure.status < 500) {
        keys.delete(text);
        await reload();
        if (question.state !== 'open') error = 'Your answer was not sent, because the question had closed.';
      }
      if (!isShown()) toast(`Question from ${taskName(question)}: ${error}`);
    }
  }

  footer.addEventListener('click', async ({ target }) => {
    if (!('answer' in target.dataset)) return;
    const text = target.dataset.answer || typed();
    error = checkAnswer(text);
    isBusy = !error;
    draw();
    if (isBusy) await answer(text);
    isBusy = false;
    draw();
  });
  footer.addEventListener('input', draw);
  draw();
  setTimeout(() => {
    isBusy = false;
    draw();
  }, ARMING_MS);
  setTimeout(async function poll() {
    if (!isShown()) return;
    if (!isBusy && !document.hidden) await reload().then(draw);
    setTimeout(poll, POLL_MS);
  }, POLL_MS);
}

export const questionActions = { reviewQuestion };
