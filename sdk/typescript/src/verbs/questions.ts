/** The data of a question that a durable job has asked, and the requests that read questions. */

import { type Abortable, checkCount, checkOptions, show } from '../arguments.js';
import { NotFoundError } from '../errors.js';
import type { Space } from '../session/space.js';
import type { Wire } from '../transport/routes.js';

const PAGE_SIZE = 500;
const ID = /^[\w-]{1,64}$/;

/** A question as the HTTP API returns it. */
export type QuestionRow = Wire<'QuestionView'>;

/** The enumerable properties of a question. They are JSON, so its times are strings. */
export interface QuestionFields<Data = unknown> {
  /** Its ID, which is safe in a URL. It stays the same through retries, a backup and an export. */
  readonly id: string;
  /** What was asked. Treat it as untrusted. It is `null` once the job's content has been deleted. */
  readonly data: Data;
  /**
   * `open` while it takes an answer. `withdrawn` means that its call was cancelled, or that its step has ended or was
   * discarded. `ended` means that its job has ended.
   */
  readonly state: 'open' | 'answered' | 'expired' | 'withdrawn' | 'ended';
  /** The ID of the job that has asked it. */
  readonly jobId: string;
  /** That job's label, or a short form of its input. */
  readonly label: string;
  /** Its number in `Job.steps`. */
  readonly step: number;
  /** When it was asked, in RFC 3339. */
  readonly since: string;
  /** Its deadline, in RFC 3339. */
  readonly until: string | null;
  /** The `by` of its answer. */
  readonly answeredBy: string | null;
}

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
