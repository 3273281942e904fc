/**
 * The task group of one `gather` call.
 *
 * Jobs are submitted in bulk. A call that only needs all jobs to end long-polls the group, and then lists them. A call
 * that evaluates each result watches the group's events in one long poll. At feature level 2, the events carry the
 * results. The verdicts go in one final batch, which also cancels the rest.
 *
 * A named group outlives its callers. Each submits all jobs, and reads those that already existed. It waits for a member
 * that was retried through its latest generation, which is in a run above the group's.
 */

import { AuthError, ConflictError, CursorExpiredError, StoppedError } from '../../errors.js';
import { createOrUndo, sendWithRetries } from '../../operations/background-retry.js';
import { retryWhileBusy, sendBatch, sendInBulk } from '../../operations/batch.js';
import { currentJob } from '../../operations/job-context.js';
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
import { byEnd, joinNamedGroup } from './named-groups.js';

const POLL_INTERVAL_MS = 1000; // between reads of all jobs, if the API key cannot read events
const MAX_SINGLE_READS = 10; // more jobs than this are read by listing the group's tasks
const PAGE_SIZE = 100; // small, because results may be large
const RUN_ENDED = 'scope_cancelled';
const EVENT_TYPES = 'task.succeeded,task.failed,task.cancelled,task.expired,group.finalized';

/** The IDs of pending jobs that may have ended, each with its task if the response included that. */
type Candidates = ReadonlyMap<string, Task | undefined>;

export class GatherGroup {
  /** The IDs of the jobs that `waitFinished` has not returned yet. */
  readonly pending = new Set<string>();
  readonly #space: Space;
  readonly #name: string | undefined;
  readonly #incremental: boolean;
  readonly #signal: AbortSignal;
  #useEvents: boolean;
  #groupId = '';
  #scopeId = '';
  /** The parent run, if another caller may cancel the group's run because its numeric `need` is decided. */
  #sharedIn: string | undefined;
  /** The jobs that existed before this call, and may have ended before its cursor. */
  readonly #unread: string[] = [];
  /** The IDs of the later generations of members. They are not members themselves. */
  readonly #retried = new Set<string>();
  /** The run of those generations. */
  #retriedIn: string | undefined;
  #cursor: string | undefined;
  #finalized = false;
  #hasBulk = false;
  #sawFailure = false;
  #readingDetails: Promise<unknown> = Promise.resolve();
  #maxSingleReads = MAX_SINGLE_READS;

  /** With `incremental`, each job is reported as it ends, instead of all when the group is finalized. */
  constructor(space: Space, name: string | undefined, incremental: boolean, signal: AbortSignal) {
    this.#space = space;
    this.#name = name;
    this.#incremental = this.#useEvents = incremental;
    this.#signal = signal;
  }

  /** The group's ID, once `submit` has created it. */
  get id(): string {
    return this.#groupId;
  }

