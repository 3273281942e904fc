/**
 * `Queue.gather`: sends many jobs, and collects as many results as the caller needs.
 *
 * A `GatherGroup` sends the jobs and follows them, and a `Tally` evaluates each that ends. In a durable job, `gatherAsStep`
 * records the call.
 */

import {
  type Abortable,
  checkCallback,
  checkCount,
  checkName,
  checkOptions,
  type Duration,
  isList,
  show,
  timeoutMs,
} from '../../config/arguments.js';
import { hashArguments } from '../../core/identity/keys.js';
import { now, startTimer } from '../../core/runtime/clock.js';
import { abortable, type LinkedController, withController } from '../../core/runtime/signals.js';
import type { Space } from '../../core/session/space.js';
import { isReference, unescaped, unpack } from '../../core/values/payloads.js';
import { waiting, type WaitTarget } from '../../core/waits/deadlocks.js';
import { retryTransient } from '../../core/waits/long-poll.js';
import type { Task } from '../../core/waits/tasks.js';
import { isOwnSignal, noteRefusal } from '../../core/work/context.js';
import { currentJob, type JobContext, waitingForQueue } from '../../core/work/job-context.js';
import { interruptible, regions } from '../../core/work/regions.js';
import { traceSend } from '../../core/work/tracing.js';
import { describe, type Description, rebuild } from '../../durable/history/exceptions.js';
import { isStart } from '../../durable/history/rules.js';
import { evaluating, isLate, watchingOwnTimer, withJobWait } from '../../durable/other-jobs/job-waits.js';
import { failingJob, type JobWait, type Routine, routines } from '../../durable/state/routines.js';
import { hasStep, runStep, type Step } from '../../durable/step.js';
import { ConfigError, DivergedError, NonRetryableError, NotFoundError, TimeoutError } from '../../errors.js';
import { place, type Placement } from '../../runs/implicit-steps.js';
import { currentRun, type Run } from '../../runs/run.js';
import { Job, taskFailed, TaskFailedError } from '../jobs/job.js';
import { checkPriority, type JobRequest } from '../options.js';
import { type Address, numberEqualRequests, type Source } from '../sending.js';
import { endTime, GatherGroup, type GroupPlan, type Member, type Outcome, PAGE_SIZE } from './gather-group.js';

export interface GatherOptions<I = unknown, R = unknown> extends Abortable {
  /**
   * A later call with this name rejoins the jobs, instead of sending them again. In a handler, the name belongs to its job,
   * and otherwise to the run. The jobs keep running after a timeout, an abort or an error in a callback. A call that still
   * needs results also resends the jobs that an earlier call cancelled and, in a job that was retried, those that had failed.
   */
  name?: string | undefined;
  /**
   * The number of accepted results to return. By default, the call waits until every job has ended, and throws if one has
   * failed. With `'all'`, it omits those instead.
   */
  need?: number | 'all' | undefined;
  /** Decides whether a result counts. It may be async. By default, every result counts. */
  accept?: ((result: R, input: I) => unknown) | undefined;
  /** The maximum wait. By default, there is no limit. */
  timeout?: Duration | undefined;
  /** Called after each job ends. It may be async: the calls are made one at a time, and `gather` waits for them. */
  progress?: ((done: number, total: number) => unknown) | undefined;
  /** Returns one item for each input, with a `TaskFailedError` for a failed or rejected job. Needs `need: 'all'`. */
  returnExceptions?: boolean | undefined;
  /** The priority of the jobs, as for `send`. */
  priority?: number | undefined;
}

