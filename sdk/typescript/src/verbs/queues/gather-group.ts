/**
 * The task group of one `gather` call.
 *
 * Jobs are submitted in bulk. A call that only needs all jobs to end long-polls the group, and then lists them. A call
 * that evaluates each result watches the group's events in one long poll. At feature level 2, the events carry the
 * results. The verdicts go in one final batch, which also cancels the rest.
 */

import { AuthError, CursorExpiredError, StoppedError } from '../../errors.js';
import { createOrUndo, sendWithRetries } from '../../operations/background-retry.js';
import { retryWhileBusy, sendBatch, sendInBulk } from '../../operations/batch.js';
import { handling } from '../../operations/queues/deliveries.js';
import { HOLD_MS, retryTransient } from '../../operations/long-poll.js';
import { isUnfinished, type Task } from '../../operations/queues/tasks.js';
import { debug } from '../../runtime/log.js';
import type { Space } from '../../session/space.js';
import {
  type BodyOf,
  operation,
  type RequestParts,
  type ResponseOf,
  type Route,
  type Wire,
} from '../../transport/routes.js';
import type { Reply, SendOptions } from '../../transport/transport.js';
import { type Address, jobFields, type JobRequest } from './jobs.js';

const POLL_INTERVAL_MS = 1000; // between reads of all jobs, if the API key cannot read events
const MAX_SINGLE_READS = 10; // more jobs than this are read by listing the group's tasks
const PAGE_SIZE = 100; // small, because results may be large
const EVENT_TYPES = 'task.succeeded,task.failed,task.cancelled,task.expired,group.finalized';

/** The IDs of pending jobs that may have ended, each with its task if the response included that. */
type Candidates = ReadonlyMap<string, Task | undefined>;

export class GatherGroup {
  /** The IDs of the jobs that `waitFinished` has not returned yet. */
  readonly pending = new Set<string>();
  readonly #space: Space;
  readonly #incremental: boolean;
  readonly #signal: AbortSignal;
  #useEvents: boolean;
  #groupId = '';
  #scopeId = '';
  #cursor: string | undefined;
  #finalized = false;
  #hasBulk = false;
  #sawFailure = false;
  #readingDetails: Promise<unknown> = Promise.resolve();
  #maxSingleReads = MAX_SINGLE_READS;

  /** With `incremental`, each job is reported as it ends, instead of all when the group is finalized. */
  constructor(space: Space, incremental: boolean, signal: AbortSignal) {
    this.#space = space;
    this.#incremental = this.#useEvents = incremental;
    this.#signal = signal;
  }

  /** The group's ID, once `submit` has created it. */
  get id(): string {
    return this.#groupId;
  }