  /** Creates or rejoins the group, and submits the jobs. Without `threshold`, the group waits for all jobs. */
  async submit(
    address: Address,
    jobs: readonly JobRequest[],
    threshold: number | undefined,
    ttlMs: number | undefined,
  ): Promise<void> {
    const [space, { scopeId: parentScopeId, mailboxId }] = [this.#space, address];
    const condition = threshold === undefined ? 'ALL_TERMINAL' : 'N_ACCEPTED';
    if (this.#name !== undefined) await space.requireLevel(3, 'gather with name', this.#signal);
    const level = await space.featureLevel(this.#signal);
    this.#hasBulk = level >= 2;
    const callerTaskId = threshold === undefined && level >= 2 ? currentJob()?.taskId : undefined;
    const body = {
      parentScopeId,
      mailboxId,
      expectedMembers: jobs.length,
      condition,
      threshold,
      callerTaskId,
    } as const;
    const undo = ({ scopeId }: Wire<'GroupCreated'>): Promise<unknown> =>
      space.call('POST /scopes/{scopeId}/cancel', { params: { scopeId } });
    const { groupId, scopeId } =
      this.#name === undefined
        ? (await createOrUndo(space, 'POST /task-groups', { body: { ...body, ttlMs } }, undo, this.#signal)).body
        : await joinNamedGroup(space, { ...body, name: this.#name }, jobs, this.#signal);
    [this.#groupId, this.#scopeId] = [groupId, scopeId];
    if (this.#name !== undefined && threshold !== undefined) this.#sharedIn = parentScopeId;
    if (this.#useEvents) await this.#watch(0); // get a cursor before any job can end
    const submitted = await this.#submitTasks(jobs.map((job) => jobFields(job, address, level)));
    for (const { taskId, created } of submitted) {
      this.pending.add(taskId);
      if (!created && this.#incremental) this.#unread.push(taskId);
    }
    this.#maxSingleReads = Math.max(MAX_SINGLE_READS, jobs.length / PAGE_SIZE);
  }

  /** Waits once, and returns the pending jobs that have ended. Throws `StoppedError` if the run has ended. */
  async waitFinished(): Promise<Task[]> {
    const candidates = await this.#nextCandidates();
    const fetched = await this.#fetchTasks(new Set([...candidates.keys()].filter((id) => !candidates.get(id))));
    const included = [...candidates.values()].filter((task) => task !== undefined);
    const ended = [...included, ...fetched].filter((task) => !isUnfinished(task));
    const finished = this.#name === undefined ? ended : await this.#rejoined(ended);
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

  /** Sends the verdicts and cancels the remaining jobs, unless the group is named and not `decided`. Never throws. */
  async close(verdicts: ReadonlyMap<string, boolean>, decided: boolean): Promise<void> {
    if (this.#groupId === '' || (this.#finalized && verdicts.size === 0)) return;
    if (this.#name !== undefined && !decided) return;
    const ofMembers = [...verdicts].filter(([taskId]) => !this.#retried.has(taskId));
    const writes = ofMembers.map(([taskId, accepted]) =>
      operation(`POST /task-groups/{groupId}/tasks/{taskId}/${accepted ? 'accept' : 'reject'}`, {
        params: { groupId: this.#groupId, taskId },
      }),
    );
    writes.push(operation('POST /scopes/{scopeId}/cancel', { params: { scopeId: this.#scopeId } }));
    await sendWithRetries(this.#space, 'failed to cancel the remaining jobs of a gather', () =>
      sendBatch(this.#space, writes).catch((error: unknown) => {
        if (!(error instanceof ConflictError && 'verdict' in error.details)) throw error; // else another caller's stands
      }),
    );
  }

  /** Replaces ended jobs by their latest generations, and returns those that have ended, in that order. */
  async #rejoined(ended: readonly Task[]): Promise<Task[]> {
    const finished: Task[] = [];
    for (let task of ended) {
      while (task.retriedAs !== undefined) {
        this.#retried.add(task.retriedAs);
        this.pending.add(task.retriedAs).delete(task.id);
        task = await this.#read('GET /tasks/{taskId}', { params: { taskId: task.retriedAs } });
        this.#retriedIn = task.scopeId;
      }
      if (!isUnfinished(task)) finished.push(task);
    }
    const cancelled = finished.filter(({ outcomeReason }) => outcomeReason === RUN_ENDED);
    await this.#throwIfRunEnded(cancelled[0]?.outcomeReason);
    for (const task of cancelled) task.outcomeReason = 'group_finalized';
    return finished.sort(byEnd);
  }

  async #throwIfRunEnded(reason: string | null | undefined): Promise<void> {
    if (reason !== RUN_ENDED) return;
    const scopeId = this.#sharedIn;
    if (scopeId && (await this.#read('GET /scopes/{scopeId}', { params: { scopeId } })).effective === 'ACTIVE') return;
    throw new StoppedError('gather: the run ended before enough results arrived');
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

  async #nextCandidates(): Promise<Candidates> {
    if (this.#unread.length > 0) return new Map(this.#unread.splice(0).map((id) => [id, undefined]));
    return this.#useEvents ? this.#watch(HOLD_MS) : this.#poll();
  }

  async #poll(): Promise<Candidates> {
    const waitMs = this.#incremental ? POLL_INTERVAL_MS : HOLD_MS;
    if (this.#finalized) {
      // A poll of the group would return at once, so wait for one of the jobs that outlast it.
      const [taskId = ''] = this.pending;
      const task = await this.#read('GET /tasks/{taskId}', { params: { taskId }, query: { waitMs } }, waitMs);
      return this.#incremental ? this.#allPending : new Map([[taskId, task]]);
    }
    const group = await this.#read(
      'GET /task-groups/{groupId}',
      { params: { groupId: this.#groupId }, query: { waitMs } },
      waitMs,
    );
    this.#finalized = group.state === 'FINALIZED';
    await this.#throwIfRunEnded(group.outcomeReason);
    return this.#incremental || this.#finalized ? this.#allPending : new Map();
  }

  async #watch(waitMs: number): Promise<Candidates> {
    const query = {
      scopeId: this.#retriedIn ?? this.#scopeId,
      types: EVENT_TYPES,
      limit: 1000,
      waitSeconds: waitMs / 1000,
      cursor: this.#cursor,
      includeTasks: (this.#hasBulk && !this.#retriedIn) || undefined, // that run also has the results of other callers
    };
    try {
      const { events, nextCursor } = await this.#read('GET /watch', { query }, waitMs);
      this.#cursor = nextCursor;
      for (const { aggregate, payload } of events) {
        if (aggregate.id === this.#groupId) await this.#throwIfRunEnded((payload as { reason?: string }).reason);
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
    for (const taskId of ids) {
      if (this.#retried.has(taskId)) tasks.push(await this.#read('GET /tasks/{taskId}', { params: { taskId } }));
    }
    return tasks;
  }

  /** Retries through any outage, because the jobs continue in the meantime. */
  async #read<R extends Route>(route: R, parts: RequestParts<R>, holdMs = 0): Promise<ResponseOf<R>> {
    const signal = this.#signal;
    const send = (): Promise<Reply<ResponseOf<R>>> => this.#space.send(operation(route, parts), { holdMs, signal });
    return (await retryTransient(this.#space, send, { signal })).body;
  }
}