export async function gather(queue: Source, given: Iterable<unknown>, options: GatherOptions): Promise<unknown[]> {
  checkOptions(
    options,
    ['name', 'need', 'accept', 'timeout', 'progress', 'returnExceptions', 'priority', 'signal'],
    'gather',
  );
  const { name, accept, progress, priority, need: wanted = 'all' } = options;
  if (!isList(given) || given instanceof Map)
    throw failingJob(`gather: expected an array of inputs, not ${show(given)}`);
  if (name !== undefined) checkName(name, 'name');
  checkCallback(accept, 'accept');
  checkCallback(progress, 'progress');
  checkPriority(priority);
  if (options.returnExceptions && wanted !== 'all') {
    throw new ConfigError('gather: returnExceptions waits for every job, so omit need');
  }
  const inputs = [...given];
  const ms = timeoutMs(options.timeout);
  if (inputs.length === 0) return [];
  const need = wanted === 'all' ? undefined : checkCount(wanted, 'need', 1, inputs.length);

  const byKey = new Map<string, Member>();
  const requests = inputs.map((input, index) => memberRequest(queue, input, index));
  const keys = (queue.sharesEqualInputs ? requests : numberEqualRequests(requests)).map((request, index) => {
    if (!byKey.has(request.taskKey)) byKey.set(request.taskKey, { request, indexes: [] });
    byKey.get(request.taskKey)!.indexes.push(index);
    return request.taskKey;
  });
  const members = [...byKey.values()];
  const space = queue.run.space.pin();
  const threshold = need && fewestJobs(members, need);
  const incremental = (need ?? accept ?? progress) !== undefined;

  const caller = currentJob();
  const planFor = (controller: LinkedController, defaultName?: string, wait?: JobWait): GroupPlan => {
    const isPrivate = name === undefined && defaultName !== undefined;
    const timeOut = (): void => controller.abort(timeoutError(ms, name ?? defaultName, isPrivate));
    const { ttlMs } = queue.jobs;
    return { members, name: name ?? defaultName, threshold, ttlMs, incremental, priority, isPrivate, wait, timeOut };
  };
  const collect = async (run: Run, controller: LinkedController, plan: GroupPlan): Promise<Collected> => {
    if (!options.signal?.aborted) caller?.throwIfEnded();
    const { signal } = controller;
    const until = now() + ms;
    const cancelTimer = startTimer(plan.wait?.isResumed ? Infinity : ms, plan.timeOut);
    const group = new GatherGroup(space, plan, signal);
    const tally = new Tally(queue, space, group, plan, inputs, need, options, signal);
    const target = (): WaitTarget => group.waitTarget();
    const wait = { target, until, signal, abortable: isOwnSignal(options.signal), observer: plan.wait };
    const submit = (address: Address): Promise<unknown[]> =>
      waitingForQueue(address.mailboxId, async () => {
        if (plan.name === undefined && caller) warnIfRepeated(queue.name, caller);
        await traceSend(queue.name, (trace, span) => {
          span.set({ 'messaging.batch.message_count': members.length });
          return evaluating(plan.wait, group.submit(address, trace));
        });
        return waiting(space, wait, (ending) => abortable(tally.collect(), ending));
      });
    try {
      const results = await queue.submitting(signal, submit, run);
      return { results, positions: tally.positions, groupId: group.id };
    } finally {
      cancelTimer();
      controller.abort();
      const close = (): Promise<void> => group.close(tally.verdicts, tally.outcome);
      if (options.signal?.aborted || caller?.signal.aborted) space.session.background.spawn(close);
      else await close();
    }
  };
  return gatherAsStep({
    space,
    run: currentRun(queue.run),
    signal: options.signal,
    queue: queue.name,
    keys,
    need: wanted,
    name,
    returnExceptions: options.returnExceptions ?? false,
    timeoutMs: ms,
    hasCallbacks: (accept ?? progress) !== undefined,
    collect: (run, defaultName, wait) =>
      watchingOwnTimer(
        options.signal,
        withController([options.signal, caller?.signal, wait?.released.signal], (controller) =>
          collect(run, controller, planFor(controller, defaultName, wait)),
        ),
      ),
    rejoin: (run, defaultName) =>
      withController([options.signal, caller?.signal], async (controller) => {
        const group = new GatherGroup(space, planFor(controller, defaultName), controller.signal);
        await queue.submitting(controller.signal, (address) => group.join(address), run);
        return group.id;
      }),
  });
}

/** Returns the request fields of one input. An error names that input. */
function memberRequest(queue: Source, input: unknown, index: number): JobRequest {
  try {
    return queue.jobs.request(queue.run.space, input);
  } catch (error) {
    if (error instanceof Error) Reflect.set(error, 'message', `gather: the input at index ${index}: ${error.message}`);
    throw error;
  }
}

