/** Lists the history of a durable job, with or without its content. */

import { hasCode } from '../../codes.js';
import type { Space } from '../../core/session/space.js';
import type { Wire } from '../../core/transport/routes.js';
import { unpack } from '../../core/values/payloads.js';
import { readContents, type StepContent } from '../../durable/history/content.js';
import { decode, readPages } from '../../durable/history/store.js';
import { isGone, writtenBy } from '../../durable/state/builds.js';
import { stepKey } from '../../durable/step.js';
import { AuthError, DivergedError } from '../../errors.js';

/** A model call, a step or a wait of a durable job. */
export interface JobStep {
  /** Its number in the history, for `Job.retry`. Numbers have gaps. */
  number: number;
  kind: 'model' | 'step' | 'wait';
  /** The model, the step's name, the topic or the question's ID. */
  name: string;
  /**
   * `started` means that it is running or waiting, or that it was cut off. A wait is `withdrawn` if its call was
   * cancelled. A model call is `discarded` if it was paid for, but a replay does not use it.
   */
  state: 'started' | 'succeeded' | 'failed' | 'timed_out' | 'withdrawn' | 'discarded';
  /** The number of the step that called it. */
  parent: number | null;
  /** When a step or a wait started, or when a model call ended. */
  at: Date;
  /** How long it took, if it has ended. For a model call, this leaves out `waitedSeconds`. */
  seconds: number | null;
  /** How long a model call waited for its meter's limits before it was sent. */
  waitedSeconds?: number;
  /** The input tokens of a model call that reported them. */
  inputTokens: number | null;
  outputTokens: number | null;
  /** What a model call was charged in dollars, such as `'0.0004'`, if its meter has a budget. */
  cost: string | null;
  /** What it has recorded. Only with `content: true`, and unless the job's success has deleted it. */
  content?: StepContent;
  /** The `by` of a wait's answer, if it has one. */
  answeredBy?: string;
}

/** A step in a `Failure`. */
export interface StepToUndo extends JobStep {
  /** Its idempotency key, which it saw as `context().key`. */
  key: string;
  content: StepContent;
}

/** Turns the refusal of a request for bodies into advice. A key with `work` is asked for a lease's token. */
export function lacksContent(taskId: string, error: unknown): Error {
  if (!hasCode(error, 'FORBIDDEN', 'STALE_CLAIM')) return error as Error;
  return new AuthError(
    `failed to read the content of job ${taskId}: the API key lacks the permission \`content\`. Create one that has ` +
      'it, with `runstate key create --permissions work,read,content`.',
    { code: 'FORBIDDEN', status: 403 },
  );
}

/** Returns the model calls, and the steps and waits that have not been discarded. */
export async function readSteps(
  space: Space,
  taskId: string,
  content: boolean,
  signal: AbortSignal | undefined,
): Promise<JobStep[]> {
  const pages = await readPages(space, taskId, content ? { bodies: true } : {}, signal).catch((error: unknown) => {
    throw content ? lacksContent(taskId, error) : error;
  });
  const [rows, messages] = [pages.flatMap(({ records }) => records), pages.flatMap(({ messages }) => messages)];
  const contents = await readContents(rows, messages, (reference) => unpack(space, reference, { signal }));
  signal?.throwIfAborted();
  const listed = rows.filter(({ kind, state, discarded }) => state && (kind === 'model' || !discarded));
  const discarded = listed.filter((row) => row.discarded);
  if (content && listed.length > discarded.length && contents.size === 0) {
    space.session.warnOnce(
      `job ${taskId} has succeeded, and its content has been deleted. To keep that of later jobs, set or raise ` +
        "their queue's keepHistory.",
      'deleted content',
    );
  }
  if (content) for (const { number } of discarded) contents.set(number, { omitted: 'it was discarded' });
  return listed.map((row) => jobStep(row, contents.get(row.number)));
}

/**
 * Returns the steps with their keys and contents, newest first. `token` is that of the hook's job.
 *
 * Throws `DivergedError` for a step that this code does not define, because the hook would not recognize its name.
 */
export async function readStepsToUndo(
  space: Space,
  taskId: string,
  token: string | undefined,
  signal: AbortSignal,
): Promise<StepToUndo[]> {
  const pages = await readPages(space, taskId, { bodies: true, token }, signal);
  const rows = pages.flatMap(({ records }) => records).filter(({ kind }) => ['step', 'outcome', 'part'].includes(kind));
  const failures: unknown[] = []; // of the payload store, which `readContents` would only describe
  const contents = await readContents(rows, [], (reference) =>
    unpack(space, reference, { signal }).catch((error: unknown) => void failures.push(error)),
  );
  if (failures.length > 0) throw failures[0];
  const starts = rows.filter(({ kind, discarded }) => kind === 'step' && !discarded).reverse();
  return starts.map((row) => {
    const body = decode(row.body!) ?? {};
    if (isGone(row.name!, body)) throw writtenBy(unknownStep(taskId, row.name!), [body.build]);
    const key = stepKey(pages[0]!.historyId, { number: row.number, body });
    return { ...jobStep(row, undefined), content: contents.get(row.number)!, key };
  });
}

function unknownStep(taskId: string, name: string): DivergedError {
  return new DivergedError(
    `the hook must undo step '${name}' of job ${taskId}, but this worker defines no step of that name. Run the code ` +
      'that began the job. Or keep a step of that name defined, and let the hook undo it if it needs that.',
  );
}

function jobStep(row: Wire<'StepView'>, content: StepContent | undefined): JobStep {
  return {
    number: row.number,
    kind: row.kind as JobStep['kind'],
    name: row.name ?? '',
    state: row.discarded ? 'discarded' : row.state!,
    parent: row.parent ?? null,
    at: new Date(row.at),
    seconds: row.durationMs === undefined ? null : row.durationMs / 1000,
    inputTokens: row.inputTokens ?? null,
    outputTokens: row.outputTokens ?? null,
    cost: row.cost ?? null,
    ...(content && { content }),
    ...(row.answeredBy !== undefined && { answeredBy: row.answeredBy }),
    ...(row.waitedMs !== undefined && { waitedSeconds: row.waitedMs / 1000 }),
  };
}
