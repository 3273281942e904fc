/**
 * The task group of one `gather` call, and the iterator of its ended jobs.
 *
 * A call that only needs all jobs to end long-polls the group, and then lists them. Any other watches the group's
 * events, which carry the results. A member that was retried is replaced by its successor, in the group's parent run.
 *
 * A named call also replaces the members that can be reopened, but only if the other results do not decide its `need`.
 */

import { createHash } from 'node:crypto';
import { now, startTimer } from '../../core/runtime/clock.js';
import { debug } from '../../core/runtime/log.js';
import { createOrUndo, sendWithRetries } from '../../core/session/background-retry.js';
import { retryWhileBusy, sendBatch, sendInBulk } from '../../core/session/batch.js';
import type { Space } from '../../core/session/space.js';
import {
  type BodyOf,
  type Operation,
  operation,
  type RequestParts,
  type ResponseOf,
  type Route,
  type Wire,
} from '../../core/transport/routes.js';
import type { Reply, SendOptions } from '../../core/transport/transport.js';
import type { WaitTarget } from '../../core/waits/deadlocks.js';
import { HOLD_MS, retryTransient } from '../../core/waits/long-poll.js';
import { isOldFailure, isUnfinished, reopen, type Task, type Undo, waitForUndo } from '../../core/waits/tasks.js';
import { callingJob, currentJob, type JobContext } from '../../core/work/job-context.js';
import type { TraceFields } from '../../core/work/tracing.js';
import { writePrepared } from '../../durable/engine/stored-values.js';
import { block } from '../../durable/other-jobs/job-waits.js';
import { type Target, TARGETS_MAX } from '../../durable/state/attempt-end.js';
import type { JobWait } from '../../durable/state/routines.js';
import { AuthError, ConflictError, CursorExpiredError, NotFoundError, StoppedError } from '../../errors.js';
import type { JobRequest } from '../options.js';
import { type Address, jobFields } from '../sending.js';

const POLL_INTERVAL_MS = 1000; // between reads of all jobs, if the API key cannot read events
const MAX_SINGLE_READS = 10; // more members than this, or all of them, are read by listing the group's tasks
export const PAGE_SIZE = 100; // small, because results may be large
const MAX_REOPENS = 32; // concurrent ones, which the transport combines into one batch
const RUN_ENDED = 'scope_cancelled';
const UNNEEDED = 'group_finalized';
const EVENT_TYPES = 'task.succeeded,task.failed,task.cancelled,task.expired,group.finalized';
const DIFFERENCES: Record<string, string> = {
  mailboxId: 'another queue',
  condition: 'another need',
  threshold: 'another need',
  expectedMembers: 'other inputs',
  fingerprint: 'other inputs',
};
/** No failure is older than this. Without any time, the cluster would use that of the reopening. */
const NO_RETRY = '1970-01-01T00:00:00.000Z';

/** One job, and the positions of the inputs that share it. */
export interface Member {
  request: JobRequest;
  indexes: number[];
}

type Ended = [Task, Member];

/** Whether a call has got as many results as it needs. */
export type Outcome = 'reached' | 'missed';

export interface GroupPlan {
  members: readonly Member[];
  name: string | undefined;
  /** The number of accepted jobs that decides the group. By default, it waits for all jobs. */
  threshold: number | undefined;
  ttlMs: number | undefined;
  /** Whether each job is reported as it ends, instead of all when the group is finalized. */
  incremental: boolean;
  priority: number | undefined;
  /** Whether the SDK chose the name, so that only the calling job needs the group. */
  isPrivate: boolean;
  /** The wait of a durable caller. */
  wait: JobWait | undefined;
  /** Aborts the call with its timeout. */
  timeOut: () => void;
}

function cancelByGroup(taskId: string): Operation {
  return operation('POST /tasks/{taskId}/cancel', { params: { taskId }, body: { byGroup: true } });
}