/** Warns about an unnamed call in a handler that may have made it before, and that has no history to resume from. */
function warnIfRepeated(queue: string, { space, delivery }: JobContext): void {
  if (regions.getStore() !== undefined) return;
  const { redelivered, attempt, retryOf } = delivery.message;
  if (!(redelivered ?? (attempt > 1 || retryOf !== undefined))) return;
  space.session.warnOnce(
    `the handler of ${delivery.description} has started again, and calls gather of queue '${queue}' without name. ` +
      "Each start that reaches this call runs and pays for all its jobs. Pass name, or make the handler's queue durable.",
    `unnamed gather ${delivery.mailboxId} ${queue}`,
  );
}

/** Returns the fewest jobs that can supply `need` results. A higher threshold could fail the group too early. */
function fewestJobs(members: readonly Member[], need: number): number {
  const sizes = members.map(({ indexes }) => indexes.length).sort((a, b) => b - a);
  let results = 0;
  return sizes.findIndex((size) => (results += size) >= need) + 1;
}

function timeoutError(ms: number, name: string | undefined, isPrivate: boolean): TimeoutError {
  const rejoins = isPrivate ? 'the next attempt of this job' : `the name '${name}'`;
  const rest = name ? `. Its jobs continue, and ${rejoins} rejoins them` : ', so the remaining jobs were cancelled';
  return new TimeoutError(
    `gather: not enough results within ${ms / 1000} s${rest}. Check that a worker serves the queue, or raise timeout.`,
  );
}

/** Evaluates and counts the jobs of one call as they end. */
class Tally {
  readonly verdicts = new Map<string, boolean>();
  /** Set when `need` is decided, unless a callback has thrown. */
  outcome: Outcome | undefined;
  // These are by input index, in order of arrival.
  readonly #accepted = new Map<number, unknown>();
  readonly #unusable = new Map<number, Task>();
  /** The inputs that `progress` has counted, also those that were retried afterwards. */
  readonly #ended = new Set<number>();
  #reported: Promise<unknown> = Promise.resolve();
  #counting = true;

