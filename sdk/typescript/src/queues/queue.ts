/**
 * Job queues. One definition serves both producers and workers.
 *
 * One key in one run is one job with one result, however many producers send it. A queue derives the key from the input,
 * and an agent from the send (`sending`). Keys and payloads have the same format as in the Python SDK, so producers and
 * workers can use different languages.
 */

import {
  type Abortable,
  checkCount,
  checkName,
  checkOptions,
  delayMs,
  type Duration,
  durationMs,
  show,
  timeoutMs,
} from '../config/arguments.js';
import { outageGraceMs } from '../config/config.js';
import { checkAttempts, declare, declareAgentAttempts, leaseSeconds } from '../core/resources/declarations.js';
import type { Space } from '../core/session/space.js';
import type { AnyFunction } from '../core/work/call-tracking.js';
import { currentJob, duringAttempt } from '../core/work/job-context.js';
import { interruptible } from '../core/work/regions.js';
import type { ExecutionSettings } from '../durable/state/routines.js';
import { toolPattern } from '../durable/warnings.js';
import { ConfigError, StoppedError } from '../errors.js';
import { checkFunction } from '../limits/calls/wrapper.js';
import { type RequirementOptions, Requirements } from '../limits/requirements.js';
import { currentRun, followsUse, Run } from '../runs/run.js';
import { parseChoice, type StreamContent } from '../streams/choices.js';
import { type Failure, hookAgent, HOOKS_RUN, type REFUSED_OPTIONS } from './failures.js';
import { gather, type GatherOptions } from './gather/gather.js';
import { Job, type Question, questionOf, type ResultOptions, type TaskFailedError } from './jobs/job.js';
import {
  type FailedOptions,
  findJobs,
  type FoundJob,
  type JobsOptions,
  listFailed,
  listWaiting,
  retryFailed,
  type RetryFailedOptions,
  type WaitingJob,
  type WaitingOptions,
} from './jobs/listings.js';
import { listQuestions, type QuestionsOptions } from './jobs/question-rows.js';
import { type RunOf, Within } from './jobs/within.js';
import { type Batch, map, type MapOptions } from './map/batch.js';
import { JOB_OPTIONS, type JobOptions, JobSettings, type RetryOptions, RetryPolicy } from './options.js';
import { schedule, type ScheduleOptions, unschedule } from './schedules.js';
import { type Address, sendJob, type SendOptions } from './sending.js';

const REPLAY_SECONDS = 30;
const KEPT_AFTER_TTL_MS = 15 * 60_000; // for which the cluster keeps a job whose TTL has passed
const AGENT_CONCURRENCY = 10;
const AGENT_GRACE_MS = 300_000;
const AGENT_PAUSE_AFTER = '10s';
const SHARED_OPTIONS = [
  'attempts',
  'concurrency',
  'lease',
  'outageGrace',
  ...JOB_OPTIONS,
  'backoff',
  'timeout',
  'nonRetryable',
  'slots',
  'limit',
  'budget',
  'failAtCap',
  'replayTimeout',
  'pauseAfter',
  'version',
  'keepHistory',
  'repeatableTools',
  'stream',
] as const;

/** The verb that has defined a queue. */
export type QueueVerb = 'queue' | 'agent';