export class GatherGroup {
  id = '';
  /** The number of jobs that failed or were rejected. */
  unusableJobs = 0;
  /** The jobs that ended without a result, by ID, until they are retried. The caller adds them as it counts them. */
  readonly failed = new Map<string, Member>();
  /** Called when a job of `failed` is replaced by its successor. */
  onRetried: (member: Member) => void = () => {};
  readonly #space: Space;
  readonly #plan: GroupPlan;
  readonly #signal: AbortSignal;
  readonly #caller: JobContext | undefined;
  readonly #retriedAt: string | undefined;
  /** The members that have not been seen to end, by the ID of their latest generation. */
  readonly #pending = new Map<string, Member>();
  /** The pending jobs whose end the next wait could miss. */
  readonly #unread = new Set<string>();
  readonly #successors = new Set<string>();
  #scopeId = '';
  #parentId = '';
  /** The run of the successors, if there are any. It includes the group's run. */
  #retriedIn: string | undefined;
  #cursor: string | undefined;
  #canWatch = true;
  #finalized = false;

  constructor(space: Space, plan: GroupPlan, signal: AbortSignal) {
    this.#space = space;
    this.#plan = plan;
    this.#signal = signal;
    this.#caller = callingJob(space);
    this.#retriedAt = this.#caller?.retriedAt;
  }

