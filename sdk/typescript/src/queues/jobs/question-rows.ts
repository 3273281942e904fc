/** The data of a question that a durable job has asked, and the requests that read questions. */

import { type Abortable, checkCount, checkOptions, show } from '../../config/arguments.js';
import type { Space } from '../../core/session/space.js';
import type { Wire } from '../../core/transport/routes.js';
import { NotFoundError } from '../../errors.js';

const PAGE_SIZE = 500;
const ID = /^[\w-]{1,64}$/;

/** A question as the HTTP API returns it. */
export type QuestionRow = Wire<'QuestionView'>;

export interface QuestionsOptions extends Abortable {
  /** The maximum number of questions. By default, all are returned. */
  limit?: number | undefined;
}

export interface AnswerOptions extends Abortable {
  /** Who has answered, in up to 256 characters. The job's steps and the console show it. */
  by?: string | undefined;
}

/** Returns a question of a run or its descendants. */
export async function readQuestion(
  space: Space,
  id: string,
  scopeId: string,
  signal: AbortSignal | undefined,
): Promise<QuestionRow> {
  // The ID often comes from a URL, whose handler should need to catch only one error.
  if (typeof id !== 'string' || !ID.test(id)) {
    throw new NotFoundError(`question ${show(id)} not found, because it is not a question's ID`, { status: 404 });
  }
  return space.call('GET /questions/{questionId}', { params: { questionId: id }, query: { scopeId }, signal });
}

/** Returns the first open questions that match the filters of the HTTP API, which `select` returns. */
export async function listQuestions(
  space: Space,
  options: QuestionsOptions,
  select: (signal: AbortSignal | undefined) => Promise<{ scopeId?: string; mailboxId?: string; taskId?: string }>,
): Promise<QuestionRow[]> {
  const { limit, signal } = checkOptions(options, ['limit', 'signal'], 'questions');
  const wanted = limit === undefined ? Infinity : checkCount(limit, 'limit');
  const filters = await select(signal);
  const found: QuestionRow[] = [];
  let cursor: string | undefined;
  do {
    const query = { ...filters, limit: Math.min(wanted - found.length, PAGE_SIZE), cursor };
    const page = await space.call('GET /questions', { query, signal });
    found.push(...page.questions);
    cursor = page.nextCursor ?? undefined;
  } while (cursor !== undefined && found.length < wanted);
  return found;
}