export interface QueueOptions<I = unknown, R = unknown> extends RequirementOptions<R>, RetryOptions, JobOptions<I> {
  /** The number of failed attempts after which a job fails, from 1 to 100. A new queue gets 5 by default. */
  attempts?: number | undefined;
  /** The number of jobs that each worker process runs at once. Defaults to 1. */
  concurrency?: number | undefined;
  /**
   * How long a job stays with a worker that has died, from 5 seconds to 10 minutes. By default, it is
   * 30 seconds, or two minutes while the cluster is slow.
   */
  lease?: Duration | undefined;
  /**
   * How long a running job continues after its lease should have been renewed, while the cluster does not respond. If only
   * this worker is cut off, another one can run the job meanwhile. At most 10 minutes. Defaults to the client's
   * `outageGrace`, but to 0 with `perPartition`. A job with `slots` has none.
   */
  outageGrace?: Duration | undefined;
  /**
   * Whether an attempt fails if its handler returns after it has caught the refusal of a spent budget. Defaults to
   * true. The recorded calls of a durable job end the attempt regardless.
   */
  failAtCap?: boolean | undefined;
  /**
   * Gives each job a history of its model responses, `step` results and messages, from which the handler resumes after
   * a restart. The cluster stores that content. Only workers need this option.
   */
  durable?: boolean | undefined;
  /**
   * How long a durable job's replay may make no progress before its attempt ends. Defaults to 30 seconds. It is also
   * how long other branches may continue after a wait.
   */
  replayTimeout?: Duration | undefined;
  /**
   * How long a durable job may only wait for other jobs, such as `'10s'`, before it frees its worker. When they end, its
   * handler and its unfinished steps start again. By default, it keeps its worker.
   */
  pauseAfter?: Duration | undefined;
  /**
   * The version of a durable queue's code. Raise it with a change that the jobs in progress cannot replay, and branch on
   * `jobVersion()`. A worker leaves the jobs of later versions to others. Defaults to 1.
   */
  version?: number | undefined;
  /**
   * How long a durable job keeps its history's content after it has succeeded, such as `'7d'`, but no longer than the job
   * itself is kept. Steps then also record a preview of their arguments. By default, success deletes the content.
   */
  keepHistory?: Duration | undefined;
  /**
   * The names of the tools that need not be steps, because they may run again at each replay. Any other fails a job that
   * would wait after it. In a name, `*` matches any text.
   */
  repeatableTools?: readonly string[] | undefined;
  /**
   * Whether a durable job passes the text that its model calls stream, a response that becomes its result, its `part`
   * blocks and its open questions to the readers of `Job.stream`. Only workers need this option. Pass an object to add
   * reasoning and tools, or to leave out the text of models.
   */
  stream?: boolean | StreamContent | undefined;
}

/** The options of `agent` that apply to a failure hook, and `undo`. */
export interface HookOptions extends Omit<AgentOptions, (typeof REFUSED_OPTIONS)[number]> {
  /**
   * Whether the hook undoes the job's steps. A durable queue requires it. With `true`, the hook gets those steps. A retry
   * of the job is refused until the hook has succeeded, and then starts from the first step, with new keys and without the
   * job's `once` results and named gathers.
   */
  undo?: boolean | undefined;
}

/** The options of `queue` without `durable`. Those that are listed here have other defaults. */
export interface AgentOptions<I = unknown, R = unknown> extends Omit<QueueOptions<I, R>, 'durable' | 'pauseAfter'> {
  /**
   * The number of failed attempts after which a job fails, from 1 to 100. By default, a worker declares 10, unless the
   * cluster already has a number for the queue.
   */
  attempts?: number | undefined;
  /** The number of jobs that each worker process runs at once. Defaults to 10. */
  concurrency?: number | undefined;
  /**
   * How long a job may only wait for other jobs before it frees its worker. When they end, its handler and its unfinished
   * steps start again. Defaults to 10 seconds. With `null`, it keeps its worker.
   */
  pauseAfter?: Duration | null | undefined;
  /**
   * How long a running job continues after its lease should have been renewed, while the cluster does not respond. Defaults
   * to the client's `outageGrace`, and then to 5 minutes, also with `perPartition`. A job with `slots` has none.
   */
  outageGrace?: Duration | undefined;
}

/** A job queue. Call it to send a job and wait for the result. */
export interface Queue<I = unknown, R = unknown> {
  /** Sends a job and waits for its result. The errors are those of `send` and `Job.result`. */
  (input: I, options?: ResultOptions): Promise<R>;
  (input: I): Promise<R>; // lets `inputs.map(queue)` compile

  /** The queue's name. */
  readonly name: string;

  /**
   * Sends a job without waiting for its result. If the queue is full, this retries for up to the client's `timeout`.
   *
   * A queue has one job for equal inputs in a run. Each send to an agent is a new job, unless the agent has `key` or
   * `ttl`, or the run has a key and an unfinished or failed job for that input. A job, a step or a `once` function
   * that runs again finds the job that it has sent.
   *
   * @param input Any JSON. Over 64 KiB, it needs a payload store.
   * @throws ConflictError The job with this `key` has another input. Or `key` is omitted in an active run that has a key,
   *   where the agent's job for an equal input has succeeded or was cancelled. Or this definition has no handler, and
   *   lacks the verb, the `key` or the `partition` of the queue's workers.
   */
  send(input: I, options?: SendOptions): Promise<Job<R>>;