  /** Creates or rejoins the group. */
  async join(address: Address): Promise<void> {
    const [space, signal, { members, name, threshold, ttlMs }] = [this.#space, this.#signal, this.#plan];
    this.#parentId = address.scopeId;
    const requests = members.map(({ request }) => request);
    const step = this.#owner !== undefined ? this.#plan.wait?.routine : undefined;
    const body = {
      parentScopeId: address.scopeId,
      mailboxId: address.mailboxId,
      expectedMembers: members.length,
      condition: threshold === undefined ? 'ALL_TERMINAL' : 'N_ACCEPTED',
      threshold,
      callerTaskId: threshold === undefined ? currentJob()?.taskId : undefined,
      cancelWithOwner: this.#owner !== undefined || undefined,
      ownerStep: step?.number,
      cancelWithStep: step !== undefined || undefined,
    } as const;
    const undo = ({ scopeId }: Wire<'GroupCreated'>): Promise<unknown> =>
      space.call('POST /scopes/{scopeId}/cancel', { params: { scopeId } });
    const created =
      name === undefined
        ? (await createOrUndo(space, 'POST /task-groups', { body: { ...body, ttlMs } }, undo, signal)).body
        : await joinNamedGroup(space, { ...body, name }, requests, signal);
    [this.id, this.#scopeId, this.#finalized] = [created.groupId, created.scopeId, created.state === 'FINALIZED'];
  }

  /** Joins the group and submits all jobs, because an earlier caller may have died halfway. */
  async submit(address: Address, trace: TraceFields): Promise<void> {
    const { members, incremental, priority } = this.#plan;
    for (const { request } of members) await writePrepared(this.#space, request.input, this.#signal);
    await this.join(address);
    await this.#confirmOwner();
    if (incremental && !this.#finalized) await this.#watch(); // get a cursor before any job can end
    const submitted = await this.#submitTasks(
      members.map(({ request }) => ({ ...jobFields(request, address, this.#caller, trace), priority })),
    ).catch(async (error: unknown) => {
      if (error instanceof ConflictError) await this.#confirmOwner(); // a retry from a step may have closed the group
      throw error;
    });
    submitted.forEach(({ taskId, created }, index) => {
      this.#pending.set(taskId, members[index]!);
      if (!created && (incremental || this.#finalized || this.#retriedAt)) this.#unread.add(taskId);
    });
  }

  /** The calling job, if the group is cancelled with it. */
  get #owner(): JobContext | undefined {
    return this.#plan.isPrivate ? this.#caller : undefined;
  }

  /** Throws if the calling job has ended. A cancellation reaches only the groups that a job had by then. */
  async #confirmOwner(): Promise<void> {
    const owner = this.#owner;
    if (owner?.taskId === undefined) return;
    const { state } = await this.#readTask(owner.taskId);
    await owner.confirm(this.#signal, { isInDoubt: state !== 'RUNNING' });
  }

  /**
   * Yields the latest generation of each member, in the order of their ends, and those of one read together. Throws
   * `StoppedError` if the run ends.
   */
  async *ended(): AsyncGenerator<Ended[], void> {
    while (this.#pending.size > 0) {
      const ended: Ended[] = [];
      do {
        for (const task of await this.#nextTasks()) {
          const member = this.#pending.get(task.id);
          if (this.#successors.has(task.id)) this.#retriedIn = task.scopeId;
          if (member === undefined || isUnfinished(task)) continue;
          this.#pending.delete(task.id);
          if (task.retriedAs === undefined) ended.push([task, member]);
          else this.#replace(member, task.retriedAs);
        }
      } while (this.#unread.size > 0);
      const cancelled = ended.filter(([task]) => task.outcomeReason === RUN_ENDED);
      if (cancelled.length > 0) await this.#throwIfRunEnded();
      const heldBack = new Set(ended.filter(([task]) => this.#canReopen(task)));
      for (const [task] of cancelled) task.outcomeReason = UNNEEDED;
      yield ended.filter((each) => !heldBack.has(each)).sort(([a], [b]) => byEnd(a, b));
      yield await this.#reopen([...heldBack]);
    }
  }

  /** Returns what the call is blocked on. The group omits successors, so one that must end stands in for it. */
  waitTarget(): WaitTarget {
    const { members, threshold = Infinity } = this.#plan;
    const minEnded = Math.min(threshold + this.unusableJobs, members.length);
    const taskId = minEnded === members.length && [...this.#successors].find((id) => this.#pending.has(id));
    return taskId ? { taskId } : { groupId: this.id, minEnded };
  }

  /** Returns the `waits` of a pause. None of them has been seen to be over, or the job would restart forever. */
  #wakeTargets(): Target[] {
    const { members, threshold } = this.#plan;
    const outside = this.#finalized
      ? [...this.#pending.keys()]
      : [...this.#successors].filter((id) => this.#pending.has(id));
    const others = outside.map((taskId) => ({ taskId }));
    const unfinished = this.#pending.size - others.length;
    const group = { groupId: this.id, keepOnly: unfinished === 0 };
    if (threshold === undefined) {
      return this.#followingAlso(unfinished > 0 ? [group] : [group, others[0]!], outside); // all must end anyway
    }
    const nextEnd = members.length - unfinished + 1;
    const minEnded = this.#successors.size > 0 ? nextEnd : Math.max(nextEnd, threshold + this.unusableJobs);
    const alternatives = [{ ...group, minEnded: Math.min(minEnded, members.length) }, ...others];
    return this.#followingAlso(alternatives, [...this.failed.keys()]);
  }

  /** Adds the jobs that the cluster must keep and show, and whose retry ends the pause, to the last target. */
  #followingAlso(targets: Target[], ids: string[]): Target[] {
    if (ids.length === 0) return targets;
    return [...targets.slice(0, -1), { ...targets.at(-1), followedTaskIds: ids.slice(0, TARGETS_MAX) }];
  }

  /** Makes the successors of failed jobs pending. */
  async followRetried(ids: Iterable<string> = this.failed.keys()): Promise<void> {
    if (!this.#plan.incremental && this.#successors.size === 0 && !this.#retriedAt) return; // all have just been read
    for (const { id, retriedAs } of await this.#readTasks(ids, true)) {
      const member = this.failed.get(id);
      if (member === undefined || retriedAs === undefined) continue;
      this.failed.delete(id);
      this.#replace(member, retriedAs);
      this.onRetried(member);
    }
  }

  /** Whether a retry matters at once. A call that needs all jobs looks for retries when the others have ended. */
  get #watchesRetries(): boolean {
    return this.#plan.threshold !== undefined && this.failed.size > 0;
  }

  /** Returns a job with its stack trace, which events and lists omit. */
  async withDetails(job: Task): Promise<Task> {
    return job.state !== 'FAILED' || 'input' in job ? job : this.#readTask(job.id);
  }

  /** Sends the verdicts and cancels the remaining jobs, unless another call may rejoin them. Never throws. */
  async close(verdicts: ReadonlyMap<string, boolean>, outcome: Outcome | undefined): Promise<void> {
    if (this.#plan.isPrivate && outcome === undefined && this.#caller?.wasCancelled)
      return this.#write([...this.#pending.keys()].map(cancelByGroup));
    if (this.id === '' || (this.#plan.name !== undefined && outcome === undefined)) return;
    const ofMembers = this.#finalized ? [] : [...verdicts].filter(([taskId]) => !this.#successors.has(taskId));
    const writes = ofMembers.map(([taskId, accepted]) =>
      operation(`POST /task-groups/{groupId}/tasks/{taskId}/${accepted ? 'accept' : 'reject'}`, {
        params: { groupId: this.id, taskId },
      }),
    );
    // The jobs of a cancelled run cannot be reopened, so a missed `need` leaves it to the verdicts to end the group.
    // They may not if inputs share a job, because the threshold is then lower than `need`.
    const keepsRun = this.#reopens && outcome === 'missed';
    const cancelsMembers = keepsRun && this.#plan.members.some(({ indexes }) => indexes.length > 1);
    for (const taskId of this.#reopens ? this.#pending.keys() : []) {
      if (!cancelsMembers && !this.#successors.has(taskId)) continue;
      writes.push(cancelByGroup(taskId));
    }
    if (!keepsRun && !this.#finalized) {
      writes.push(operation('POST /scopes/{scopeId}/cancel', { params: { scopeId: this.#scopeId } }));
    }
    await this.#write(writes);
  }

  async #write(writes: Operation[]): Promise<void> {
    await sendWithRetries(this.#space, 'failed to cancel the remaining jobs of a gather', () =>
      sendBatch(this.#space, writes).catch((error: unknown) => {
        if (!(error instanceof ConflictError && 'verdict' in error.details)) throw error; // else another caller's stands
      }),
    );
  }

  #submitTasks(jobs: ReturnType<typeof jobFields>[]): Promise<Wire<'GroupSubmitted'>[]> {
    const [space, params, signal] = [this.#space, { groupId: this.id }, this.#signal];
    return sendInBulk(jobs, async (tasks) => {
      const send = (options: SendOptions) =>
        space.call('POST /task-groups/{groupId}/tasks/submit-many', { params, body: { tasks }, ...options });
      return (await retryWhileBusy(space, send, signal)).tasks;
    });
  }

  get #reopens(): boolean {
    return this.#plan.name !== undefined;
  }

  #canReopen(task: Task): boolean {
    const wasUnneeded = task.state === 'CANCELLED' && task.outcomeReason === UNNEEDED;
    const missedRetry = this.#plan.isPrivate && failedAfterResuming(task, this.#retriedAt);
    return this.#reopens && (wasUnneeded || missedRetry || isOldFailure(task, this.#retriedAt));
  }

  /** Replaces members by new generations. Returns those that the cluster refuses. */
  async #reopen(ended: Ended[]): Promise<Ended[]> {
    const refused: Ended[] = [];
    const { isPrivate, threshold } = this.#plan;
    const lead = isPrivate ? this.#caller?.delivery.message : undefined;
    const tasks = ended.map(([task]) => task);
    const times = lead && (await retryTimes(lead, tasks, (id) => this.#readTask(id), threshold !== undefined));
    const undoing: [Ended, Undo][] = [];
    const resend = async ([task, member]: Ended): Promise<void> => {
      const body = { retriedAt: times?.get(task.id) ?? this.#retriedAt, input: member.request.input };
      const { successorId, undo } = await reopen(this.#space, task.id, body, { signal: this.#signal });
      if (undo) undoing.push([[task, member], undo]);
      else if (successorId === undefined) refused.push([task, member]);
      else this.#replace(member, successorId);
    };
    while (ended.length > 0) {
      await Promise.all(ended.splice(0, MAX_REOPENS).map(resend));
      if (ended.length > 0 || undoing.length === 0) continue;
      const [[task], undo] = undoing[0]!;
      const targets = [{ taskId: undo.hookId ?? task.id }, { groupId: this.id, keepOnly: true }];
      await this.#block(targets, waitForUndo(this.#space, undo, { signal: this.#signal, isForJob: true }));
      ended.push(...undoing.splice(0).map(([each]) => each));
    }
    if (refused.length > 0) await this.#confirmOwner(); // a retry from a step may have closed the group
    return refused;
  }

  #replace(member: Member, successorId: string): void {
    this.#pending.set(successorId, member);
    this.#successors.add(successorId);
    this.#unread.add(successorId);
  }

  /** Call this if the group's run was cancelled. Another caller of a named group does that when it has enough results. */
  async #throwIfRunEnded(): Promise<void> {
    const [{ name, threshold }, params] = [this.#plan, { scopeId: this.#parentId }];
    const isShared = name !== undefined && threshold !== undefined;
    if (isShared && (await this.#read('GET /scopes/{scopeId}', { params })).effective === 'ACTIVE') return;
    throw new StoppedError('gather: the run ended before enough results arrived');
  }

  /** Waits once, unless there are unread jobs. Returns the jobs that may have ended. */
  async #nextTasks(): Promise<Task[]> {
    const watches = this.#canWatch && (this.#plan.incremental || this.#retriedIn !== undefined);
    const included = this.#unread.size > 0 ? [] : await (watches ? this.#watch() : this.#poll());
    const unread = [...this.#unread];
    this.#unread.clear();
    await this.followRetried(unread.filter((id) => this.failed.has(id)));
    return included.concat(await this.#readTasks(unread.filter((id) => this.#pending.has(id))));
  }

  /** Returns the tasks that the response includes, and marks the others that may have ended as unread. */
  async #watch(): Promise<Task[]> {
    const [cursor, retriedIn] = [this.#cursor, this.#retriedIn];
    const holdMs = cursor === undefined ? 0 : HOLD_MS;
    const query = {
      scopeId: retriedIn ?? this.#scopeId,
      types: this.#watchesRetries ? `${EVENT_TYPES},task.resubmitted` : EVENT_TYPES,
      limit: 1000,
      waitSeconds: holdMs / 1000,
      cursor,
      includeTasks: !retriedIn || undefined, // that run also has the results of other callers
    };
    const included: Task[] = [];
    try {
      const { events, nextCursor } = await this.#read('GET /watch', { query }, holdMs);
      this.#cursor = nextCursor;
      if (cursor === undefined) this.#markAllUnread();
      for (const { aggregate, type, payload, task } of events) {
        if (aggregate.id === this.id && (payload as { reason?: string }).reason === RUN_ENDED)
          await this.#throwIfRunEnded();
        if (type === 'task.resubmitted' && this.failed.has(aggregate.id)) this.#unread.add(aggregate.id);
        else if (task !== undefined) included.push(task);
        else if (this.#pending.has(aggregate.id)) this.#unread.add(aggregate.id);
      }
    } catch (error) {
      if (!(error instanceof CursorExpiredError || error instanceof AuthError)) throw error;
      debug('gather: failed to watch events, reading the jobs instead: %s', error.message);
      [this.#cursor, this.#canWatch] = [undefined, error instanceof CursorExpiredError];
    }
    return included;
  }

  /** Like `#watch`, without events. */
  async #poll(): Promise<Task[]> {
    const { incremental } = this.#plan;
    const query = { waitMs: incremental ? POLL_INTERVAL_MS : HOLD_MS };
    if (this.#finalized) {
      // A poll of the group would return at once, so wait for one of the jobs that outlast it.
      const [taskId = ''] = this.#pending.keys();
      const task = await this.#read('GET /tasks/{taskId}', { params: { taskId }, query }, query.waitMs);
      if (!incremental) return [task];
    } else {
      const params = { groupId: this.id };
      const group = await this.#read('GET /task-groups/{groupId}', { params, query }, query.waitMs);
      this.#finalized = group.state === 'FINALIZED';
      if (group.outcomeReason === RUN_ENDED) await this.#throwIfRunEnded();
    }
    if (incremental || this.#finalized) this.#markAllUnread();
    return [];
  }

  #markAllUnread(): void {
    for (const id of this.#pending.keys()) this.#unread.add(id);
    for (const id of this.#watchesRetries ? this.failed.keys() : []) this.#unread.add(id);
  }

  async #readTasks(wanted: Iterable<string>, mayBeGone = false): Promise<Task[]> {
    const read = (id: string): Promise<Task | []> =>
      this.#readTask(id).catch((error: Error) =>
        mayBeGone && error instanceof NotFoundError ? [] : Promise.reject(error),
      );
    const [unread, tasks] = [new Set(wanted), [] as Task[]];
    const members = [...unread].filter((id) => !this.#successors.has(id));
    const wantsAll = members.length > 1 && members.length === this.#plan.members.length;
    if (wantsAll || members.length > Math.max(MAX_SINGLE_READS, this.#plan.members.length / PAGE_SIZE)) {
      let cursor: string | undefined;
      do {
        const page = await this.#read('GET /tasks', { query: { scopeId: this.#scopeId, limit: PAGE_SIZE, cursor } });
        tasks.push(...page.tasks.filter(({ id }) => unread.delete(id)));
        cursor = page.nextCursor ?? undefined;
      } while (cursor !== undefined);
    }
    for (const ids = [...unread]; ids.length > 0;) {
      tasks.push(...(await Promise.all(ids.splice(0, MAX_SINGLE_READS).map(read))).flat());
    }
    return tasks;
  }

  #readTask(taskId: string): Promise<Task> {
    return this.#read('GET /tasks/{taskId}', { params: { taskId } });
  }

  /** Retries through any outage, because the jobs continue in the meantime. */
  async #read<R extends Route>(route: R, parts: RequestParts<R>, holdMs = 0): Promise<ResponseOf<R>> {
    const signal = this.#signal;
    const send = (): Promise<Reply<ResponseOf<R>>> => this.#space.send(operation(route, parts), { holdMs, signal });
    const reading = retryTransient(this.#space, send, { signal });
    return (await (holdMs === 0 ? reading : this.#block(undefined, reading))).body;
  }

  /** Passes on a long poll, during which a durable caller can pause. The default targets are the pending jobs. */
  #block<T>(targets: Target[] | undefined, poll: Promise<T>): Promise<T> {
    const { wait, timeOut } = this.#plan;
    if (wait === undefined) return poll;
    // After a pause, only the long polls have a deadline, because the jobs may have ended in time.
    const cancelTimer = wait.isResumed ? startTimer(wait.expiresAt - now(), timeOut) : undefined;
    return block(wait, targets ?? this.#wakeTargets(), poll).finally(cancelTimer);
  }
}

// The callers of a named group must agree on its inputs and on the order of its results, in both SDKs.

/** Creates the group, or returns the existing one. An abort undoes nothing, because other callers may have joined. */
async function joinNamedGroup(
  space: Space,
  fields: BodyOf<'POST /task-groups'> & { name: string },
  jobs: readonly JobRequest[],
  signal: AbortSignal,
): Promise<Wire<'GroupCreated'>> {
  const caller = callingJob(space);
  const owner = caller?.originId === undefined ? undefined : { ownerKey: caller.taskKey, ownerId: caller.originId };
  const ownerOnly = caller && !caller.origin.sharesNamedGathers;
  const body = { ...fields, ...owner, ownerOnly, fingerprint: fingerprint(jobs) };
  try {
    return await space.call('POST /task-groups', { body, signal });
  } catch (error) {
    if (!(error instanceof ConflictError && 'differs' in error.details)) throw error;
    const differs = error.details.differs as string[];
    // Keys include the queue's name, so another queue always changes the fingerprint too.
    const causes = new Set(
      (differs.includes('mailboxId') ? ['mailboxId'] : differs).map((field) => DIFFERENCES[field]),
    );
    throw new ConflictError(
      `gather '${fields.name}' already exists in this run with ${[...causes].join(' and ')}; ` +
        'repeat the first call to rejoin it, or use another name',
      error,
    );
  }
}

/** The keys are distinct. They are sorted as UTF-8, whose order differs from that of JavaScript's strings. */
function fingerprint(jobs: readonly JobRequest[]): string {
  const keys = jobs.map(({ taskKey }) => Buffer.from(taskKey)).sort((a, b) => a.compare(b));
  return createHash('sha256').update(keys.join('\n')).digest('hex');
}

/** Returns when a job has ended. A cancellation that the cluster has not recorded yet comes last. */
export function endTime({ endedAt }: Task): number {
  return endedAt === undefined ? Number.MAX_SAFE_INTEGER : Date.parse(endedAt);
}

/** Orders jobs by their end, then by ID. */
function byEnd(a: Task, b: Task): number {
  return endTime(a) - endTime(b) || (a.id < b.id ? -1 : 1);
}

type Lead = Pick<Task, 'retriedAt' | 'retryOf'>;
type Read = (taskId: string) => Promise<Task>;

/** Returns whether a member has failed without having worked for its lead's retry. */
function failedAfterResuming(member: Task, retriedAt = NO_RETRY): boolean {
  return member.state === 'FAILED' && member.resent === true && member.retriedAt! < retriedAt;
}

/**
 * Returns the `retriedAt` with which to reopen each member of a durable job's own `gather`, by its ID.
 *
 * A member that was cancelled with its lead is *resumed*, and behaves as if it had kept running. It does not get the time
 * of the lead's retry, or it would reopen the failures that it has already gone on without, and could change a result that
 * a person has approved. If it then fails, the retry reaches it, as it reaches any older job that fails late.
 */
async function retryTimes(
  lead: Lead,
  members: readonly Task[],
  read: Read,
  hasNeed: boolean,
): Promise<Map<string, string>> {
  const { retriedAt = NO_RETRY } = lead;
  // A call that misses a numeric `need` cancels its other members too. The retry of its failed lead reaches those.
  const mayBeUnneeded = ({ state, endedAt = retriedAt }: Task): boolean =>
    hasNeed && state === 'CANCELLED' && endedAt < retriedAt;
  const cancellations = members.some(mayBeUnneeded) ? await cancellationTimes(lead, read) : [];
  const retryTime = (member: Task): string => {
    if (member.state === 'FAILED') {
      // The cluster reopens only a job that is older than this time.
      return new Date(Math.max(Date.parse(retriedAt), Date.parse(member.createdAt) + 1)).toISOString();
    }
    const isResumed =
      !mayBeUnneeded(member) || cancellations.some((at) => member.createdAt <= at && at <= member.endedAt!);
    return isResumed ? (member.retriedAt ?? NO_RETRY) : retriedAt;
  };
  return new Map(members.map((member) => [member.id, retryTime(member)]));
}

/** Returns when earlier generations of the lead were cancelled, as far as they have not been purged. */
async function cancellationTimes({ retryOf }: Lead, read: Read): Promise<string[]> {
  const times: string[] = [];
  try {
    while (retryOf !== undefined) {
      const earlier = await read(retryOf);
      if (earlier.state === 'CANCELLED') times.push(earlier.endedAt!);
      retryOf = earlier.retryOf;
    }
  } catch (error) {
    if (!(error instanceof NotFoundError)) throw error;
  }
  return times;
}
