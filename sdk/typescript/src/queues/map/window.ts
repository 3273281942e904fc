/**
 * The unfinished jobs of one batch in the cluster: sends them, follows them until they end, and withdraws them.
 *
 * The event cursor is taken before the first job is sent, and sending and watching take turns. So every job that a
 * submission reports as unfinished ends after the cursor. A job that had ended before is read instead.
 */

import { now, sleep, waitAtMost } from '../../core/runtime/clock.js';
import { debug, describeError } from '../../core/runtime/log.js';
import { abortable } from '../../core/runtime/signals.js';
import { sendWithRetries } from '../../core/session/background-retry.js';
import { retryWhileBusy, sendBatch, sendInBulk } from '../../core/session/batch.js';
import type { Space } from '../../core/session/space.js';
import { operation, type RequestParts, type ResponseOf, type Route, type Wire } from '../../core/transport/routes.js';
import { retryTransient } from '../../core/waits/long-poll.js';
import { isUnfinished, type Task } from '../../core/waits/tasks.js';
import { AuthError, ConflictError, CursorExpiredError, NotFoundError, ValidationError } from '../../errors.js';
import { readPages, type SpendingRow } from '../../runs/spending.js';
import { failureText } from '../jobs/job-status.js';
import type { Address } from '../sending.js';
import type { PerRow } from './progress.js';

const POLL_SECONDS = 1;
const PACE_MS = 50; // between two watches, so that each covers many rows of a fast batch
const SENDING_MS = 5000; // for which a batch that ends waits to learn the IDs of the jobs that it is sending
const IDS_MAX = 128; // in one read
const DRY_RUN_ATTEMPTS = 2; // for which a dry run waits, so that one passing error shows as no failure
const PROGRESS = 'batch_progress';
const WITHDRAWN = 'row_withdrawn';
const END_EVENTS = 'task.succeeded,task.failed,task.cancelled,task.expired';

/** A row's index, and the request fields of its job. */
export type NewRow = [index: number, task: Wire<'NewRunTask'>];

/** The indexes of some rows, and their job or the error that kept it from being sent. */
export interface Ended {
  indexes: number[];
  outcome: Task | Error;
  isOld: boolean;
}

/** The jobs of one loop over a batch. */
export class Window {
  /** The unfinished jobs of which an attempt has failed during the loop. */
  readonly retrying = new Set<string>();
  readonly #space: Space;
  readonly #place: { scopeId: string; mailboxId: string };
  readonly #retryFailed: boolean;
  readonly #signal: AbortSignal;
  /** The rows of each job. Equal inputs share one. */
  readonly #pending = new Map<string, number[]>();
  /** The pending jobs that may have ended without a further event. */
  readonly #unread = new Set<string>();
  /** Those that had ended before they were sent. */
  readonly #old = new Set<string>();
  readonly #ended: Ended[] = [];
  /** The refusal of a job that stays pending, although it has failed. */
  #atCap: Wire<'Refusal'> | undefined;
  #writing: Promise<unknown> = Promise.resolve();
  #cursor: string | undefined;
  #mayWatch = true;
  #nextWatch = 0;
  #isWithdrawn = false;

  constructor(space: Space, { scopeId, mailboxId }: Address, retryFailed: boolean, signal: AbortSignal) {
    this.#space = space;
    this.#place = { scopeId, mailboxId };
    this.#retryFailed = retryFailed;
    this.#signal = signal;
  }

  get size(): number {
    return this.#pending.size;
  }

