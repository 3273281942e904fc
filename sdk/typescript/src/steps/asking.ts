/** The verbs of questions: a durable job calls `ask`, and any client finds its questions to answer them. */

import { type Abortable, checkCallback, checkOptions, delayMs, type Duration } from '../config/arguments.js';
import { parse } from '../core/runtime/json.js';
import { payloadText } from '../core/values/payloads.js';
import { CallTracker } from '../core/work/call-tracking.js';
import { contexts } from '../core/work/context.js';
import { interruptible } from '../core/work/regions.js';
import { fakeRoutine } from '../durable/fake-routine.js';
import type { HistoryRecord } from '../durable/history/rules.js';
import { QUESTION_BYTES_MAX } from '../durable/history/store.js';
import { type Execution, routines } from '../durable/state/routines.js';
import { runQuestion } from '../durable/waits.js';
import { ConfigError, ValidationError } from '../errors.js';
import { type Question, questionOf, withJob } from '../queues/jobs/job.js';
import { listQuestions, type QuestionsOptions, readQuestion } from '../queues/jobs/question-rows.js';
import { refuseWait } from '../runs/owners.js';
import type { Run } from '../runs/run.js';

export interface AskOptions {
  /** The maximum wait, up to 365 days. By default, there is no limit. */
  timeout?: Duration | undefined;
  /**
   * Is called with the question once that can be answered, for example to send a link. It runs as a step, with its own
   * `context().key`. If it throws, the attempt fails, and the next one calls it again.
   */
  notify?: ((question: Question) => unknown) | undefined;
}

export function ask(question: unknown, options: AskOptions): Promise<unknown> {
  return interruptible(async () => {
    const routine = routines.getStore();
    const fake = fakeRoutine();
    const { timeout = Infinity, notify } = checkOptions(options, ['timeout', 'notify'], 'ask');
    if (routine === undefined && fake === undefined) {
      throw refuseWait(
        'ask',
        'ask: only the handler of a durable job can ask a question. Define its queue with `runstate.agent`, and do ' +
          'not call this in a `once` function. In a test, use `testing.job({ answers: [...] }, fn)`.',
      );
    }
    const text = encode(question);
    const ms = timeout === Infinity ? Infinity : delayMs(timeout, 'timeout');
    checkCallback(notify, 'notify');
    const announce = notify && inOwnContext(notify);
    if (routine === undefined) {
      return fake!.ask(text, ms, announce && ((fields, key) => announce(withJob(fields, refuseFakeJob), key)));
    }
    const announceRecorded =
      announce &&
      ((start: HistoryRecord, key: string) => announce(recordedQuestion(routine.execution, start, parse(text)), key));
    return (await runQuestion(routine, parse(text), ms, announceRecorded))?.data ?? null;
  });
}

/** Returns the question as JSON text, which later changes to the original do not affect. */
function encode(question: unknown): string {
  if (question === undefined || question === null) {
    throw new ConfigError(`question: must not be ${question}; pass what the person should see, such as a string`);
  }
  const text = payloadText(question, 'question');
  const bytes = Buffer.byteLength(text);
  if (bytes <= QUESTION_BYTES_MAX) return text;
  throw new ValidationError(
    `ask: the question has ${bytes} bytes as JSON, and the limit is ${QUESTION_BYTES_MAX}. Store the rest elsewhere ` +
      'in a step, and ask with a link to it.',
  );
}

/** Returns a function that calls `notify` in the caller's context, but with another key. */
function inOwnContext(notify: (question: Question) => unknown): (question: Question, key: string) => Promise<unknown> {
  const outer = contexts.getStore()!;
  return (question, key) => {
    const call = new CallTracker();
    const frame = { context: { ...outer.context, key }, call, outer };
    return contexts.run(frame, () => call.invoke(notify, undefined, [question]));
  };
}

function refuseFakeJob(): never {
  throw new ConfigError('the question has no job, because it comes from `testing.job`. Pass answers to that instead.');
}

/** Builds the question without a request, because a worker's API key may lack the permission `read`. */
function recordedQuestion({ job, store }: Execution, { name, number, body }: HistoryRecord, data: unknown): Question {
  const { message, mailboxId } = job.delivery;
  const timestamp = (seconds: unknown): string => new Date(1000 * (seconds as number)).toISOString();
  const row = {
    id: name!,
    data,
    state: 'open' as const,
    taskId: message.taskId!,
    mailboxId,
    label: message.label ?? message.taskKey!,
    step: number,
    since: timestamp(body.askedAt),
    until: body.until === null ? null : timestamp(body.until),
  };
  // A retry of the job must give the same argument to a step in `notify`.
  return questionOf(job.space, row, store.jobId);
}

export async function findQuestion(run: Run, id: string, options: Abortable): Promise<Question> {
  const { signal } = checkOptions(options, ['signal'], 'question');
  const space = run.space.pin();
  return questionOf(space, await readQuestion(space, id, (await run.info(signal)).id, signal));
}

export async function questionsInRun(run: Run, options: QuestionsOptions): Promise<Question[]> {
  const space = run.space.pin();
  const rows = await listQuestions(space, options, async (signal) => ({ scopeId: (await run.info(signal)).id }));
  return rows.map((row) => questionOf(space, row));
}
