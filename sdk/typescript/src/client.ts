/** `Runstate`, the client that provides the verbs and the handles. */

import { type Abortable, checkName, type Duration, show } from './config/arguments.js';
import type { RunstateOptions } from './config/config.js';
import { isPlainObject } from './core/runtime/json.js';
import type { Amount } from './core/runtime/money.js';
import { Session } from './core/session/session.js';
import { Space } from './core/session/space.js';
import type { Stored } from './core/values/payloads.js';
import type { AnyFunction } from './core/work/call-tracking.js';
import { reportCost, reportUnits } from './core/work/charges.js';
import { context, type RunContext } from './core/work/context.js';
import { interruptible } from './core/work/regions.js';
import type { JobMessage } from './durable/history/store.js';
import { keepingBusy } from './durable/state/routines.js';
import { callThrough } from './durable/through.js';
import { ConfigError } from './errors.js';
import { BudgetsAPI } from './handles/budgets.js';
import { MailboxesAPI } from './handles/mailboxes.js';
import { PoolsAPI } from './handles/pools.js';
import { QuotasAPI } from './handles/quotas.js';
import { ScopeHandle, ScopesAPI } from './handles/scopes.js';
import { WorkLimitsAPI } from './handles/work-limits.js';
import { budget, type BudgetOptions } from './limits/budget.js';
import { checkFunction } from './limits/calls/wrapper.js';
import { limit, type LimitOptions, slots, type SlotsOptions, take, type TakeOptions } from './limits/capacity.js';
import { once, type OnceFunction, type OnceOptions } from './limits/once/decorator.js';
import { setup, type SetupOptions } from './limits/setup.js';
import { countingSends } from './queues/sending.js';
import type { Question } from './queues/jobs/job.js';
import type { QuestionsOptions } from './queues/jobs/question-rows.js';
import { type AgentOptions, queue, type Queue, type QueueOptions, type QueueVerb } from './queues/queue.js';
import { register } from './queues/redefinitions.js';
import { checkReplay, type CheckReplayOptions, type ReplayReport } from './queues/worker/replay-check.js';
import { serve, type ServeOptions } from './queues/worker/worker.js';
import { emit, runEvents, type RunEvents } from './runs/events.js';
import { currentFacts } from './runs/implicit-steps.js';
import { useBlock } from './runs/owners.js';
import type { PurgeOptions } from './runs/purges.js';
import { childOrigin, type ChildOptions, runOrigin, type RunOptions } from './runs/run-origins.js';
import { currentRun, Run } from './runs/run.js';
import { readRunTotal } from './runs/spending.js';
import { DiagnosticsAPI, type RunStatus, status } from './runs/status.js';
import { sleep, type SleepOptions, together, type TogetherOptions } from './runs/timing.js';
import { ask, type AskOptions, findQuestion, questionsInRun } from './steps/asking.js';
import { part } from './steps/own-parts.js';
import {
  jobStartedAt,
  jobVersion,
  receive,
  receiveAny,
  type ReceiveMessageOptions,
  type ReceiveTopicOptions,
  step,
  type StepOptions,
  type StepResult,
} from './steps/steps.js';
import { type Testing, testing } from './testing/fakes.js';

/**
 * A client for one space and run. Creating it sends no request, and its settings are validated on first use.
 * Under `use`, its verbs work in the current run instead, unless the client came from `run` or `child`.
 *
 * `once`, `limit`, `slots` and `budget` return an async function with the parameters of the one that they wrap. If the
 * last argument of a call is an `AbortSignal`, or an object with one as `signal`, aborting it ends the call's waits.
 */
export class Runstate implements AsyncDisposable {
  #run: Run;
  #ownsSession = true;

  constructor(options: RunstateOptions = {}) {
    this.#run = new Run(new Space(new Session(options)));
  }

  // In the wrappers' signatures, `Args` defaults to `never[]`. Otherwise an inline function's `depth = 2` is `unknown`.