  /**
   * Sends one job for each input, waits for enough results, and cancels the remaining jobs.
   *
   * Each call uses its own child run, so it does not reuse the results of earlier calls, unless it has their `name`.
   * In a handler, the call ends with the attempt. In a durable job, it is a step, and has a name by default.
   *
   * @returns The accepted results in input order. With `need` or `accept`, the array can be shorter than `inputs`.
   * @throws TaskFailedError A job has failed and `need` is omitted, or too many failed or were rejected to reach it. In a
   *   job, also if a budget has refused one, unless a numeric `need` is met or `failAtCap` is false.
   * @throws TimeoutError There were not enough results within `timeout`.
   * @throws ConflictError An earlier call with this `name` had another queue, other inputs or another `need`.
   */
  gather(inputs: Iterable<I>, options?: GatherOptions<I, R> & { returnExceptions?: false | undefined }): Promise<R[]>;
  /** With `returnExceptions`, each input has one item: its result, or the error of its failed or rejected job. */
  gather(inputs: Iterable<I>, options: GatherOptions<I, R>): Promise<(R | TaskFailedError<I, R>)[]>;

  /**
   * Returns a batch. A `for await` loop over it runs a job for each input, and gets each row as it ends.
   *
   * In one run, the name and an input identify a row, so running the program again pays for no finished row. Equal inputs
   * share a job. Leaving the loop withdraws the jobs that have not started. A bad row fails alone.
   *
   * The loop throws `BudgetExceededError` at a spent cap, and continues there after a top-up. It throws `TaskFailedError`
   * after `maxFailures`, and `StoppedError` if the run has ended.
   *
   * @param inputs They are read only while the window has room.
   * @throws ConfigError An argument is invalid, or the caller is a durable job, which must use `gather`.
   *
   * @example
   * for await (const row of grade.map(reviews, { name: 'reviews-v1' })) console.log(row.index, row.error ?? row.result);
   */
  map(inputs: Iterable<I> | AsyncIterable<I>, options: MapOptions): Batch<I, R>;

  /**
   * Returns a handle whose methods throw `NotFoundError` unless the job is in the run `within` or in a descendant.
   *
   * @param options `within` is a client from `child` or `run`.
   * @throws ConfigError `within` is missing, or anything else but a client of this queue's space.
   *
   * @example
   * const job = answer.job(jobId, { within: runstate.child('customer', { key: customer }) });
   */
  job(id: string, options: { within: { runId(): Promise<string> } }): Job<R>;
  /**
   * Returns a handle for the job with this ID, without a request. Its methods reject a job of another queue. Outside a
   * handler, `within` is the run of `use`. Otherwise the job can be in any run.
   */
  job(id: string): Job<R>;

  /**
   * Makes the cluster send a job at regular times, until `unschedule` or the end of the run.
   *
   * The same name in the same run updates the schedule. A time is skipped while the previous job is unfinished.
   */
  schedule(name: string, options: ScheduleOptions<I>): Promise<void>;

  /** Ends a schedule, and returns whether it existed. The jobs that it has sent are unaffected. */
  unschedule(name: string, options?: Abortable): Promise<boolean>;

  /**
   * Finds this queue's jobs in the current run and its child runs, including those that have ended, newest job first.
   *
   * @example
   * for (const { job, label } of await answer.jobs({ search: 'acme', since: '2h' })) console.log(job.id, label);
   */
  jobs(options?: JobsOptions): Promise<FoundJob<R>[]>;

  /** Returns this queue's jobs in the current run and its child runs that wait for a message, oldest job first. */
  waiting(options?: WaitingOptions): Promise<WaitingJob<R>[]>;

  /**
   * Returns the open questions of this queue's jobs in the current run and its child runs, oldest job first.
   *
   * Needs the permission `read`.
   */
  questions<Data = unknown>(options?: QuestionsOptions): Promise<Question<Data>[]>;

  /** Returns an error for each failed job of this queue in the current run and its child runs, unless it was retried. */
  failed(options?: FailedOptions): Promise<TaskFailedError<I, R>[]>;

  /**
   * Retries the jobs that `failed` lists, and returns how many were retried. Jobs of ended runs are skipped.
   *
   * It leaves out the jobs whose failure a lead has received, and tells the client's logger their number.
   */
  retryFailed(options?: RetryFailedOptions): Promise<number>;