  /** Creates the group, submits the jobs and returns their IDs. Without `threshold`, the group waits for all jobs. */
  async submit(
    address: Address,
    jobs: readonly JobRequest[],
    threshold: number | undefined,
    ttlMs: number | undefined,
  ): Promise<string[]> {
    const [space, { scopeId: parentScopeId, mailboxId }] = [this.#space, address];
    const condition = threshold === undefined ? 'ALL_TERMINAL' : 'N_ACCEPTED';
    const level = await space.featureLevel(this.#signal);
    this.#hasBulk = level >= 2;
    const callerTaskId = threshold === undefined && level >= 2 ? handling.getStore()?.message.taskId : undefined;
    const body = {
      parentScopeId,
      mailboxId,
      expectedMembers: jobs.length,
      condition,
      threshold,
      callerTaskId,
      ttlMs,
    } as const;
    const undo = ({ scopeId }: Wire<'GroupCreated'>): Promise<unknown> =>
      space.call('POST /scopes/{scopeId}/cancel', { params: { scopeId } });
    const { groupId, scopeId } = (await createOrUndo(space, 'POST /task-groups', { body }, undo, this.#signal)).body;
    [this.#groupId, this.#scopeId] = [groupId, scopeId];
    if (this.#useEvents) await this.#watch(0); // get a cursor before any job can end
    const submitted = await this.#submitTasks(jobs.map((job) => jobFields(job, address, level)));
    const ids = submitted.map(({ taskId }) => taskId);
    ids.forEach((id) => this.pending.add(id));
    this.#maxSingleReads = Math.max(MAX_SINGLE_READS, ids.length / PAGE_SIZE);
    return ids;
  }

  /** Waits once, and returns the pending jobs that have ended. Throws `StoppedError` if the run has ended. */
  async waitFinished(): Promise<Task[]> {
    const candidates = await (this.#useEvents ? this.#watch(HOLD_MS) : this.#poll());
    const fetched = await this.#fetchTasks(new Set([...candidates.keys()].filter((id) => !candidates.get(id))));
    const included = [...candidates.values()].filter((task) => task !== undefined);
    const finished = [...included, ...fetched].filter((task) => !isUnfinished(task));
    // The first failure becomes the cause of the call's error, so it needs its stack trace.
    const failed = this.#sawFailure ? -1 : finished.findIndex(({ state }) => state === 'FAILED');
    if (failed >= 0) [finished[failed], this.#sawFailure] = [await this.withDetails(finished[failed]!), true];
    finished.forEach(({ id }) => this.pending.delete(id));
    return finished;
  }

  /** Returns a job with its stack trace, which a list of tasks omits. Jobs are read one at a time. */
  withDetails(job: Task): Promise<Task> {
    if (job.state !== 'FAILED' || 'input' in job) return Promise.resolve(job);
    const reading = this.#readingDetails.then(() => this.#read('GET /tasks/{taskId}', { params: { taskId: job.id } }));
    this.#readingDetails = reading;
    return reading;
  }

  /** Sends the verdict for each job ID, and cancels the remaining jobs. Never throws. */
  async close(verdicts: ReadonlyMap<string, boolean>): Promise<void> {
    if (this.#groupId === '' || (this.#finalized && verdicts.size === 0)) return;
    const writes = [...verdicts].map(([taskId, accepted]) =>
      operation(`POST /task-groups/{groupId}/tasks/{taskId}/${accepted ? 'accept' : 'reject'}`, {
        params: { groupId: this.#groupId, taskId },
      }),
    );
    writes.push(operation('POST /scopes/{scopeId}/cancel', { params: { scopeId: this.#scopeId } }));
    await sendWithRetries(this.#space, 'failed to cancel the remaining jobs of a gather', () =>
      sendBatch(this.#space, writes),
    );
  }

  #submitTasks(jobs: BodyOf<'POST /task-groups/{groupId}/tasks'>[]): Promise<Wire<'GroupSubmitted'>[]> {
    const [space, params, signal] = [this.#space, { groupId: this.#groupId }, this.#signal];
    if (!this.#hasBulk) {
      const writes = jobs.map((body) => operation('POST /task-groups/{groupId}/tasks', { params, body }));
      return sendBatch(space, writes, signal);
    }
    return sendInBulk(jobs, async (tasks) => {
      const send = (options: SendOptions) =>
        space.call('POST /task-groups/{groupId}/tasks/submit-many', { params, body: { tasks }, ...options });
      return (await retryWhileBusy(space, send, signal)).tasks;
    });
  }

  get #allPending(): Candidates {
    return new Map([...this.pending].map((id) => [id, undefined]));
  }

  async #poll(): Promise<Candidates> {
    const waitMs = this.#incremental ? POLL_INTERVAL_MS : HOLD_MS;
    const group = await this.#read(
      'GET /task-groups/{groupId}',
      { params: { groupId: this.#groupId }, query: { waitMs } },
      waitMs,
    );
    this.#finalized = group.state === 'FINALIZED';
    throwIfRunEnded(group.outcomeReason);
    return this.#incremental || this.#finalized ? this.#allPending : new Map();
  }

  async #watch(waitMs: number): Promise<Candidates> {
    const query = {
      scopeId: this.#scopeId,
      types: EVENT_TYPES,
      limit: 1000,
      waitSeconds: waitMs / 1000,
      cursor: this.#cursor,
      includeTasks: this.#hasBulk || undefined,
    };
    try {
      const { events, nextCursor } = await this.#read('GET /watch', { query }, waitMs);
      this.#cursor = nextCursor;
      for (const { type, payload } of events) {
        if (type === 'group.finalized') throwIfRunEnded((payload as { reason?: string }).reason);
      }
      const ours = events.filter(({ aggregate }) => this.pending.has(aggregate.id));
      return new Map(ours.map(({ aggregate, task }) => [aggregate.id, task]));
    } catch (error) {
      if (error instanceof CursorExpiredError) {
        this.#cursor = undefined;
        await this.#watch(0);
        return this.#allPending;
      }
      if (!(error instanceof AuthError)) throw error;
      debug('gather: failed to watch events, polling the jobs instead: %s', error.message);
      this.#useEvents = false;
      return new Map();
    }
  }

  async #fetchTasks(ids: ReadonlySet<string>): Promise<Task[]> {
    if (ids.size <= this.#maxSingleReads) {
      return Promise.all([...ids].map((taskId) => this.#read('GET /tasks/{taskId}', { params: { taskId } })));
    }
    const tasks: Task[] = [];
    let cursor: string | undefined;
    do {
      const page = await this.#read('GET /tasks', { query: { scopeId: this.#scopeId, limit: PAGE_SIZE, cursor } });
      tasks.push(...page.tasks.filter(({ id }) => ids.has(id)));
      cursor = page.nextCursor ?? undefined;
    } while (cursor !== undefined);
    return tasks;
  }

  /** Retries through any outage, because the jobs continue in the meantime. */
  async #read<R extends Route>(route: R, parts: RequestParts<R>, holdMs = 0): Promise<ResponseOf<R>> {
    const signal = this.#signal;
    const send = (): Promise<Reply<ResponseOf<R>>> => this.#space.send(operation(route, parts), { holdMs, signal });
    return (await retryTransient(this.#space, send, { signal })).body;
  }
}

function throwIfRunEnded(reason: string | null | undefined): void {
  if (reason === 'scope_cancelled') throw new StoppedError('gather: the run ended before enough results arrived');
}
