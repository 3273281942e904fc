/**
 * Handles for jobs that were sent to a queue and for their questions, and the errors of jobs that end without a result.
 *
 * A retry creates a new task, the job's next generation, and links the failed one to it. A handle follows those links.
 */

import {
  type Abortable,
  checkCount,
  checkFlag,
  checkName,
  checkOptions,
  type Duration,
  show,
  timeoutMs,
} from '../../config/arguments.js';
import type { ResourceRef } from '../../core/resources/lookup.js';
import { now } from '../../core/runtime/clock.js';
import { retryWhileBusy } from '../../core/session/batch.js';
import { isSameSpace, type Space } from '../../core/session/space.js';
import { isReference, pack, type Packed, unescaped, unpack } from '../../core/values/payloads.js';
import { waiting } from '../../core/waits/deadlocks.js';
import { retryTransient, type Wait } from '../../core/waits/long-poll.js';
import {
  isOldFailure,
  isUnfinished,
  receiveFailure,
  reopen,
  type Task,
  waitForTask,
  waitForUndo,
} from '../../core/waits/tasks.js';
import { isOwnSignal, noteRefusal } from '../../core/work/context.js';
import { callingJob, currentJob, duringAttempt, waitingForQueue } from '../../core/work/job-context.js';
import { interruptible } from '../../core/work/regions.js';
import { writePrepared } from '../../durable/engine/stored-values.js';
import { assemble, write } from '../../durable/history/job-file.js';
import { watchingOwnTimer } from '../../durable/other-jobs/job-waits.js';
import { type Child, endingOf } from '../../durable/other-jobs/recorded-call.js';
import { type JobWait, routines } from '../../durable/state/routines.js';
import type { QuestionFields } from '../../durable/waits.js';
import {
  ConfigError,
  ConflictError,
  type ErrorFields,
  NotFoundError,
  RunstateError,
  StoppedError,
  TimeoutError,
} from '../../errors.js';
import { checkAfter, type EventsOptions, type RunEvent } from '../../runs/events.js';
import { sendAsStep } from '../../runs/implicit-steps.js';
import { usedRun } from '../../runs/run.js';
import {
  checkCursor,
  type Extra,
  EXTRAS,
  extrasOf,
  iterate,
  type Piece,
  type StreamOptions,
  Subscription,
} from '../../streams/subscriptions.js';
import { failureText, jobStatus, type JobStatus, nextJobPage, positionAfter } from './job-status.js';
import { type JobStep, readSteps } from './job-steps.js';
import { type AnswerOptions, listQuestions, type QuestionRow, type QuestionsOptions } from './question-rows.js';
import type { Within } from './within.js';

export interface ForkOptions extends Abortable {
  /** The `number` of the first of the job's `steps` to run again. */
  fromStep: number;
  /**
   * Whether the new job may reuse the messages and answers from before that step, although an approval was given for
   * what the original did.
   */
  keepAnswers?: boolean | undefined;
}

export interface StepsOptions extends Abortable {
  /** Whether to add each one's reply, result, error or message. This needs the permission `content`. */
  content?: boolean | undefined;
}

export interface ResultOptions extends Abortable {
  /** The maximum wait. By default, there is no limit. */
  timeout?: Duration | undefined;
}

export interface RetryJobOptions extends Abortable {
  /**
   * The `number` of one of a durable job's `steps`. It and all later ones are discarded, so they run again with new keys.
   * Pending messages are discarded too.
   */
  fromStep?: number | undefined;
}

export interface SendMessageOptions extends Abortable {
  /** Deduplicates messages: a later one with the same topic and key is ignored. */
  key?: string | undefined;
}

/**
 * A question from `ask`, as it was when it was read.
 *
 * `job` and `answer` are not enumerable, so a question can be a step's argument or a web server's response. A copy lacks
 * them.
 */