  /** Sends new rows, and returns some that have ended. With `wait`, this may wait for a second. */
  async exchange(rows: NewRow[], wait: boolean): Promise<Ended[]> {
    if (this.#cursor === undefined && this.#mayWatch) await this.#watch(0);
    if (rows.length > 0) await this.#write(() => this.#send(rows));
    if (this.#pending.size > this.#unread.size) await this.#watch(wait && this.#unread.size === 0 ? POLL_SECONDS : 0);
    const tasks = await this.#readUnread();
    await this.#write(() => Promise.all(tasks.map((task) => this.#settle(task))));
    return this.#ended.splice(0);
  }

  /** Returns what the unfinished jobs are doing. Its `refusal` also covers those that have failed at a cap. */
  async activity(isDryRun = false): Promise<Wire<'Activity'>> {
    const activity = await this.#get('GET /scopes/{scopeId}/activity', { params: { scopeId: this.#place.scopeId } });
    for (const { taskId: id, attempt, error } of activity.retrying) {
      if (!this.#pending.has(id)) continue;
      this.retrying.add(id);
      if (isDryRun && attempt >= DRY_RUN_ATTEMPTS) {
        const outcomeReason = `a dry run does not wait for its next attempt after ${error}`;
        this.#end({ ...this.#place, id, attempt, state: 'PENDING', outcomeReason } as Task);
      }
    }
    return { refusal: this.#atCap, ...activity };
  }

  /** Ends the backoff of the jobs of earlier loops, because the cause of their errors may have been fixed. */
  async wakeRetrying(): Promise<void> {
    await this.wake((await this.activity()).retrying.map(({ taskId }) => taskId));
  }

  async spending(): Promise<SpendingRow[]> {
    const query = { scopeId: this.#place.scopeId, by: 'model', period: 'all' } as const;
    return (
      await abortable(
        this.#persist(() => readPages(this.#space, query)),
        this.#signal,
      )
    ).rows;
  }

  async wake(ids: readonly string[]): Promise<void> {
    const calls = ids.map((taskId) => operation('POST /tasks/{taskId}/wake', { params: { taskId } }));
    await this.#persist(() => sendBatch(this.#space, calls, this.#signal));
  }

  /** Emits the event from which the console shows the batch. The batch does not depend on it. */
  async publish(payload: Record<string, unknown>): Promise<void> {
    const body = { scopeId: this.#place.scopeId, type: PROGRESS, payload };
    await this.#space
      .call('POST /events', { body })
      .catch((error: unknown) => debug('failed to emit the progress of a batch: %s', describeError(error)));
  }

  /** Returns what an earlier loop has measured, if its event can still be read. */
  async lastPerRow(): Promise<PerRow | undefined> {
    const { scopeId } = this.#place;
    const query = { scopeId, aggregate: `scope:${scopeId}`, types: PROGRESS, order: 'newest', limit: 1 } as const;
    try {
      const [event] = (await this.#get('GET /events', { query })).events;
      return (event?.payload as { data: { perRow?: PerRow | null } } | undefined)?.data.perRow ?? undefined;
    } catch (error) {
      if (error instanceof AuthError) return undefined;
      throw error;
    }
  }

  /** Cancels the jobs that no worker has started. Never throws. */
  async withdraw(): Promise<void> {
    this.#isWithdrawn = true;
    await waitAtMost(this.#writing, SENDING_MS);
    const body = { ifUnstarted: true, reason: WITHDRAWN };
    const ids = [...this.#pending.keys()];
    const calls = ids.map((taskId) => operation('POST /tasks/{taskId}/cancel', { params: { taskId }, body }));
    await sendWithRetries(this.#space, 'failed to withdraw the rows of a batch', () => sendBatch(this.#space, calls));
  }

  /** Finishes a request that starts jobs even if the caller aborts, because `withdraw` needs their IDs. */
  #write(send: () => Promise<unknown>): Promise<unknown> {
    if (this.#isWithdrawn) return new Promise(() => {}); // Ctrl-C is about to end the process
    this.#signal.throwIfAborted();
    this.#writing = send();
    return abortable(this.#writing, this.#signal);
  }

  async #send(rows: NewRow[]): Promise<void> {
    const space = this.#space;
    const submit = async (part: NewRow[]): Promise<unknown[]> => {
      const body = { ...this.#place, tasks: part.map(([, task]) => task) };
      const request = () => retryWhileBusy(space, (more) => space.call('POST /tasks/submit-many', { body, ...more }));
      try {
        const { tasks } = await this.#persist(request);
        tasks.forEach((job, position) => this.#add(part[position]![0], job));
        return tasks;
      } catch (error) {
        if (!(error instanceof ValidationError)) throw error;
        // One invalid row fails the whole request.
        if (part.length > 1) await Promise.all(part.map((row) => submit([row])));
        else this.#ended.push({ indexes: [part[0]![0]], outcome: error, isOld: false });
        return part;
      }
    };
    await sendInBulk(rows, submit);
  }

  #add(index: number, job: Wire<'TaskSubmitted'>): void {
    if (!isUnfinished(job) && !this.#pending.has(job.taskId)) {
      this.#old.add(job.taskId);
      this.#unread.add(job.taskId);
    }
    this.#pending.getOrInsert(job.taskId, []).push(index);
  }

  /** Takes the next endings from the run's events, or only gets a cursor if there is none. */
  async #watch(waitSeconds: number): Promise<void> {
    if (!this.#mayWatch) {
      await sleep(waitSeconds * 1000, this.#signal);
      return this.#markAllUnread();
    }
    if (waitSeconds > 0) await sleep(this.#nextWatch - now(), this.#signal);
    const filter = { ...this.#place, types: END_EVENTS, includeTasks: true, limit: 1000 };
    try {
      const query = { ...filter, waitSeconds, cursor: this.#cursor };
      const page = await this.#get('GET /watch', { query }, waitSeconds * 1000);
      if (this.#cursor === undefined) this.#markAllUnread();
      this.#cursor = page.nextCursor;
      this.#nextWatch = page.more ? 0 : now() + PACE_MS;
      for (const { aggregate, task } of page.events) {
        if (!this.#pending.has(aggregate.id)) continue;
        if (task?.state === 'SUCCEEDED') this.#end(task);
        else this.#unread.add(aggregate.id); // an event has no traceback
      }
    } catch (error) {
      if (error instanceof CursorExpiredError) this.#cursor = undefined;
      else if (error instanceof AuthError)
        this.#mayWatch = false; // the API key cannot read events
      else throw error;
    }
  }

  #markAllUnread(): void {
    for (const id of this.#pending.keys()) this.#unread.add(id);
  }

  /** Returns those of the unread jobs that have ended. */
  async #readUnread(): Promise<Task[]> {
    const tasks: Task[] = [];
    const unread = [...this.#unread];
    while (unread.length > 0) {
      const ids = unread.splice(0, IDS_MAX).join(',');
      let cursor: string | undefined;
      do {
        const page = await this.#get('GET /tasks', { query: { ids, cursor } });
        tasks.push(...page.tasks);
        cursor = page.nextCursor ?? undefined;
      } while (cursor !== undefined);
    }
    for (const { id } of tasks) this.#unread.delete(id);
    const [missing] = this.#unread;
    if (missing)
      throw new NotFoundError(`map: job ${missing} was deleted before its result was read; run the batch again`);
    return tasks.filter((task) => !isUnfinished(task));
  }

  /** Follows the retry of a job that has no result, keeps it until its budget is raised, or ends its rows. */
  async #settle(task: Task): Promise<void> {
    if (task.state === 'SUCCEEDED') return this.#end(task);
    const isOld = this.#old.has(task.id);
    const isRefused = task.state === 'FAILED' && task.cause?.code === 'INSUFFICIENT_BUDGET';
    const retries = task.outcomeReason === WITHDRAWN || (isOld && (isRefused || this.#retryFailed));
    const successor = retries ? await this.#retry(task.id) : task.retriedAs;
    if (successor !== undefined) {
      this.#pending.getOrInsert(successor, []).push(...this.#take(task.id));
      this.#unread.add(successor);
    } else if (isRefused && !isOld) {
      this.#atCap = { budget: task.cause?.budget ?? '', key: task.cause?.key, message: failureText(task) };
      this.retrying.delete(task.id);
    } else {
      this.#end(task);
    }
  }

  /** Returns the ID of a job's successor, or `undefined` if it cannot be retried. */
  async #retry(taskId: string): Promise<string | undefined> {
    const space = this.#space;
    const request = () =>
      retryWhileBusy(space, (more) =>
        space.call('POST /tasks/{taskId}/retry', { params: { taskId }, body: {}, ...more }),
      );
    try {
      return (await this.#persist(request)).taskId;
    } catch (error) {
      if (error instanceof ConflictError) return undefined;
      throw error;
    }
  }

  #end(task: Task): void {
    const isOld = this.#old.has(task.id);
    this.#ended.push({ indexes: this.#take(task.id), outcome: task, isOld });
  }

  /** Forgets a job, and returns its rows. */
  #take(id: string): number[] {
    const indexes = this.#pending.get(id) ?? [];
    this.#pending.delete(id);
    this.#unread.delete(id);
    this.#old.delete(id);
    this.retrying.delete(id);
    return indexes;
  }

  async #get<R extends Route>(route: R, parts: RequestParts<R>, holdMs = 0): Promise<ResponseOf<R>> {
    const options = { holdMs, signal: this.#signal };
    return (await this.#persist(() => this.#space.send<ResponseOf<R>>(operation(route, parts), options))).body;
  }

  /** Retries through any outage, because the jobs continue in the meantime. */
  #persist<T>(send: () => Promise<T>): Promise<T> {
    return retryTransient(this.#space, send, { signal: this.#signal });
  }
}