  /**
   * Sets the function that gets a `Failure` for each job that fails for good, is cancelled or expires.
   *
   * The hook is an agent on the queue `<name>.on_failure`, which `serve` runs together with this one. It works in the
   * worker's run, because that of the job may have ended. The cluster remembers that this queue has a hook, until `setup`
   * removes it.
   *
   * @returns The function, unchanged.
   * @throws ConfigError This queue has no handler or already has a hook, or it has no steps to undo because it is not durable.
   *
   * @example
   * book.onFailure(async ({ input }) => mail.send(input.customer), { undo: true });
   */
  onFailure<H extends (failure: Failure<I>) => unknown>(hook: H, options?: HookOptions): H;

  /** The queue of its `onFailure` hook. Its `failed` and `retryFailed` cover the hook's jobs. */
  readonly hook: Queue<string> | undefined;
}

/** The validated definition of a queue. `run` is that of its client, which its workers serve. */
export class QueueDefinition {
  readonly requirements: Requirements;
  readonly retries: RetryPolicy;
  readonly jobs: JobSettings;
  readonly concurrency: number;
  readonly leaseSeconds: number | undefined;
  readonly failAtCap: boolean;
  /** `undefined` unless the queue is durable. */
  readonly durable: ExecutionSettings | undefined;
  /** The definition of its failure hook. */
  hook: QueueDefinition | undefined;
  /** What it is the failure hook of. */
  hookOf: { queue: QueueDefinition; undo: boolean } | undefined;
  /** Whether it has the defaults of `agent`. */
  readonly #isAgent: boolean;
  readonly #attempts: number | undefined;
  readonly #outageGraceMs: number | undefined;