export interface Question<Data = unknown> extends QuestionFields<Data> {
  /** The handle of the job that has asked it. */
  readonly job: Job;
  /**
   * Answers the question. If this resolves, `ask` returns `data`. A job that has failed keeps the answer for its retry.
   *
   * @param data Any JSON except `null`, which `ask` returns at a timeout. Over 64 KiB, it needs a payload store.
   * @throws ConflictError The question is no longer open. `details.reason` has its state.
   */
  answer(data: unknown, options?: AnswerOptions): Promise<void>;
}

/** A job that was sent to a queue. Producers that send the same input in the same run get the same job. */
export class Job<R = unknown> {
  /** The ID of the job's task. It changes when the handle finds that the job was retried. */
  id: string;
  readonly #firstId: string;
  readonly #space: Space;
  /** A name, until the job is known to be in that queue. */
  #queue: ResourceRef;
  /** The generation that `send` found failed, so that its error is from an earlier run. */
  readonly #failedId: string | undefined;
  readonly #within: Within | undefined;

  /** @internal */
  constructor(space: Space, id: string, queue: ResourceRef, hadFailed = false, within?: Within) {
    this.#within = within;
    this.#failedId = hadFailed ? id : undefined;
    this.#space = space;
    this.id = id;
    this.#firstId = id;
    this.#queue = queue;
  }