  /**
   * Runs a function once per run for the same arguments, and shares its result with callers in all processes.
   *
   * Concurrent callers wait for the one that runs the function. If that process dies, another caller runs it again, so
   * make its side effects idempotent. The arguments and the result must be JSON. A result over 64 KiB needs a
   * `payloadStore`. `this` and captured variables are not part of the key: if the result depends on them, pass `key`.
   * Without it, a second closure of one function is refused, and so is a method's call on a second object.
   *
   * A call throws the function's own error, and `OnceFailedError` once all attempts have failed. A
   * `NonRetryableError`, or a result that cannot be stored, uses them all.
   *
   * @example
   * const research = runstate.once(async (company: string) => lookUp(company), { name: 'research' });
   */
  once<This, Args extends unknown[] = never[], R = unknown, F = unknown>(
    // With `length`, a generic `F` is inferred unchanged. `options` then rejects it, so the next overload applies.
    fn: F & ((this: This, ...args: Args) => R) & { length: number },
    options: NoInfer<
      OnceOptions<This, Args> & (((this: This, ...args: Args) => R) & Pick<F, keyof F> extends F ? unknown : never)
    >,
  ): OnceFunction<This, Args, Stored<Awaited<R>>>;
  /** A generic function stays generic. TypeScript cannot add `forget` to such a type, although the method exists. */
  once<This, Args extends unknown[] = never[], R = unknown>(
    fn: (this: This, ...args: Args) => R,
    options: NoInfer<OnceOptions<This, Args>>,
  ): (this: This, ...args: Args) => Promise<Stored<Awaited<R>>>;
  once(fn: AnyFunction, options: OnceOptions<never, never>): AnyFunction {
    return once(this.#run, fn, options);
  }

  /**
   * Rate-limits a function across all workers, by taking units from a shared quota before each call.
   *
   * Calls wait in a FIFO queue, and throw `TimeoutError` after `timeout`. Units are refunded only with `cost`.
   *
   * @example
   * const search = runstate.limit('search', searchWeb, { max: 60, per: 'minute' });
   */
  limit<This, Args extends unknown[] = never[], R = unknown>(
    name: string,
    fn: (this: This, ...args: Args) => R,
    options?: NoInfer<LimitOptions<This, Args, Awaited<R>>>,
  ): (this: This, ...args: Args) => Promise<Awaited<R>>;
  limit(name: string, fn: AnyFunction, options: LimitOptions<never, never, never> = {}): AnyFunction {
    return limit(this.#run, name, fn, options);
  }

  /** Reports units that the current call has used, under a `limit` that has a `cost`. */
  reportUnits(units: number, options?: { limit?: string }): void {
    reportUnits(units, options);
  }

  /** Takes units from an existing quota, waiting in its FIFO queue. Throws `TimeoutError` after `timeout`. */
  async take(name: string, options: TakeOptions = {}): Promise<void> {
    return interruptible(() => take(this.#current, name, options));
  }

  /**
   * Limits concurrency across all workers, by holding slots of a shared pool during each call of a function.
   *
   * Calls wait in a FIFO queue, and throw `TimeoutError` after `timeout`. If the lease is lost, `context().signal`
   * aborts, and the call throws `LeaseLostError` when the function has ended.
   *
   * @example
   * const render = runstate.slots('browser', renderPage, { max: 5 });
   */
  slots<This, Args extends unknown[] = never[], R = unknown>(
    name: string,
    fn: (this: This, ...args: Args) => R,
    options?: NoInfer<SlotsOptions<This, Args>>,
  ): (this: This, ...args: Args) => Promise<Awaited<R>>;
  slots(name: string, fn: AnyFunction, options: SlotsOptions<never, never> = {}): AnyFunction {
    return slots(this.#run, name, fn, options);
  }

  /**
   * Reserves money from a shared budget before each call of a function, and charges its cost afterwards.
   *
   * A call throws `BudgetExceededError`, without running the function, if the budget does not cover `reserve`. With
   * `timeout`, it first waits for money that is only reserved. A cost above the reservation is charged in full. A call
   * that is aborted while running is charged its reservation, and one that throws what it passed to `reportCost`.
   *
   * With `per: 'run'` or `by`, the current run selects the total, and the error's `details` have its `key`.
   *
   * @example
   * const callModel = runstate.budget('llm', askModel, { reserve: 0.4, cost: (response) => response.usd, limit: 50 });
   */
  budget<This, Args extends unknown[] = never[], R = unknown>(
    name: string,
    fn: (this: This, ...args: Args) => R,
    options: NoInfer<BudgetOptions<This, Args, Awaited<R>>>,
  ): (this: This, ...args: Args) => Promise<Awaited<R>>;
  budget(name: string, fn: AnyFunction, options: BudgetOptions<never, never, never>): AnyFunction {
    return budget(this.#run, name, fn, options);
  }

  /** Reports money that the current call under `budget` has spent, so that it is charged even if the call throws. */
  reportCost(amount: Amount, options?: { budget?: string }): void {
    reportCost(amount, options);
  }

  /**
   * Defines a job queue. Workers run its handler with `serve`, and producers call the returned `Queue`.
   *
   * Delivery is at-least-once, so make the handler idempotent. The same input in the same run is one job with one
   * result, until its `ttl` has passed. Inputs and results must be JSON, and need a `payloadStore` over 64 KiB.
   *
   * @example
   * const review = runstate.queue('reviews', async (path: string) => check(path), { concurrency: 4 });
   */
  queue<I, R>(
    name: string,
    handler: (input: I) => R,
    options?: NoInfer<QueueOptions<I, Awaited<R>>>,
  ): Queue<I, Stored<Awaited<R>>>;
  /** Defines a queue that only sends jobs, for example to Python workers. */
  queue<I = unknown, R = unknown>(name: string, options?: QueueOptions<I, R>): Queue<I, Stored<R>>;
  queue(name: string, handler?: AnyFunction | QueueOptions<never, never>, options?: QueueOptions<never, never>): Queue {
    return this.#define('queue', name, handler, options);
  }

  /**
   * Defines a durable queue with the defaults that an agent needs.
   *
   * Its jobs resume after any restart. It differs from `queue` with `durable: true` only in its defaults. Above all, each
   * send is a new job, unless it has a key or the agent has `key` or `ttl`. Producers apply that rule, so they too must
   * define it with `agent`.
   *
   * @example
   * const research = runstate.agent('researchers', async (topic: string) => takeNotes(topic));
   */
  agent<I, R>(
    name: string,
    handler: (input: I) => R,
    options?: NoInfer<AgentOptions<I, Awaited<R>>>,
  ): Queue<I, Stored<Awaited<R>>>;
  /** Defines an agent that only sends jobs, for example to Python workers. */
  agent<I = unknown, R = unknown>(name: string, options?: AgentOptions<I, R>): Queue<I, Stored<R>>;
  agent(name: string, handler?: AnyFunction | AgentOptions<never, never>, options?: AgentOptions<never, never>): Queue {
    return this.#define('agent', name, handler, options);
  }

  #define(verb: QueueVerb, name: string, handler: object | undefined, options: object | undefined): Queue {
    const runOf = (client: unknown): Run | undefined => (client instanceof Runstate ? client.#current : undefined);
    const origin = { runOf, register };
    if (!isPlainObject(handler)) {
      return register(queue(verb, this.#run, name, handler as AnyFunction | undefined, options ?? {}, origin));
    }
    if (options !== undefined) {
      throw new ConfigError(`${verb}: the options must come last: ${verb}(name, handler, options)`);
    }
    return queue(verb, this.#run, name, undefined, handler, origin);
  }

  /**
   * Records the outcome of each call in the history of a durable job, so that a restart does not repeat it.
   *
   * Unlike `once`, a step is no cache: two equal calls run twice. Outside a durable job, it is a plain call.
   *
   * The arguments must be JSON, unless there is a `key`. The result can also have built-in types such as `Date`, `Map`
   * and `Buffer`. An error is recorded with its name, message, cause and JSON properties, and keeps its class if that is
   * built in, the SDK's or listed in `errors`. The caller gets the recorded form the first time too.
   *
   * A call that is interrupted runs again with the same `context().key`. Pass that to other systems as an idempotency key.
   * It has at most 39 characters. In a plain job or a `once` function, each call has its own key too, and the next attempt
   * gives an equal call the same one.
   *
   * @example
   * const refund = runstate.step((order: string) => payments.refund(order, context()?.key), { name: 'refund' });
   */
  step<This, Args extends unknown[] = never[], R = unknown>(
    fn: (this: This, ...args: Args) => R,
    options: NoInfer<StepOptions<This, Args>>,
  ): (this: This, ...args: Args) => Promise<StepResult<Awaited<R>>>;
  step(fn: AnyFunction, options: StepOptions<never, never>): AnyFunction {
    return step(fn, options);
  }

  /**
   * Asks a person a question from a durable job. Returns the answer, or `null` after the timeout.
   *
   * The job pauses and frees its worker, as in `receive`. The question takes one answer, from `Question.answer`, the
   * console or `runstate answer`. A replay that asks something else never gets that answer, and diverges instead.
   *
   * @param question JSON of at most 32 KiB, except `null`. The console shows an object's `text` first.
   * @throws ConfigError The caller is not in the handler of an `agent` or of a queue with `durable: true`.
   * @throws ValidationError The question is too large.
   *
   * @example
   * const answer = await runstate.ask(`Refund ${amount} for order ${order}?`, { timeout: '3d' });
   * if (answer === true) await pay(order, amount);
   */
  ask<T = unknown>(question: unknown, options: AskOptions = {}): Promise<T | null> {
    return ask(question, options) as Promise<T | null>;
  }

  /**
   * Returns a question of the run or its child runs, even if it is no longer open.
   *
   * @param id The `id` of a question, or the `questionId` of an event.
   * @throws NotFoundError The ID is wrong or belongs to another run, or the question's job has been deleted.
   * @throws AuthError The API key lacks the permission `read`.
   *
   * @example
   * const question = await runstate.question(id);
   * await question.answer(true, { by: user.email });
   */
  async question<Data = unknown>(id: string, options: Abortable = {}): Promise<Question<Data>> {
    return findQuestion(this.#current, id, options) as Promise<Question<Data>>;
  }

  /**
   * Returns the open questions of all queues in the run and its child runs, oldest job first.
   *
   * Needs the permission `read`.
   */
  async questions<Data = unknown>(options: QuestionsOptions = {}): Promise<Question<Data>[]> {
    return questionsInRun(this.#current, options) as Promise<Question<Data>[]>;
  }

  /**
   * Returns the next message that `Job.send` has sent to this durable job on a topic, or `null` after the timeout.
   *
   * If there is none yet, the job pauses and frees its worker, once its parallel branches are idle. It resumes from its
   * history when a message arrives. One that was sent after the timeout does not count.
   *
   * The paused call never settles, so no `catch` or `finally` around it runs. `context().signal` aborts instead.
   *
   * @throws ConfigError The caller is not in the handler of an `agent` or of a queue with `durable: true`.
   *
   * @example
   * const receipt = await runstate.receive<string>('payment', { timeout: '1h' });
   */
  receive<T = unknown>(topic: string, options: ReceiveTopicOptions = {}): Promise<T | null> {
    return receive(topic, options) as Promise<T | null>;
  }

  /**
   * Returns the topic and data of the earliest message on any of 1 to 64 topics, or `null` after the timeout.
   *
   * It is one wait, and pauses like `receive`. Other messages stay pending.
   *
   * @throws ConfigError The caller is not in the handler of an `agent` or of a queue with `durable: true`.
   *
   * @example
   * const answer = await runstate.receiveAny(['confirmed', 'cancelled'], { timeout: '1d' });
   * if (answer?.topic !== 'confirmed') await release(booking);
   */
  receiveAny<T = unknown, Topic extends string = string>(
    topics: readonly Topic[],
    options: ReceiveMessageOptions = {},
  ): Promise<JobMessage<T, Topic> | null> {
    return receiveAny(topics, options) as Promise<JobMessage<T, Topic> | null>;
  }

  /**
   * Adds a part to the stream of the running job. Calls `fn` with the function that appends text, and returns its result.
   *
   * `write` never waits. Each call of `part` is a part of its own, which ends with `fn` or its promise. So is the
   * text that a step writes with it. A replay that writes the same text sends nothing, and any other text replaces the
   * part. Without `stream: true`, in a step with `stream: false`, or outside a job, `write` does nothing.
   *
   * @param name What readers get as the `name` of its pieces.
   * @throws ConfigError The name is invalid, or `write` is called with something other than a string.
   *
   * @example
   * runstate.part('status', (write) => write('Searching…'));
   */
  part<T>(
    name: string,
    fn: (write: (text: string) => void) => T,
  ): T extends PromiseLike<unknown> ? Promise<Awaited<T>> : T;
  part(name: string, fn: (write: (text: string) => void) => unknown): unknown {
    return part(name, fn);
  }

  /**
   * Returns the `version` that its queue had when this durable job began. Branch on it to keep old code for old jobs.
   *
   * It records nothing, so any branch or step can call it. Do not cache it, because jobs of several versions share a
   * worker.
   *
   * @throws ConfigError The caller is not in the handler of an `agent` or of a queue with `durable: true`.
   *
   * @example
   * const prompt = runstate.jobVersion() >= 2 ? `Ticket: ${ticket}` : `Ticket ${ticket}`;
   */
  jobVersion(): number {
    return jobVersion();
  }

  /**
   * Returns when this durable job began. Use it for the date in a prompt, because no replay changes it.
   *
   * It never waits, so any branch, step or synchronous helper can call it. Outside a durable job, and in a `once`
   * function, it returns the current time.
   *
   * @example
   * const prompt = `It is ${runstate.jobStartedAt().toISOString()}. Research ${topic}.`;
   */
  jobStartedAt(): Date {
    return jobStartedAt();
  }

  /**
   * Runs a worker until the run ends, the signal aborts, or the process receives SIGTERM or Ctrl-C.
   *
   * The worker finishes its current jobs before it resolves. A second Ctrl-C returns them to the queue and exits. If a
   * handler throws, the worker logs the error and the job is retried after the queue's `backoff`.
   *
   * It serves the current run and its descendants.
   */
  serve(options: ServeOptions = {}): Promise<void> {
    return serve(this.#space.session, options);
  }

  /**
   * Replays the unfinished jobs of durable queues with this program's code, to learn whether they would resume.
   *
   * Call it before a deploy. It needs the permissions `read` and `content`, takes no lease and changes nothing in the
   * cluster. It calls no model, and runs no step that has ended or that is new.
   *
   * **The handler's own code runs,** as it does at each wake. That includes tools that are not steps, and the code of an
   * unfinished step up to its last recorded call.
   *
   * @example
   * process.exit((await runstate.checkReplay()).ok ? 0 : 1);
   */
  checkReplay(options: CheckReplayOptions = {}): Promise<ReplayReport> {
    return checkReplay(this.#space.session, options);
  }

  /**
   * Sleeps on a durable timer. After a restart, the same call sleeps only for the remaining time.
   *
   * @param name The timer's name. In a job, each call has its own timer. Elsewhere, all callers with this name in the run
   * wake together, and later calls return at once.
   * @param duration Rounded up to whole seconds.
   */
  sleep(name: string, duration: Duration, options?: Abortable): Promise<void>;
  sleep(name: string, options: SleepOptions): Promise<void>;
  async sleep(name: string, duration: Duration | SleepOptions, options?: SleepOptions): Promise<void> {
    if (!isPlainObject(duration))
      return interruptible(() => sleep(this.#current, name, duration as Duration, options ?? {}));
    if (options !== undefined) throw new ConfigError('sleep: pass one options object, such as { until, signal }');
    return interruptible(() => sleep(this.#current, name, undefined, duration));
  }

  /**
   * Waits at a named barrier until `count` workers have arrived. After the release, calls return immediately.
   *
   * Concurrent calls in one process count separately. An arrival still counts after its call times out.
   */
  async together(name: string, count: number, options: TogetherOptions = {}): Promise<void> {
    return interruptible(() => together(this.#current, name, count, options));
  }

  /**
   * Creates the quotas, pools, budgets and queues that do not exist, and checks or updates those that do.
   *
   * Without `update`, it throws `ConflictError` if a resource never had these settings. If one resource fails, the
   * others may still have been changed.
   *
   * @example
   * await runstate.setup({ limits: { search: { max: 120, per: 'minute' } }, update: true });
   */
  setup(options: SetupOptions): Promise<void> {
    return setup(this.#space, options);
  }

  /** Returns a client for the run with this name, which it joins or creates on first use. That client ignores `use`. */
  run(name: string, options?: RunOptions): Runstate;
  /** Returns a client for an existing run, active or ended. Its first use throws `NotFoundError` if there is none. */
  run(existing: { id: string }): Runstate;
  run(run: string | { id: string }, options?: RunOptions): Runstate {
    return Runstate.#view(new Run(this.#space, runOrigin(run, options)));
  }

  /**
   * Returns a client for a child of the current run, which is created on first use. That client ignores `use`.
   *
   * `name` is only a label. Each call gives a new child, unless it has the `key` of an earlier one, or a durable job
   * replays it.
   *
   * @example
   * const request = runstate.child('request', { key: requestId, tags: { customer: 'acme' } });
   */
  child(name?: string, options: ChildOptions = {}): Runstate {
    const parent = this.#current;
    let origin = childOrigin(name, options);
    const facts = currentFacts();
    if (facts !== undefined && origin.key === undefined) {
      const key = `runstate:${facts.childKey(parent.path, name ?? null, origin.tags ? { tags: origin.tags } : {})}`;
      origin = { ...origin, key, sharesCap: true };
    }
    return Runstate.#view(new Run(this.#space, origin, parent));
  }

  /**
   * Calls `fn` with the run of a client as the current run, and returns its result. Calls of `use` can nest.
   *
   * In `fn` and all that it starts, the verbs and meters of the default export and of `new Runstate()` work in that run.
   * So do the handlers of the jobs that they send. A verb of another space or cluster throws `ConfigError`. Once an async
   * `fn` has ended, a split budget refuses the work that it has left running, unless `fn` has returned a stream. A generator,
   * `ReadableStream` or `Response` that `fn` returns keeps the run wherever it is read.
   *
   * @example
   * const answer = await runstate.use(request, () => research('tides'));
   */
  use<T>(run: Runstate, fn: () => T): T {
    if (!(run instanceof Runstate)) {
      throw new ConfigError(`use: expected a client, such as child(name) or run({ id }) returns, not ${show(run)}`);
    }
    checkFunction(fn, 'use');
    return useBlock(run.#run, fn, countingSends());
  }

  /**
   * Returns the ID of the run, joining it if necessary.
   *
   * Throws `StoppedError` if this client has seen the run end, unless it was opened by its key or ID.
   */
  async runId(): Promise<string> {
    return (await this.#current.identify()).id;
  }

  /**
   * Returns what the run and its descendants have been charged to a budget in all periods, as a decimal string.
   *
   * The total includes descendants that have been deleted, and no reservations. It can be read until the run itself is
   * deleted, by default 7 days after its end. Its key then gives a new run, which has spent nothing. To read an ended
   * run from another process, open it by its key or ID.
   *
   * @param budget The budget's name. If a meter or a `budget` verb of this process declares it, and no call has created
   * it yet, the total is zero.
   * @throws NotFoundError The budget neither exists nor is declared, or the run has been deleted.
   * @throws ValidationError The run is a child without a name, a key or tags, so its charges count for its parent.
   */
  async spent(budget: string): Promise<string> {
    const run = this.#current;
    checkName(budget, 'budget');
    return readRunTotal(run.space, budget, (await run.info()).id);
  }

  /** Cancels the run, so that no new work starts in it or its descendants. Running work sees its signal abort. */
  async stop(): Promise<void> {
    return this.#current.end('cancel');
  }

  /** Ends the run as `stop` does, but records it as completed. A handler can finish its request and then return. */
  async finish(): Promise<void> {
    return this.#current.end('complete');
  }

  /**
   * Permanently deletes the ended run with its descendants and results. Budgets keep their spending.
   *
   * Throws `ConflictError` if the run is active, or a client still holds a lease or a reservation in it.
   */
  async purge(options?: PurgeOptions | void): Promise<void> {
    return this.#current.purge(options ?? {});
  }

  /** Returns the run's state, its workers and its waiters. This also works after the run has ended. */
  async status(): Promise<RunStatus> {
    return status(this.#current);
  }

  /** Returns the run, signal, attempt and key of the calling work, or `undefined` outside any such work. */
  context(): RunContext | undefined {
    return context();
  }

  /**
   * Runs work when a queue or a limiter that several jobs share has a slot for it, and returns its result.
   *
   * The work stays in the caller's job and run. The queue gets a task that lasts until the work has ended, or until a
   * pause, a spent budget or a cancellation interrupts it. A replay takes no slot until the work makes a call that the
   * history lacks.
   *
   * @param enqueue Gets the task, which the queue must call once and await. If it throws or rejects before the task has
   * started, so does this call.
   *
   * @example
   * const reply = await runstate.callThrough((task) => limiter.schedule(task), () => client.responses.create(request));
   */
  callThrough<T>(enqueue: (task: () => Promise<void>) => unknown, work: () => T): Promise<Awaited<T>> {
    return callThrough(enqueue, work) as Promise<Awaited<T>>;
  }

  /**
   * Adds an event to the current run, and returns its cursor. In a handler, it also becomes the job's latest event.
   *
   * Each event is one write, so use it for progress and not for every token. The replay of a durable job does not add it
   * again.
   *
   * @param type A name without a dot, such as `'progress'`.
   * @param data A JSON object of at most 4,096 bytes.
   * @throws LeaseLostError The calling handler has lost its job.
   */
  async emit(type: string, data?: object, options: Abortable = {}): Promise<string> {
    return keepingBusy('emit', emit(this.#current, type, data, options));
  }

  /** Call `events()` to follow the run's events. `events.watch()` and `events.list()` cover the whole space. */
  get events(): RunEvents {
    return runEvents(this.#run);
  }

  /** Helpers for unit tests, which need no server. */
  get testing(): Testing {
    return testing;
  }

  get scopes(): ScopesAPI {
    return new ScopesAPI(this.#space);
  }

  /** Returns a handle for the run with this ID, without sending a request. */
  scope(id: string): ScopeHandle {
    return new ScopeHandle(this.#space, id);
  }

  get quotas(): QuotasAPI {
    return new QuotasAPI(this.#space);
  }

  get pools(): PoolsAPI {
    return new PoolsAPI(this.#space);
  }

  get budgets(): BudgetsAPI {
    return new BudgetsAPI(this.#space);
  }

  get mailboxes(): MailboxesAPI {
    return new MailboxesAPI(this.#space);
  }

  get workLimits(): WorkLimitsAPI {
    return new WorkLimitsAPI(this.#space);
  }

  get diagnostics(): DiagnosticsAPI {
    return new DiagnosticsAPI(this.#space);
  }

  get spaceId(): string {
    return this.#space.id;
  }

  /** The name of this worker, which the cluster shows as the holder of its leases. */
  get holder(): string {
    return this.#space.identity.holder;
  }

  /** Returns a client for another space that shares this client's identity and connections. */
  withSpace(spaceId: string): Runstate {
    return Runstate.#view(new Run(new Space(this.#space.session, checkName(spaceId, 'spaceId'))));
  }

  /** Changes the client's options. Leases that are already held keep their settings. */
  configure(options: RunstateOptions): void {
    this.#space.session.configure(options);
  }

  /**
   * Closes the connections and stops renewing leases, which then expire. An idle client needs no closing to exit.
   *
   * This has no effect on a client from `run`, `child` or `withSpace`, which shares the connections of the original.
   */
  async close(): Promise<void> {
    if (this.#ownsSession) await this.#space.session.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  get #current(): Run {
    return currentRun(this.#run);
  }

  get #space(): Space {
    return this.#run.space;
  }

  /** @internal */
  static runOf(client: Runstate): Run {
    return client.#run;
  }

  static #view(run: Run): Runstate {
    const view = new Runstate();
    [view.#run, view.#ownsSession] = [run, false];
    return view;
  }
}

/** The package's default export. */
export const defaultClient = new Runstate();