  constructor(
    private readonly queue: Source,
    private readonly space: Space,
    private readonly group: GatherGroup,
    private readonly plan: GroupPlan,
    private readonly inputs: readonly unknown[],
    private readonly need: number | undefined,
    private readonly options: GatherOptions,
    private readonly signal: AbortSignal,
  ) {
    group.onRetried = ({ indexes }) => {
      if (this.#unusable.has(indexes[0]!)) group.unusableJobs--;
      indexes.forEach((index) => this.#unusable.delete(index));
    };
  }

  /** Returns the value of `gather`. */
  async collect(): Promise<unknown[]> {
    while (this.#counting) {
      await this.#countUntilDecided();
      if (this.need !== undefined) break;
      await this.group.followRetried();
      this.#counting = this.#accepted.size + this.#unusable.size < this.inputs.length;
    }
    this.outcome = this.#accepted.size < (this.need ?? 0) ? 'missed' : 'reached';
    return this.#value();
  }

  /** The index of the input of each item of the value. */
  get positions(): number[] {
    if (this.options.returnExceptions) return [...this.inputs.keys()];
    return [...this.#accepted.keys()].slice(0, this.need).sort((a, b) => a - b);
  }

  /**
   * Returns the time up to which ended jobs are evaluated in parallel, so that a slow `accept` delays no other result.
   *
   * With a numeric `need`, a named call evaluates one job at a time, so that a later call chooses the same results. So
   * does a call that has resumed with a deadline, because the jobs that ended in time must count first. Its replay still
   * overlaps the evaluations from before the pause, or it could not repeat their recorded order.
   */
  async #parallelUntil(): Promise<number> {
    const { wait } = this.plan;
    if (this.need === undefined) return Infinity;
    if (this.options.name !== undefined) return -Infinity;
    return wait?.isResumed ? lastCallBeforePause(wait, this.signal) : Infinity;
  }

  async #countUntilDecided(): Promise<void> {
    const { wait, timeOut } = this.plan;
    const parallelUntil = await this.#parallelUntil();
    const evaluations: Promise<unknown>[] = [];
    const isOver = (): boolean => !this.#counting || this.signal.aborted;
    // A timeout before the last recorded call of `accept` would restart the job, with a new deadline.
    const finishReplay = async (): Promise<void> => {
      while (evaluations.length > 0 && wait?.isResumed && isReplaying(wait)) await evaluations.shift();
    };
    await new Promise<void>((resolve, reject) => {
      const follow = async (): Promise<void> => {
        for await (const ended of this.group.ended()) {
          for (const [job, member] of ended) {
            if (endTime(job) > parallelUntil) await Promise.all(evaluations.splice(0));
            if (isOver()) return;
            if (isLate(wait, job)) return finishReplay().then(timeOut);
            if (job.state !== 'SUCCEEDED') this.group.failed.set(job.id, member);
            const counted = evaluating(wait, this.#count(job, member.indexes)).then(() => this.#counting || resolve());
            counted.catch(reject);
            evaluations.push(counted);
          }
          await (parallelUntil < Infinity ? Promise.all(evaluations.splice(0)) : finishReplay());
          if (isOver()) return;
        }
        // All jobs have ended, but one of the last evaluations can still find that a failed job has been retried.
        await Promise.all(evaluations.splice(0));
        if (!isOver()) await follow();
      };
      follow().catch(reject);
    }).finally(() => {
      this.#counting = false;
      return this.#reported;
    });
  }

  async #count(job: Task, indexes: readonly number[]): Promise<void> {
    const [{ accept, progress }, total, succeeded] = [this.options, this.inputs.length, job.state === 'SUCCEEDED'];
    const wait = { signal: this.signal, waitsOutOutage: true };
    const result = isReference(job.outcome) ? await unpack(this.space, job.outcome, wait) : unescaped(job.outcome);
    const good = succeeded && (accept === undefined || Boolean(await accept(result, this.inputs[indexes[0]!])));
    const { need, group } = this;
    if (!good && need !== undefined && total - this.#unusable.size - indexes.length < need) {
      // Earlier failures must not decide the call if their jobs have been retried since the last event.
      const others = [...group.failed.keys()].filter((id) => id !== job.id);
      if (others.length > 0 && this.#counting) await group.followRetried(others);
    }
    const isRetried = !succeeded && !group.failed.has(job.id);
    if (!this.#counting || this.signal.aborted || isRetried) return;
    if (succeeded && (accept ?? this.need) !== undefined) this.verdicts.set(job.id, good);
    if (!good) this.group.unusableJobs++;
    indexes.forEach((index) => (good ? this.#accepted.set(index, result) : this.#unusable.set(index, job)));
    const [accepted, unusable] = [this.#accepted.size, this.#unusable.size];
    this.#counting = need === undefined ? accepted + unusable < total : accepted < need && total - unusable >= need;
    if (this.#ended.has(indexes[0]!)) return;
    indexes.forEach((index) => this.#ended.add(index));
    const done = this.#ended.size;
    await (this.#reported = this.#reported.then(() => this.signal.aborted || progress?.(done, total)));
  }

  async #value(): Promise<unknown[]> {
    const { space, inputs, need } = this;
    const error = async ([index, job]: [number, Task]): Promise<TaskFailedError> =>
      taskFailed(space, await this.group.withDetails(job), inputs[index]);
    const caller = currentJob();
    const noted = (failure: TaskFailedError): TaskFailedError => {
      if (failure.causeCode && caller?.inheritsRefusals) noteRefusal(failure, { isCap: true });
      return failure;
    };
    const failures = [...this.#unusable].filter(([, { state }]) => state !== 'SUCCEEDED');
    const first = failures.find(([, { state, cause }]) => state === 'FAILED' && cause) ?? failures[0];
    if (this.outcome === 'missed') {
      const cause = first && (await error(first));
      const why = cause?.message ?? 'too many results were not accepted';
      const message = `gather: failed to reach need ${need} (accepted so far: ${this.#accepted.size}): ${why}`;
      throw noted(new TaskFailedError(message, { reason: cause?.reason ?? why, details: cause?.details, cause }));
    }
    const refused = failures.filter(([, { state, cause }]) => state === 'FAILED' && cause);
    const failsAtCap = this.options.returnExceptions ? caller?.inheritsRefusals : caller?.failsAtCap;
    if (need === undefined && refused.length > 0 && failsAtCap) {
      // A durable job would record the incomplete list, and replay it after a top-up.
      const cause = await error(refused.find(([, job]) => job.cause!.exhausted) ?? refused[0]!);
      const message =
        `gather: a budget refused ${refused.length} of ${inputs.length} inputs, which fails the calling job. ` +
        `After a top-up, retry that job. The first error: ${cause.message}`;
      throw noted(new TaskFailedError(message, { reason: cause.reason, details: cause.details, cause }));
    }
    if (this.options.returnExceptions) {
      const items = new Map(this.#accepted);
      for (const entry of this.#unusable) items.set(entry[0], await error(entry));
      return inputs.map((_, index) => items.get(index));
    }
    if (first !== undefined && this.options.need === undefined) {
      const cause = await error(first);
      const message =
        `gather: ${failures.length} of ${inputs.length} inputs of queue '${this.queue.name}' failed. To go on without ` +
        `them, pass need: 'all' or returnExceptions: true. The first error: ${cause.message}`;
      throw new TaskFailedError(message, { reason: cause.reason, details: cause.details, cause });
    }
    return this.positions.map((index) => this.#accepted.get(index));
  }
}

type Item = { result: unknown } | { error: Description };

interface Reference {
  name: string;
  groupId: string;
  items: ({ input: number } | { error: Description })[];
}

/** The value of a call, with the index of the input of each item. */
interface Collected {
  results: unknown[];
  positions: number[];
  groupId: string;
}

interface GatherCall {
  space: Space;
  /** The caller's current run. */
  run: Run;
  signal: AbortSignal | undefined;
  queue: string;
  /** The task key of each input. */
  keys: readonly string[];
  need: number | 'all';
  name: string | undefined;
  returnExceptions: boolean;
  timeoutMs: number;
  /** Whether it runs `accept` or `progress`. */
  hasCallbacks: boolean;
  /** In a step, this gets the default name of the group. */
  collect(run: Run, name?: string, wait?: JobWait): Promise<Collected>;
  /** Returns the ID of the named group, without sending a job. */
  rejoin(run: Run, name: string): Promise<string>;
}

/**
 * In a durable job, `gather` is a step, so a replay sends no job again.
 *
 * Its outcome has the results. If they do not fit in the history, it has a reference to their group instead.
 */
async function gatherAsStep(call: GatherCall): Promise<unknown[]> {
  const { space, queue, timeoutMs, hasCallbacks } = call;
  const routine = routines.getStore();
  if (routine === undefined) return (await call.collect(call.run)).results;
  const identity = identityOf(routine, call);
  const placement = place(routine, call.run, identity, call.signal);
  const errors = [TaskFailedError];
  let isImported = false;
  let reference: Reference | undefined;
  const encode = (item: unknown): Item =>
    item instanceof TaskFailedError ? { error: describe(item, errors) } : { result: item };
  const decode = (item: Item): unknown => {
    if ('result' in item) return item.result;
    const error = rebuild(item.error, errors) as TaskFailedError;
    const jobId = isImported ? undefined : error.jobId;
    return Object.assign(error, { jobId, job: jobId && new Job(space, jobId, { name: queue }) });
  };
  const step: Step = {
    name: `gather:${queue}`,
    identity,
    errors,
    async run(name) {
      const options = { space, name: 'gather', timeoutMs, canYield: !hasCallbacks, hasCallbacks };
      const { results, positions, groupId } = await placement.send((run) =>
        withJobWait(routines.getStore()!, options, (wait) => call.collect(run, name, wait)),
      );
      const items = results.map(encode);
      reference = {
        name,
        groupId,
        items: items.map((item, at) => ('error' in item ? item : { input: positions[at]! })),
      };
      return items;
    },
    refer: () => reference,
    afterImport(recorded) {
      isImported = true;
      return recorded;
    },
  };
  return interruptible(async () => {
    const recorded = (await runStep(routine, step)) as Item[] | Reference;
    checkForm(routine, call, Array.isArray(recorded) ? recorded : recorded.items);
    if (Array.isArray(recorded)) return recorded.map(decode);
    const items = resolveReference(routine, call, placement, recorded, isImported);
    return (await regions.getStore()!.track(items)).map(decode);
  });
}

/** It ignores `returnExceptions`, so that a deploy can add that option for a job whose gather has failed. */
function identityOf(routine: Routine, { keys, need, name, returnExceptions }: GatherCall): string {
  if (returnExceptions && routine.execution.store.origin.keysGathersByReturnExceptions) {
    const withOption = hashArguments(['gather', [keys, need, true, name ?? null]]);
    if (hasStep(routine, withOption)) return withOption;
  }
  return hashArguments(['gather', [keys, need, false, name ?? null]]);
}

/** Ends the attempt if a change of `returnExceptions` would have given the caller another list. */
function checkForm(routine: Routine, { queue, keys, returnExceptions }: GatherCall, items: readonly object[]): void {
  if (returnExceptions ? items.length === keys.length : !items.some((item) => 'error' in item)) return;
  const change = returnExceptions
    ? 'has omitted some inputs, but the call now has returnExceptions'
    : 'has returned errors, but the call no longer has returnExceptions';
  const problem = `the recorded gather of queue '${queue}' ${change}. Keep the old call for this job.`;
  throw routine.interrupt(new DivergedError(problem));
}

/** Returns whether the callbacks have recorded calls left to repeat, of which none can still wait for something. */
function isReplaying({ routine }: JobWait): boolean {
  if (routine.replay.awaited === undefined) return false;
  const { history } = routine.execution.store;
  return history.recordsIn(routine.number).every((record) => !isStart(record) || history.outcomeOf(record));
}

/** Returns when the callbacks of a resumed call made their last recorded call before its first pause, or `-Infinity`. */
async function lastCallBeforePause({ routine, name }: JobWait, signal: AbortSignal): Promise<number> {
  const { job, store } = routine.execution;
  const records = store.history.recordsIn(routine.number);
  const pause = records.findIndex(({ body }) => body.deadline === name);
  const call = records.findLast(({ body }, index) => index < pause && body.key !== undefined);
  if (call === undefined) return -Infinity;
  const request = { params: { taskId: job.taskId! }, query: { number: call.number }, signal };
  const page = await retryTransient(job.space, () => job.space.call('GET /tasks/{taskId}/steps', request), { signal });
  return Date.parse(page.records[0]!.at);
}

async function resolveReference(
  routine: Routine,
  call: GatherCall,
  placement: Placement,
  reference: Reference,
  isImported: boolean,
): Promise<Item[]> {
  const { job, end } = routine.execution;
  const groupId = isImported ? await call.rejoin(await placement.find(), reference.name) : reference.groupId;
  end.keepGroup(groupId);
  const keys = new Set(reference.items.flatMap((item) => ('input' in item ? [call.keys[item.input]!] : [])));
  const jobs = await readResults(call.space, groupId, keys, job.signal).catch((error: unknown) => {
    if (!(error instanceof NotFoundError)) throw routine.interrupt(error);
  });
  if (!jobs || jobs.size < keys.size) {
    const message =
      `failed to replay the gather of queue '${call.queue}': its results were too large for the job's history, and ` +
      'have been purged since. To run its jobs again, retry this job with --from-step.';
    throw routine.interrupt(new NonRetryableError(message));
  }
  const wait = { signal: job.signal, waitsOutOutage: true };
  const items = reference.items.map(async (item) =>
    'input' in item ? { result: await unpack(call.space, jobs.get(call.keys[item.input]!)!.outcome, wait) } : item,
  );
  return routine.guard(Promise.all(items));
}

/** Returns the generation that has succeeded of each member with one of the keys. */
async function readResults(
  space: Space,
  groupId: string,
  keys: Set<string>,
  signal: AbortSignal,
): Promise<Map<string, Task>> {
  const read = <T>(send: () => Promise<T>): Promise<T> => retryTransient(space, send, { signal });
  const { scopeId } = await read(() => space.call('GET /task-groups/{groupId}', { params: { groupId }, signal }));
  const jobs = new Map<string, Task>();
  let cursor: string | undefined;
  do {
    const page = await read(() => space.call('GET /tasks', { query: { scopeId, limit: PAGE_SIZE, cursor }, signal }));
    for (let task of page.tasks.filter(({ taskKey }) => keys.has(taskKey))) {
      while (task.retriedAs !== undefined) {
        const params = { taskId: task.retriedAs };
        task = await read(() => space.call('GET /tasks/{taskId}', { params, signal }));
      }
      if (task.state === 'SUCCEEDED') jobs.set(task.taskKey, task);
    }
    cursor = page.nextCursor ?? undefined;
  } while (cursor !== undefined);
  return jobs;
}