  /**
   * Waits for the job to end, and returns its handler's result. After a retry, it waits for the new generation.
   *
   * A timeout or an abort does not cancel the job. In a handler, the wait ends with the attempt. If the handler's own job
   * was retried, a failed job from before that retry runs again. A durable job records how the job ended or that the
   * wait timed out, so a replay sees the same.
   *
   * @throws TaskFailedError The job failed, expired or was cancelled.
   * @throws StoppedError The run ended before the job did.
   * @throws TimeoutError The job did not end within `timeout`.
   * @throws NotFoundError The job has been purged. A `ttl` purges it 15 minutes after it has passed.
   */
  async result(options: ResultOptions = {}): Promise<R> {
    const { timeout, signal } = checkOptions(options, ['timeout', 'signal'], 'result');
    const ms = timeoutMs(timeout);
    const until = now() + ms;
    const space = this.#space;
    const abortable = isOwnSignal(signal);
    const caller = callingJob(space);
    const retriedAt = caller?.retriedAt;
    const timedOut = (): TimeoutError =>
      new TimeoutError(
        `job ${this.id} has not ended within ${ms / 1000} s and was not cancelled. ` +
          `Check that a worker serves its queue in its run or an ancestor; \`runstate explain ${this.id}\` shows ` +
          'what else it waits for. Then wait again or raise timeout.',
      );
    let awaitedId: string | undefined; // once the call has had to wait for a failure hook
    const latest = async (wait: Wait, observer?: JobWait): Promise<Task> => {
      const waitFor = (taskId: string): void => {
        awaitedId = taskId;
        if (observer) observer.targets = [{ taskId }];
      };
      const task = await this.#latest(wait);
      if (caller === undefined) return task;
      const reopened = isOldFailure(task, retriedAt) ? await reopen(space, task.id, { retriedAt }, wait) : {};
      const { undo } = reopened;
      const successorId = undo ? undefined : (reopened.successorId ?? (await receiveFailure(space, task, wait)));
      if (undo) {
        if (now() >= (wait.until ?? Infinity)) return { ...task, state: 'PENDING' };
        waitFor(undo.hookId ?? task.id);
        await waitForUndo(space, undo, wait);
      } else if (successorId === undefined) return task;
      this.id = successorId ?? this.id;
      if (awaitedId !== undefined) waitFor(this.id);
      return latest(wait, observer);
    };
    const follow = async (signal: AbortSignal | undefined, observer?: JobWait): Promise<Task> => {
      const wait = {
        target: () => ({ taskId: awaitedId ?? this.id }),
        until: observer?.expiresAt ?? until,
        signal,
        abortable,
        observer,
      };
      const untilEnded = async (signal: AbortSignal | undefined): Promise<Task> => {
        const task = await latest({ until: wait.until, signal, isForJob: true }, observer);
        if (isUnfinished(task) && !observer) throw timedOut(); // here, so that it names a suspected deadlock
        return task;
      };
      const mailboxId = await retryTransient(space, () => this.#mailboxId(signal), wait);
      return waitingForQueue(mailboxId, () => waiting(space, wait, untilEnded));
    };
    const routine = routines.getStore();
    const followDurably = async (signal: AbortSignal | undefined): Promise<Task> => {
      const read = (signal: AbortSignal | undefined): Promise<Task> =>
        this.#mailboxId(signal).then(() => latest({ until: now(), signal }));
      const latestId = this.id;
      const child: Child = {
        space,
        id: this.#firstId,
        latestId,
        mailboxId: 'id' in this.#queue ? this.#queue.id : undefined,
        read: (signal) => retryTransient(space, () => read(signal), { until, signal }),
        poll: (wait, signal) => follow(signal, wait),
        refusalOf: inheritedRefusal,
        check: this.#within && (() => this.#within!.checkReplay(latestId)),
      };
      const task = await endingOf(routine!, child, ms, signal);
      this.id = task?.id ?? latestId; // as in a replay
      if (task === undefined) throw timedOut();
      return task;
    };
    const ending = (): Promise<Task> => duringAttempt(signal, routine ? followDurably : follow, true);
    const task = await interruptible(() => watchingOwnTimer(signal, ending()));
    if (task.state === 'SUCCEEDED') {
      if (!isReference(task.outcome)) return unescaped(task.outcome) as R;
      if (routine) return routine.execution.store.storedValue(task.outcome) as R;
      return (await unpack(space, task.outcome, { signal })) as R;
    }
    const refusal = routine ? undefined : inheritedRefusal(task);
    if (refusal) noteRefusal(refusal, { isCap: true });
    const error = await jobError(space, task, signal, this.#within);
    // A durable job's replay does not send again, and must get the same error.
    if (task.id === this.#failedId && !routine) {
      error.cause = new Error(
        'This failure is from an earlier run of the job. Sending the same input has not run it again, even if its code ' +
          `has changed. To do so, call \`error.job.retry()\` or run \`runstate retry ${task.id}\`.`,
      );
    }
    throw error;
  }

  /**
   * Runs a failed or cancelled job again, as a new generation with all its attempts, and returns this handle.
   *
   * Nothing changes if the job is waiting or running, for example because another process has retried it. A job of a
   * `gather` call runs again in the run that made the call. A durable job resumes from its history.
   *
   * @throws ConflictError The job succeeded or expired, was cancelled by its `gather`, or its run has ended. With
   * `fromStep`, also if it has not ended.
   */
  async retry(options: RetryJobOptions = {}): Promise<this> {
    const space = this.#space;
    const { fromStep, signal } = checkOptions(options, ['fromStep', 'signal'], 'retry');
    if (fromStep !== undefined) checkCount(fromStep, 'fromStep', 0);
    const task = await this.#current(signal);
    if (isUnfinished(task) && fromStep === undefined) return this;
    const params = { taskId: task.id };
    const retried = await retryWhileBusy(
      space,
      (options) => space.call('POST /tasks/{taskId}/retry', { params, body: { fromStep }, ...options }),
      signal,
    );
    this.id = retried.taskId;
    return this;
  }

  /**
   * Runs the rest of an ended job again, as a new job, and returns that job's handle. This job is unchanged.
   *
   * The new job replays the history before a step. It runs the rest with new keys, so those effects happen again. This
   * needs the permission `content`, and `keepHistory` if the job has succeeded.
   *
   * @throws ConflictError The job has not ended, its content is gone, or a hook has undone its steps. If the fork would
   * keep an answer, `details.reason` is `'keeps_answer'`.
   */
  async fork(options: ForkOptions): Promise<Job<R>> {
    const {
      fromStep,
      keepAnswers = false,
      signal,
    } = checkOptions(options, ['fromStep', 'keepAnswers', 'signal'], 'fork');
    const body = { fromStep: checkCount(fromStep, 'fromStep'), keepAnswers: checkFlag(keepAnswers, 'keepAnswers') };
    const request = async (idempotencyKey?: string): Promise<[string, string]> => {
      const params = { taskId: (await this.#current(signal)).id };
      const fork = await this.#space.call('POST /tasks/{taskId}/fork', { params, body, idempotencyKey, signal });
      return [fork.id, fork.mailboxId];
    };
    const [id, mailboxId] = await sendAsStep('fork', body, request, this.#firstId);
    return new Job(this.#space, id, { id: mailboxId });
  }

  /**
   * Returns an ended job as JSON data: its input, its result, its history and the results of its sub-agents.
   *
   * This needs the permission `content`, and `keepHistory` if the job has succeeded.
   *
   * @param path A file to which the data is also written.
   * @throws ConflictError The job has not ended, or its content is gone.
   * @throws ConfigError The job has values in a payload store, and this client has none.
   */
  async export(path?: string, options: Abortable = {}): Promise<Record<string, unknown>> {
    const space = this.#space;
    const { signal } = checkOptions(options, ['signal'], 'export');
    const params = { taskId: (await this.#current(signal)).id };
    const pages = [];
    let cursor: string | undefined;
    do {
      const page = await space.call('GET /tasks/{taskId}/export', { params, query: { cursor }, signal });
      pages.push(page);
      cursor = page.nextCursor ?? undefined;
    } while (cursor !== undefined);
    const file = await assemble(pages, (reference) => unpack(space, reference, { signal }));
    if (path !== undefined) await write(file, path);
    return file;
  }

  /**
   * Sends a message to a durable job, which ends its `receive` on that topic.
   *
   * The message is kept until it is received, also through a failure and a plain retry.
   *
   * @param data Any JSON except `null`, which `receive` returns at a timeout. Over 64 KiB, it needs a payload store.
   * @throws ConflictError The job has succeeded, or has ended and cannot be retried.
   * @throws ResourceExhaustedError The job has 1,000 pending messages.
   */
  async send(topic: string, data: unknown, options: SendMessageOptions = {}): Promise<void> {
    const { key, signal } = checkOptions(options, ['key', 'signal'], 'send');
    if (key !== undefined) checkName(key, 'key');
    return this.#send(topic, data, { key }, signal);
  }

  /**
   * Sends a message only if the job can still read it, and returns whether it took it.
   *
   * Unlike `send`, this keeps no message for the retry of a job that has ended. A job that has taken a message can still
   * fail or be cancelled before it reads it. If its handler returns without reading it, the job fails, so give the last
   * `receive` the option `close`. A durable job records the answer, so a replay gets the same.
   *
   * A `key` makes the call safe to repeat. If the topic has had a message with that key, nothing is sent. The answer is
   * then `true` if the job can still read that message, or has read it and has not been deleted.
   *
   * @param data As for `send`.
   * @returns `false` if the job has ended or was deleted, its run has ended, or it has closed the topic.
   * @throws NotFoundError The job belongs to another queue, or is not found in the run of `within`.
   * @throws ResourceExhaustedError The job has 1,000 pending messages.
   *
   * @example
   * if (!(await job.offer('follow-up', message, { key: messageId }))) job = await answer.send(message);
   */
  async offer(topic: string, data: unknown, options: SendMessageOptions = {}): Promise<boolean> {
    const space = this.#space;
    const { key, signal } = checkOptions(options, ['key', 'signal'], 'offer');
    if (key !== undefined) checkName(key, 'key');
    const packed = packMessage(space, topic, data, 'receive');
    const offer = async (defaultKey?: string): Promise<boolean> => {
      if (this.#within) await this.#mailboxId(signal); // here, a deleted job must not differ from another run's
      await writePrepared(space, packed.sent, signal);
      const queue = 'name' in this.#queue ? this.#queue.name : undefined;
      const body = { topic, data: packed.sent, key: key ?? defaultKey, queue, offer: true };
      try {
        await space.call('POST /tasks/{taskId}/send', { params: { taskId: this.id }, body, signal });
        return true;
      } catch (error) {
        if (error instanceof NotFoundError && !('otherQueue' in error.details)) return false;
        if (error instanceof ConflictError && 'reason' in error.details) return false; // it has ended, or closed the topic
        throw error;
      }
    };
    return sendAsStep(`offer:${topic}`, { topic, data: packed.data, key }, offer, this.#firstId);
  }

  /**
   * Sends a message that only the wait with the number `step` can receive.
   *
   * @internal
   */
  static async answer(job: Job, topic: string, step: number, data: unknown, options: AnswerOptions): Promise<void> {
    const { by, signal } = checkOptions(options, ['by', 'signal'], 'answer');
    if (by !== undefined) checkName(by, 'by');
    return job.#send(topic, data, { step, by }, signal);
  }

  async #send(
    topic: string,
    data: unknown,
    fields: { key?: string; step?: number; by?: string },
    signal: AbortSignal | undefined,
  ): Promise<void> {
    const space = this.#space;
    const isAnswer = fields.step !== undefined;
    const packed = packMessage(space, topic, data, isAnswer ? 'a wait' : 'receive');
    const message = { topic, data: packed.data, ...fields };
    const send = async (defaultKey?: string): Promise<void> => {
      await this.#mailboxId(signal);
      await writePrepared(space, packed.sent, signal);
      const body = { ...message, data: packed.sent, key: fields.key ?? defaultKey };
      const sent = await space.call('POST /tasks/{taskId}/send', { params: { taskId: this.id }, body, signal });
      if (sent.discarded) {
        space.session.warn(
          `job ${this.id} will not receive this message on '${topic}': a retry from a step has discarded the earlier ` +
            'one with its key. To deliver it again, send it with a new key.',
        );
      }
    };
    await sendAsStep(`message:${topic}`, message, send, this.#firstId);
  }

  /**
   * Returns the open questions of the job and of the jobs below it, oldest job first.
   *
   * @throws NotFoundError The job is not in the run of `within`, or else of an enclosing `use`, or in its child runs.
   * @throws AuthError The API key lacks the permission `read`.
   */
  async questions<Data = unknown>(options: QuestionsOptions = {}): Promise<Question<Data>[]> {
    const space = this.#space;
    const run = usedRun.getStore();
    const rows = await listQuestions(space, options, async (signal) => {
      await this.#mailboxId(signal);
      if (this.#within) return { taskId: this.id, scopeId: this.#within.runId };
      const scopeId = run && isSameSpace(run.space, space) ? (await run.info(signal)).id : undefined;
      return { taskId: this.id, scopeId };
    });
    return rows.map((row) => questionOf(space, row, row.taskId, this.#within) as Question<Data>);
  }

  /**
   * Returns the model calls, steps and waits in a durable job's history, oldest first.
   *
   * Of those that a failure or `retry({ fromStep })` has discarded, it lists the model calls, which were paid for.
   */
  async steps(options: StepsOptions = {}): Promise<JobStep[]> {
    const { content = false, signal } = checkOptions(options, ['content', 'signal'], 'steps');
    await this.#mailboxId(signal);
    return readSteps(this.#space, this.id, content, signal);
  }

  /**
   * Returns the dollars that meters have charged so far for the model calls of the job and its sub-agents, such as
   * `'0.0004'`.
   *
   * It covers all attempts and retries, and needs no history. A call whose worker died counts with its reservation. A
   * meter without a budget charges nothing. The charges of `budget` are not included.
   *
   * @throws NotFoundError The job was deleted, after its queue's `ttl` or with its run.
   */
  async cost(options: Abortable = {}): Promise<string> {
    const { signal } = checkOptions(options, ['signal'], 'cost');
    await this.#mailboxId(signal);
    const found = await this.#space.call('GET /tasks/{taskId}/cost', { params: { taskId: this.id }, signal });
    if (found.partial || found.withoutHistory > 0) {
      this.#space.session.warnOnce(
        `job ${this.id} may have cost more than cost() says, because it began before the cluster's upgrade. ` +
          '`runstate spending` has all charges.',
        'partial cost',
      );
    }
    return found.cost;
  }

  /** Returns the job's current state, without waiting. */
  async status(options: Abortable = {}): Promise<JobStatus> {
    return jobStatus(await this.#current(checkOptions(options, ['signal'], 'status').signal));
  }

  /**
   * Iterates over the events that the job's handler emits, from the oldest retained one until the job has ended.
   *
   * They are those of all attempts of the latest generation. Afterwards, `result` settles at once.
   *
   * Events that the space no longer retains are skipped, except for the job's latest one. The iterator logs one
   * warning if it may have skipped any.
   *
   * @throws CursorExpiredError The events that follow `after` are no longer retained.
   */
  async *events(options: Omit<EventsOptions, 'types'> = {}): AsyncGenerator<RunEvent, void> {
    const space = this.#space;
    const { after, signal } = checkOptions(options, ['after', 'signal'], 'events');
    const read = (signal: AbortSignal | undefined): Promise<Task> => this.#current(signal);
    try {
      for (let position = positionAfter(checkAfter(after)); ;) {
        const page = await duringAttempt(signal, (signal) =>
          retryTransient(space, () => nextJobPage(space, read, position, signal), { signal }),
        );
        if (page === undefined) return;
        for (const event of page.events) {
          signal?.throwIfAborted();
          yield event;
        }
        position = page.next;
      }
    } catch (error) {
      if (!signal?.aborted) throw error;
    }
  }

  /**
   * Iterates over the text of the job and its sub-agents, until the job has ended.
   *
   * Their queues need `stream: true`. A reader who applies the pieces has each finished model call's text once, whatever
   * has crashed or been retried. Leaving the loop or aborting `signal` ends the iteration, and does not cancel the job.
   *
   * @throws NotFoundError The job or its stream was deleted, or the job has succeeded without one.
   * @throws CursorExpiredError `after` is not from this stream. Discard the pieces so far, and read from the start.
   *
   * @example
   * for await (const { part, reset, text } of job.stream()) page[part] = (reset ? '' : (page[part] ?? '')) + text;
   */
  stream(options: StreamOptions = {}): AsyncGenerator<Piece, void> {
    const { after, wait = true, signal } = checkOptions(options, ['after', ...EXTRAS, 'wait', 'signal'], 'stream');
    const reading = { after: checkCursor(after), include: extrasOf(options) };
    return iterate(() => Job.subscribe(this, reading, signal), checkFlag(wait, 'wait'), signal);
  }

  /**
   * Prepares to read the pages of a job's stream. The caller closes the subscription. `after` is from `checkCursor`.
   *
   * @internal
   */
  static async subscribe(
    job: Job,
    { after, include }: { after: string | undefined; include: readonly Extra[] },
    signal?: AbortSignal,
  ): Promise<Subscription> {
    const space = job.#space;
    await duringAttempt(signal, (signal) => retryTransient(space, () => job.#mailboxId(signal), { signal }));
    return new Subscription(space, job.id, after, include);
  }

  /**
   * Logs a warning with the logger of a job's client.
   *
   * @internal
   */
  static warn(job: Job, message: string): void {
    job.#space.session.warn(message);
  }

  /** Ends the job's delay. If it is running, the delay that follows this attempt is skipped. */
  async wake(options: Abortable = {}): Promise<JobStatus> {
    const { signal } = checkOptions(options, ['signal'], 'wake');
    await this.#mailboxId(signal);
    return jobStatus(
      await this.#follow((taskId) => this.#space.call('POST /tasks/{taskId}/wake', { params: { taskId }, signal })),
    );
  }

  /**
   * Cancels the job, unless it has ended.
   *
   * A running handler's signal aborts within 3 seconds, and `retry` can run the job again.
   */
  async cancel(reason?: string, options: Abortable = {}): Promise<JobStatus> {
    const { signal } = checkOptions(options, ['signal'], 'cancel');
    if (reason !== undefined && typeof reason !== 'string') {
      throw new ConfigError(`cancel: the reason must be a string, not ${show(reason)}`);
    }
    await this.#mailboxId(signal);
    const cancel = (taskId: string): Promise<Task> =>
      this.#space.call('POST /tasks/{taskId}/cancel', { params: { taskId }, body: { reason }, signal });
    return jobStatus(await this.#follow(cancel));
  }

  /** Returns the ID of the job's queue. Throws `NotFoundError` if the job is not in the handle's run and queue. */
  async #mailboxId(signal: AbortSignal | undefined): Promise<string> {
    const isInRun = this.#within?.hasPassed ?? true;
    return isInRun && 'id' in this.#queue ? this.#queue.id : (await this.#current(signal)).mailboxId;
  }

  /** Returns the latest generation without waiting. On first use, it checks the job's run and queue. */
  async #current(signal: AbortSignal | undefined): Promise<Task> {
    let task = this.#within && (await this.#within.check(this.id, signal));
    if (!task || task.retriedAs !== undefined) task = await this.#latest({ until: now(), busyUntil: Infinity, signal });
    await this.#checkQueue(task, signal);
    return task;
  }

  /** Checks on first use that the job is in the handle's queue. Throws `NotFoundError`. */
  async #checkQueue({ mailboxId }: Task, signal: AbortSignal | undefined): Promise<void> {
    const space = this.#space;
    const queue = this.#queue;
    if ('id' in queue) return;
    const readName = async (): Promise<string> =>
      (await space.call('GET /mailboxes/{mailboxId}', { params: { mailboxId } })).name;
    const name = await space.cached(['queue name', mailboxId], readName, signal);
    if (name !== queue.name) {
      throw new NotFoundError(
        `job ${this.id} belongs to queue '${name}', not '${queue.name}'; call job() on that queue`,
      );
    }
    this.#queue = { id: mailboxId };
  }

  /** Returns the latest generation when it has ended, or when the wait is over. */
  #latest(wait: Wait): Promise<Task> {
    return this.#follow((taskId) => waitForTask(this.#space, taskId, wait));
  }

  /** Sends a request for each generation up to the latest. The earlier ones have ended, so it cannot change them. */
  async #follow(send: (taskId: string) => Promise<Task>): Promise<Task> {
    for (;;) {
      const task = await send(this.id).catch((error: unknown) => {
        if (!(error instanceof NotFoundError)) throw error;
        const cause = 'id' in this.#queue ? 'it has been purged' : 'the ID is wrong, or it has been purged';
        throw new NotFoundError(
          `failed to read job ${this.id}: ${cause}, after its ttl or retention period or with its run; ` +
            "read results sooner or raise the queue's ttl, or send the input again to run it again",
          error,
        );
      });
      if (task.retriedAs === undefined) return task;
      this.id = task.retriedAs;
    }
  }
}

/** Validates a message, and prepares its data. */
function packMessage(space: Space, topic: string, data: unknown, receiver: string): Packed {
  if (data === undefined || data === null) {
    throw new ConfigError(
      `data: must not be ${data}, because ${receiver} returns null at a timeout; send true or an object`,
    );
  }
  checkName(topic, 'topic');
  return pack(space, data, 'message');
}

/** Returns the public form of a question. */
export function questionOf(
  space: Space,
  row: Omit<QuestionRow, 'taskState' | 'scopeId'>,
  jobId = row.taskId,
  within?: Within,
): Question {
  const { id, data = null, state, label, step, since, until, answeredBy = null } = row;
  const job = new Job(space, row.taskId, { id: row.mailboxId }, false, within);
  return withJob({ id, data, state, jobId, label, step, since, until, answeredBy }, () => job);
}

/** Adds the members of a question that are not JSON. */
export function withJob(fields: QuestionFields, job: () => Job): Question {
  const answer: Question['answer'] = async (data, options = {}) =>
    Job.answer(job(), fields.id, fields.step, data, options);
  return Object.defineProperties(fields, { job: { get: job }, answer: { value: answer } }) as Question;
}

/** The optional fields of a `TaskFailedError`. */
export interface TaskFailedFields<I = unknown, R = unknown> extends ErrorFields {
  jobId?: string;
  reason?: string;
  job?: Job<R>;
  input?: I;
  label?: string;
  attempts?: number;
  traceback?: string;
}

/** A job failed, or a `gather` cannot get enough results. */
export class TaskFailedError<I = unknown, R = unknown> extends RunstateError {
  protected static override readonly defaults = { name: 'TaskFailedError', code: 'TASK_FAILED' };
  declare name: 'TaskFailedError';

  /** The ID of the failed job, if the error is about one. */
  readonly jobId: string | undefined;
  /** Why it failed. */
  readonly reason: string;
  /** The job, whose `retry` method runs it again. */
  readonly job: Job<R> | undefined;
  /** The job's input, if the cluster has kept it. */
  readonly input: I | undefined;
  /** A short, readable form of the input. */
  readonly label: string | undefined;
  /** The number of attempts that the job used. */
  readonly attempts: number;
  /** The worker's stack trace of the last error. */
  readonly traceback: string | undefined;
  /** The code of a budget's refusal that failed the job, such as `INSUFFICIENT_BUDGET`. */
  readonly causeCode = this.details.code as string | undefined;
  /** The name of that budget. */
  readonly budget = this.details.budget as string | undefined;
  /** Its key, if the budget is split. */
  readonly key = this.details.key as string | undefined;

  constructor(message: string, fields: TaskFailedFields<I, R> = {}) {
    super(message, fields);
    this.jobId = fields.jobId;
    this.reason = fields.reason ?? message;
    this.job = fields.job;
    this.input = fields.input;
    this.label = fields.label;
    this.attempts = fields.attempts ?? 0;
    this.traceback = fields.traceback;
  }
}

/** Returns the error that fails the calling job, even if it catches the failure of this one. */
function inheritedRefusal(task: Task): TaskFailedError | undefined {
  if (!currentJob()?.inheritsRefusals || task.state !== 'FAILED' || !task.cause) return undefined;
  const message =
    `a budget refused job ${task.id}, which fails the calling job. After a top-up, retry the calling job. ` +
    `The error: ${failureText(task)}`;
  return new TaskFailedError(message, { jobId: task.id, reason: task.outcomeReason, details: task.cause });
}

/** Returns the error for a job that ended without a result. This may read its input from the payload store. */
export async function jobError(
  space: Space,
  task: Task,
  signal?: AbortSignal,
  within?: Within,
): Promise<StoppedError | TaskFailedError> {
  if (task.outcomeReason !== 'scope_cancelled') {
    // An input that cannot be read may be why the job failed.
    const input = await unpack(space, task.input, { signal }).catch(() => signal?.throwIfAborted());
    return taskFailed(space, task, input, within);
  }
  return new StoppedError(`job ${task.id} was cancelled because its run ended; send it again in a new run`);
}

/** Like `jobError`, if the run has not ended. A job that succeeded is one whose result `gather` has rejected. */
export function taskFailed(
  space: Space,
  task: Task,
  input: unknown = isReference(task.input) ? undefined : unescaped(task.input),
  within?: Within,
): TaskFailedError {
  const { id: jobId, state, outcomeReason, label, attempt: attempts, traceback } = task;
  const fields = { jobId, job: new Job(space, jobId, { id: task.mailboxId }, false, within), input, label, attempts };
  if (state === 'SUCCEEDED') {
    return new TaskFailedError('accept rejected the result', { ...fields, reason: 'not_accepted' });
  }
  const reason = outcomeReason ?? state.toLowerCase();
  const details = state === 'FAILED' ? task.cause : undefined; // a cancelled job keeps that of an earlier attempt
  const message = state === 'FAILED' ? failureText(task) : `job ${jobId} is ${state}: ${reason}`;
  return new TaskFailedError(message, { ...fields, reason, traceback, details });
}
