// The list of open questions, which several pages show. The query parameter `questions` is its cursor.
// Its rows move as questions close, so it cannot answer any. A dialog does, which stays with one question.
import { exactNumbers } from '../../lib/api.js';
import { ago, clock, left } from '../../lib/clock.js';
import { h } from '../../lib/html.js';
import { loadQueues, queueName, taskName } from '../../lib/names.js';
import { scan } from '../../lib/scan.js';
import { orRejected } from '../common/lists.js';
import { button, emptyState, link, mut, section, table, to } from '../common/widgets.js';
import { questionPreview } from './question_content.js';
import { awaitsRetry } from './question_dialog.js';
import { waitingCount } from './waits.js';

const PAGE = 10; // each refresh reads their content, of up to 32 KiB each
const COLUMNS = ['~Question', '~Job', '#Age', '#Deadline', '!Action'];

/** filter: at most one of scopeId, mailboxId and taskId. */
export async function loadQuestions(filter, query) {
  const selection = { ...filter, cursor: query.questions };
  const found = await orRejected(scan('questions', 'questions', selection, PAGE, { reviver: exactNumbers }));
  if (found.rows.length) await loadQueues();
  return { ...found, count: found.rows.length, partial: Boolean(found.cursor || query.questions) };
}

function row(question) {
  const [headline, fields] = questionPreview(question.data);
  return [
    question.id,
    [
      h`<b>${headline || fields}</b>${headline && fields && h`<small>${fields}</small>`}`,
      h`${link(to('tasks', question.taskId), taskName(question))} ${mut(`in ${queueName(question.mailboxId)}`)}${
        awaitsRetry(question) && h`<small>${question.taskState.toLowerCase()}, awaits a retry</small>`}`,
      ago(question.since),
      question.until ? h`in ${left(question.until)}` : '–',
      button('reviewQuestion', 'Review…', '', [question.id]),
    ],
  ];
}

/** The section is omitted if no question is open. */
export function openQuestions(questions, query) {
  const { rows, cursor, at, partial } = questions;
  if (!rows.length && !partial) return null;
  const list = rows.length
    ? table(COLUMNS, rows.map(row))
    : emptyState(cursor ? 'None so far. Later jobs have not been searched.' : 'No further questions.');
  const pager = partial && h`<p class="pager">${query.questions && button('query', 'First', '', ['questions', ''])}${
    cursor && button('query', 'Next', '', ['questions', cursor])}</p>`;
  const count = mut(h`${waitingCount(questions)}${at && h`, as of ${clock(at)}`}`);
  return section('Open questions', h`${list}${pager}`, count, 'questions');
}