  constructor(
    verb: QueueVerb,
    readonly run: Run,
    readonly name: string,
    readonly handler: AnyFunction | undefined,
    given: QueueOptions<never, never>,
  ) {
    checkName(name, verb);
    if (handler !== undefined) checkFunction(handler, verb);
    this.#isAgent = verb === 'agent';
    const options = this.#isAgent
      ? withAgentDefaults(given)
      : checkOptions(given, [...SHARED_OPTIONS, 'durable'], verb);
    this.#attempts = options.attempts == null ? undefined : checkAttempts(options.attempts);
    this.requirements = new Requirements(options);
    this.retries = new RetryPolicy(options);
    this.jobs = new JobSettings(name, options, { isAgent: this.#isAgent, hasHandler: handler !== undefined });
    this.concurrency = checkCount(options.concurrency ?? 1, 'concurrency');
    this.leaseSeconds = leaseSeconds(options.lease);
    this.#outageGraceMs = outageGraceMs(options.outageGrace);
    if (this.#outageGraceMs && options.slots != null) {
      throw new ConfigError(
        'outageGrace: a job must stop before another worker can get its slots; omit outageGrace or slots',
      );
    }
    this.failAtCap = options.failAtCap ?? true;
    if (typeof this.failAtCap !== 'boolean') {
      throw new ConfigError(`failAtCap: must be true or false, not ${show(this.failAtCap)}`);
    }
    this.durable = durableSettings(options);
    if (options.durable && handler && 'forget' in handler) {
      throw new ConfigError(
        `queue '${name}': ${this.#isAgent ? 'agent' : 'durable'} has no effect on a handler under once, whose work is ` +
          'not recorded; remove once. To share the result of an input, give the queue a key',
      );
    }
    if ((this.jobs.ttlMs ?? Infinity) + KEPT_AFTER_TTL_MS < (this.durable?.keepMs ?? 0)) {
      throw new ConfigError(
        `queue '${name}': ttl would delete each job with its history before keepHistory has passed. Omit ttl or make ` +
          'it at least as long.',
      );
    }
  }

  /** The options that a worker applies when it polls, as opposed to during an attempt. */
  get pollSettings(): Record<string, unknown> {
    const { concurrency, leaseSeconds: lease, durable, requirements } = this;
    return {
      concurrency,
      lease,
      durable: durable !== undefined,
      attempts: this.#attempts,
      outageGrace: this.#outageGraceMs,
      ...requirements.byOption,
    };
  }

  /** An agent starts no step or model call without the cluster, so it does little harm beside a successor. */
  get outageGraceMs(): number | undefined {
    if (this.#outageGraceMs !== undefined || !this.#isAgent) return this.#outageGraceMs;
    return this.run.space.connection.config.outageGraceMs ?? AGENT_GRACE_MS;
  }

  /** Whether the input decides the key of a job that the caller sends now. */
  get sharesEqualInputs(): boolean {
    return this.jobs.keyedBy !== 'SEND' || (currentJob()?.origin.keysSendsByInput ?? false);
  }

  /** Stores a worker's options with the queue. */
  async storeOptions(mailboxId: string, signal: AbortSignal): Promise<void> {
    if (this.hookOf) return;
    const body = this.jobs.toWire();
    await this.run.space.call('PUT /mailboxes/{mailboxId}/job-options', { params: { mailboxId }, body, signal });
  }

  /** Joins the run and declares the queue. Only a definition with a handler declares the default requirements. */
  async address(run: Run, signal: AbortSignal | undefined): Promise<Address> {
    const { space } = run;
    const { id: scopeId } = await run.identify(signal);
    const requirements = await this.requirements.toWire(space, signal);
    const onFailure = this.hook && (this.hook.hookOf!.undo ? 'UNDO' : 'NOTIFY');
    const settings = { maxAttempts: this.#attempts, requirements: this.handler && requirements, onFailure } as const;
    const queue = await declare(space, 'mailboxes', this.name, settings, signal);
    const requirementsReplaced = queue.replaced?.includes('requirements') ?? false;
    return {
      scopeId,
      mailboxId: queue.id,
      requirements: requirementsReplaced ? undefined : requirements,
      requirementsReplaced,
      hasRetryDelay: Boolean(queue.retryDelaySeconds),
      useRun: undefined,
    };
  }

  /** Returns the run whose jobs the caller lists or retries now. */
  runOfJobs(): Run {
    return this.hookOf ? new Run(this.run.space, { kind: 'name', name: HOOKS_RUN }) : currentRun(this.run);
  }

  /** Declares an agent's default attempts. Only a worker does, because a producer cannot know the worker's options. */
  async declareDefaults(space: Space, signal: AbortSignal | undefined): Promise<void> {
    if (this.#isAgent && this.#attempts === undefined) await declareAgentAttempts(space, this.name, signal);
  }

  /** Calls `submit` with the address for the jobs that the caller sends now, by default to its current run. */
  submitting<T>(
    signal: AbortSignal | undefined,
    submit: (address: Address) => Promise<T>,
    run = currentRun(this.run),
  ): Promise<T> {
    if (this.hookOf) {
      throw new ConfigError(`queue '${this.name}' gets its jobs from the cluster; to test it, use \`testing.failure\``);
    }
    const useRun = followsUse(this.run) || undefined;
    return run.monitor(async () => {
      const address = await this.address(run, signal);
      try {
        return await submit({ ...address, useRun });
      } catch (error) {
        if (error instanceof StoppedError && (await run.info()).key !== undefined) run.signal.throwIfAborted();
        throw error;
      }
    });
  }
}

/** Returns the options of the durable queue that an agent is. */
function withAgentDefaults(given: AgentOptions<never, never> & { durable?: unknown }): QueueOptions<never, never> {
  if (given.durable !== undefined) {
    throw new ConfigError('durable: an agent is always durable; omit this option, or use `runstate.queue`');
  }
  const { concurrency, pauseAfter = AGENT_PAUSE_AFTER } = checkOptions(given, SHARED_OPTIONS, 'agent');
  return {
    ...given,
    durable: true,
    concurrency: concurrency ?? AGENT_CONCURRENCY,
    pauseAfter: pauseAfter ?? undefined,
  };
}

function durableSettings(options: QueueOptions<never, never>): ExecutionSettings | undefined {
  const { durable = false, replayTimeout, pauseAfter, keepHistory, repeatableTools = [], stream = false } = options;
  const choice = parseChoice(stream);
  if (typeof durable !== 'boolean') throw new ConfigError(`durable: must be true or false, not ${show(durable)}`);
  if (!Array.isArray(repeatableTools) || repeatableTools.some((name) => typeof name !== 'string')) {
    throw new ConfigError(
      `repeatableTools: must be an array of names, such as ['search'], not ${show(repeatableTools)}`,
    );
  }
  const version = checkCount(options.version ?? 1, 'version');
  if (!durable) {
    const given = {
      replayTimeout,
      pauseAfter,
      keepHistory,
      version: version === 1 ? undefined : version,
      repeatableTools: options.repeatableTools?.[0],
      stream: choice,
    };
    const [name] = Object.entries(given).find(([, value]) => value !== undefined) ?? [];
    if (name === undefined) return undefined;
    throw new ConfigError(
      `${name}: has no effect without durable: true; pass both or neither, or use \`runstate.agent\``,
    );
  }
  const stallMs = durationMs(replayTimeout ?? REPLAY_SECONDS, 'replayTimeout');
  if (stallMs === 0) throw new ConfigError('replayTimeout: must be more than 0');
  const keepMs = Math.ceil(delayMs(keepHistory ?? 0, 'keepHistory')) || undefined;
  return {
    stallMs,
    version,
    keepMs,
    pauseMs: pauseAfter === undefined ? undefined : durationMs(pauseAfter, 'pauseAfter'),
    repeatableTools: repeatableTools.map(toolPattern),
    stream: choice,
  };
}

const definitions = new WeakMap<object, QueueDefinition>();

/** Returns the definition behind a `Queue`. */
export function definitionOf(queue: object): QueueDefinition | undefined {
  return definitions.get(queue);
}

/** What a queue needs from the client that defines it. */
interface Origin {
  runOf: RunOf;
  /** Makes a queue known to `serve`, and returns it. */
  register: (queue: Queue) => Queue;
}

export function queue(
  verb: QueueVerb,
  run: Run,
  name: string,
  handler: AnyFunction | undefined,
  options: QueueOptions<never, never>,
  origin: Origin,
): Queue {
  const definition = new QueueDefinition(verb, run, name, handler, options);
  // `inputs.map(queue)` passes an index in place of the options.
  const orNone = <T extends object>(given: T | undefined): Partial<T> =>
    typeof given === 'number' ? {} : (given ?? {});
  const call = async (input: unknown, given?: ResultOptions): Promise<unknown> => {
    const wait = checkOptions(orNone(given), ['timeout', 'signal'], `queue '${name}'`);
    timeoutMs(wait.timeout); // an invalid timeout must not send the job
    const send = (signal: AbortSignal | undefined): Promise<Job> => sendJob(definition, input, { signal });
    return (await interruptible(() => duringAttempt(wait.signal, send))).result(wait);
  };
  const created: Queue = Object.assign(Object.defineProperty(call, 'name', { value: name }), {
    send: async (input: unknown, given?: SendOptions) =>
      sendJob(definition, input, checkOptions(orNone(given), ['key', 'priority', 'delay', 'signal'], 'send')),
    gather: (inputs: Iterable<unknown>, given: GatherOptions = {}) => gather(definition, inputs, given),
    map: (inputs: Iterable<unknown> | AsyncIterable<unknown>, given: MapOptions) => map(definition, inputs, given),
    job(id: string, given?: unknown) {
      if (typeof id !== 'string' || id === '') {
        throw new ConfigError(`job: expected an ID, such as job.id or context().jobId, not ${show(id)}`);
      }
      const space = run.space.pin();
      let within: Within | undefined;
      if (given !== undefined && typeof given !== 'number') within = Within.fromOptions(space, given, origin.runOf);
      else if (followsUse(run) && currentJob() === undefined) within = new Within(space, currentRun(run));
      return new Job(space, id, { name }, false, within);
    },
    schedule: (scheduleName: string, given: ScheduleOptions) => schedule(definition, scheduleName, given),
    unschedule: (scheduleName: string, given: Abortable = {}) => unschedule(definition, scheduleName, given),
    jobs: (given: JobsOptions = {}) => findJobs(definition, given),
    waiting: (given: WaitingOptions = {}) => listWaiting(definition, given),
    async questions<Data>(given: QuestionsOptions = {}) {
      const space = run.space.pin();
      const rows = await listQuestions(space, given, async (signal) => {
        const { scopeId, mailboxId } = await definition.address(definition.runOfJobs(), signal);
        return { scopeId, mailboxId };
      });
      return rows.map((row) => questionOf(space, row) as Question<Data>);
    },
    failed: (given: FailedOptions = {}) => listFailed(definition, given),
    retryFailed: (given: RetryFailedOptions = {}) => retryFailed(definition, given),
    hook: undefined,
    onFailure<H extends AnyFunction>(hook: H, given: HookOptions = {}): H {
      const agent = hookAgent(definition, hook, given);
      const hookQueue = queue('agent', run, agent.name, agent.handler, agent.options, origin);
      definition.hook = definitionOf(hookQueue)!;
      definition.hook.hookOf = { queue: definition, undo: agent.undo };
      Object.assign(created, { hook: origin.register(hookQueue) });
      return hook;
    },
  });
  definitions.set(created, definition);
  return created;
}
