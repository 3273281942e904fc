/** The loop over a batch: reads rows while the window has room, yields those that end, and decides when to stop. */

import { type Abortable, checkCount, checkName, checkOptions, isList, show } from '../../config/arguments.js';
import { hashArguments } from '../../core/identity/keys.js';
import { shellWord } from '../../core/resources/declarations.js';
import { now, timings } from '../../core/runtime/clock.js';
import { abortable, LinkedController } from '../../core/runtime/signals.js';
import type { Space } from '../../core/session/space.js';
import type { Wire } from '../../core/transport/routes.js';
import { unpack } from '../../core/values/payloads.js';
import { retryTransient } from '../../core/waits/long-poll.js';
import type { Task } from '../../core/waits/tasks.js';
import { callingJob, currentJob, waitingForQueue } from '../../core/work/job-context.js';
import { type TraceFields, traceSend } from '../../core/work/tracing.js';
import { writePrepared } from '../../durable/engine/stored-values.js';
import { failingJob, routines } from '../../durable/state/routines.js';
import {
  BudgetExceededError,
  ConfigError,
  DeadlineExceededError,
  ScopeCancelledError,
  StoppedError,
} from '../../errors.js';
import { currentRun, Run } from '../../runs/run.js';
import { Job, jobError, TaskFailedError } from '../jobs/job.js';
import type { JobRequest } from '../options.js';
import { type Address, jobFields, type Source } from '../sending.js';
import { Bar, type BatchProgress, noProgress, summarize, Tracker } from './progress.js';
import { type Ended, type NewRow, Window } from './window.js';

const FILL_MS = 500; // after which the rows of a slow source are sent, although the window has more room
const PUBLISH_MS = 5000;
const OPTIONS = ['name', 'window', 'ordered', 'retryFailed', 'maxFailures', 'total', 'progress', 'signal'] as const;

export interface MapOptions extends Abortable {
  /** The name of the batch. Choose a new one to run the same inputs again, as after a change of the prompt. */
  name: string;
  /** The most rows that are unfinished at once. Make it more than the concurrency of all workers. Defaults to 256. */
  window?: number | undefined;
  /** Whether to yield the rows in input order. Those that wait for their turn count towards `window`. */
  ordered?: boolean | undefined;
  /** Whether to retry the jobs that had failed or were cancelled before their row was sent. */
  retryFailed?: boolean | undefined;
  /** The number of jobs that must fail in a row to stop the sending, or `null` for no limit. Defaults to 20. */
  maxFailures?: number | null | undefined;
  /**
   * The number of rows for which the time and the spending are estimated. Defaults to the size of an array or a set. If
   * there are fewer inputs, the loop is a dry run, which waits for only two attempts of a row.
   */
  total?: number | undefined;
  /** Whether to show the progress if stderr is a terminal. Defaults to true. */
  progress?: boolean | undefined;
}

/** One input of `Queue.map`, and how it has ended. */
export interface Row<I = unknown, R = unknown> {
  /** The input's position, from 0. */
  index: number;
  input: I;
  /** The handler's result, unless there is an `error`. */
  result: R | undefined;
  /** A `TaskFailedError`, or what kept the input from being sent or the result from being read. */
  error: Error | undefined;
  /** The job, unless the input could not be sent. */
  job: Job<R> | undefined;
  /** Whether the job had ended before this row was sent. */
  reused: boolean;
}

/** The rows of `Queue.map`. A `for await` loop over it sends their jobs. */
export interface Batch<I = unknown, R = unknown> extends AsyncIterable<Row<I, R>> {
  /** The progress of the latest loop. */
  readonly progress: BatchProgress;
}

type Inputs = Iterable<unknown> | AsyncIterable<unknown>;
type Settings = MapOptions & { window: number; maxFailures: number };

export function map(queue: Source, inputs: Inputs, options: MapOptions): Batch {
  if (routines.getStore() !== undefined) {
    throw failingJob('map: a durable job cannot replay the order in which rows end. Use `gather` instead.');
  }
  const { name, window = 256, maxFailures = 20, total } = checkOptions(options ?? {}, OPTIONS, 'map');
  if (!(isList(inputs) || Symbol.asyncIterator in Object(inputs)) || inputs instanceof Map) {
    throw new ConfigError(`map: expected an iterable of inputs, not ${show(inputs)}`);
  }
  const settings = {
    ...options,
    name: checkName(name, 'name'),
    window: checkCount(window, 'window'),
    maxFailures: maxFailures === null ? Infinity : checkCount(maxFailures, 'maxFailures'),
  };
  const size = Array.isArray(inputs) ? inputs.length : inputs instanceof Set ? inputs.size : undefined;
  const parent = currentRun(queue.run);
  const caller = callingJob(parent.space);
  const owner = caller?.originId === undefined ? [] : [caller.taskKey, caller.originId];
  const identity = hashArguments([queue.name, name, ...owner]);
  const batch = {
    progress: noProgress(total === undefined ? size : checkCount(total, 'total', 0)),
    async *[Symbol.asyncIterator](): AsyncGenerator<Row> {
      batch.progress = noProgress(batch.progress.total);
      const controller = new LinkedController([options.signal, currentJob()?.signal]);
      try {
        const run = await openRun(parent, name, identity, controller.signal);
        const address = await queue.submitting(controller.signal, (found) => Promise.resolve(found), run);
        yield* new Loop(queue, address, inputs, settings, batch.progress, controller.signal).rows();
      } finally {
        controller.unlink();
      }
    },
  };
  return batch;
}

/** Finds the batch's run, even if it has ended, or creates it. */
async function openRun(parent: Run, name: string, batch: string, signal: AbortSignal): Promise<Run> {
  const { space } = parent;
  const body = { name, batch, parentId: (await parent.info(signal)).id };
  return Run.admitted(space, await retryTransient(space, () => space.call('POST /scopes', { body }), { signal }));
}

/** The loops in progress. Node ends at Ctrl-C without leaving them, so their rows would all run. */
const loops = new Set<Loop>();

function onInterrupt(): void {
  process.off('SIGINT', onInterrupt);
  if (process.listenerCount('SIGINT') > 0) return; // the program decides what Ctrl-C does
  void Promise.all(loops.values().map((loop) => loop.close())).finally(() => process.kill(process.pid, 'SIGINT'));
}

async function* readInputs(inputs: Inputs): AsyncGenerator {
  yield* inputs;
}

/** One pass over the inputs. */
class Loop {
  readonly #queue: Source;
  readonly #space: Space;
  readonly #address: Address;
  readonly #source: AsyncGenerator;
  readonly #settings: Settings;
  readonly #progress: BatchProgress;
  readonly #signal: AbortSignal;
  readonly #window: Window;
  readonly #tracker: Tracker;
  readonly #bar: Bar;
  /** The inputs of the rows that have not been yielded, in input order. */
  readonly #open = new Map<number, unknown>();
  /** Those of the rows that have ended. */
  readonly #ready = new Map<number, Row>();
  #hasInputs = true;
  #taken = 0;
  #failures = 0; // of jobs, since the last success
  #lastFailure: Error | undefined;
  #hasWorked = false; // whether any job has succeeded during the loop
  #hasSucceeded = false; // since the last check
  #hasWoken = false; // since the last success
  #checkAt = 0;
  #publishAt = 0;

  constructor(
    queue: Source,
    address: Address,
    inputs: Inputs,
    settings: Settings,
    progress: BatchProgress,
    signal: AbortSignal,
  ) {
    this.#queue = queue;
    this.#space = queue.run.space.pin();
    this.#address = { ...address, useRun: true };
    this.#source = readInputs(inputs);
    this.#settings = settings;
    this.#progress = progress;
    this.#signal = signal;
    this.#window = new Window(this.#space, address, settings.retryFailed ?? false, signal);
    this.#tracker = new Tracker(progress);
    this.#bar = new Bar(progress, settings.progress ?? true);
  }

  async *rows(): AsyncGenerator<Row> {
    if (loops.add(this).size === 1) process.on('SIGINT', onInterrupt);
    try {
      this.#tracker.perRow = await this.#window.lastPerRow();
      this.#tracker.estimate(await this.#window.spending());
      await this.#window.wakeRetrying();
      while (this.#hasRows) {
        this.#bar.draw();
        for (const ended of await this.#exchange(await this.#takeInputs())) await this.#note(ended);
        for (let row = this.#due; row !== undefined; row = this.#due) {
          this.#open.delete(row.index);
          this.#ready.delete(row.index);
          this.#bar.clear();
          yield row;
        }
        if (this.#isFailing && this.#open.size === 0) throw this.#failed();
        if (this.#hasRows && now() >= this.#checkAt) await this.#check();
      }
      this.#progress.waits = [];
      this.#tracker.estimate(await this.#window.spending(), { isFinal: true });
    } catch (error) {
      throw error instanceof ScopeCancelledError || error instanceof DeadlineExceededError ? this.#stopped() : error;
    } finally {
      this.#source.return(undefined).catch(() => {}); // not awaited, because a source may be waiting for its next row
      await this.close();
      loops.delete(this);
      if (loops.size === 0) process.off('SIGINT', onInterrupt);
    }
  }

  async close(): Promise<void> {
    this.#bar.draw();
    await this.#window.withdraw();
    const builds = [...this.#progress.builds].sort();
    if (builds.length > 1) {
      this.#space.session.warn(
        `batch '${this.#settings.name}' has results of several builds: ${builds.join(', ')}. To run all rows with the ` +
          'present code, give the batch a new name.',
      );
    }
    await this.#publish(false);
  }

  get #hasRows(): boolean {
    return this.#hasInputs || this.#open.size > 0;
  }

  /** The number of unfinished jobs that count as failed. After a success, an outage is likelier than a bug. */
  get #retrying(): number {
    return this.#hasWorked ? 0 : this.#window.retrying.size;
  }

  get #isFailing(): boolean {
    const canStop = this.#hasInputs || this.#retrying > 0;
    return canStop && this.#failures + this.#retrying >= this.#settings.maxFailures;
  }

  get #isDryRun(): boolean {
    return !this.#hasInputs && this.#taken < (this.#progress.total ?? 0);
  }

  get #hasRoom(): boolean {
    return this.#hasInputs && this.#open.size < this.#settings.window && !this.#isFailing;
  }

  /** The next row to yield. */
  get #due(): Row | undefined {
    const [index] = (this.#settings.ordered ? this.#open : this.#ready).keys();
    return index === undefined ? undefined : this.#ready.get(index);
  }

  /** Returns the next rows with their indexes. A row that cannot be sent ends here. */
  async #takeInputs(): Promise<[number, JobRequest][]> {
    const requests: [number, JobRequest][] = [];
    const until = now() + FILL_MS;
    while (this.#hasRoom && now() < until) {
      const next = await abortable(this.#source.next(), this.#signal);
      this.#hasInputs = !next.done;
      if (next.done) break;
      const index = this.#taken++;
      this.#open.set(index, next.value);
      try {
        const request = this.#queue.jobs.request(this.#space, next.value);
        await writePrepared(this.#space, request.input, this.#signal);
        // With the prefix, a job that a handler sends to this queue is never a row that may be withdrawn.
        requests.push([index, { ...request, taskKey: `row:${request.taskKey}` }]);
      } catch (error) {
        this.#signal.throwIfAborted();
        this.#add(index, { error: error as Error });
      }
    }
    return requests;
  }

  async #exchange(requests: [number, JobRequest][]): Promise<Ended[]> {
    const sender = callingJob(this.#space);
    const wait = !this.#hasRoom && this.#due === undefined;
    const exchange = (trace: TraceFields): Promise<Ended[]> => {
      const rows = requests.map(([index, job]): NewRow => [
        index,
        { ...jobFields(job, this.#address, sender, trace), isRow: true },
      ]);
      return waitingForQueue(this.#address.mailboxId, () => this.#window.exchange(rows, wait));
    };
    return requests.length > 0 ? traceSend(this.#queue.name, exchange) : exchange({});
  }

  async #note({ indexes, outcome: task, isOld }: Ended): Promise<void> {
    if (task instanceof Error) return this.#add(indexes[0]!, { error: task });
    for (const index of indexes) {
      const job = new Job(this.#space, task.id, { id: task.mailboxId });
      this.#add(index, { ...(await this.#outcome(task)), job, reused: isOld });
    }
    if (task.state === 'SUCCEEDED' && task.build !== undefined) this.#progress.builds.add(task.build);
    if (isOld || task.state === 'PENDING') return;
    this.#tracker.count(indexes.length);
    if (task.state === 'SUCCEEDED') {
      this.#failures = 0;
      this.#hasWorked = true;
      this.#hasSucceeded = true;
      this.#hasWoken = false;
    } else {
      this.#failures++;
      this.#lastFailure = this.#ready.get(indexes[0]!)!.error;
    }
  }

  async #outcome(task: Task): Promise<Partial<Row>> {
    if (task.state !== 'SUCCEEDED') {
      const error = await jobError(this.#space, task, this.#signal);
      if (error instanceof StoppedError) throw this.#stopped();
      return { error };
    }
    try {
      return { result: await unpack(this.#space, task.outcome, { signal: this.#signal }) };
    } catch (error) {
      this.#signal.throwIfAborted();
      return { error: error as Error };
    }
  }

  #add(index: number, { result, error, job, reused = false }: Partial<Row>): void {
    this.#ready.set(index, { index, input: this.#open.get(index), result, error, job, reused });
    this.#progress.done++;
    if (error !== undefined) this.#progress.failed++;
    if (reused) this.#progress.reused++;
  }

  /** Updates the progress. Throws if the batch has no worker, or is failing or at a cap and can do no more. */
  async #check(): Promise<void> {
    const { busy, waits, refused, refusal, retrying, unserved } = await this.#window.activity(this.#isDryRun);
    const queue = this.#queue.name;
    if (unserved.includes(queue)) {
      throw new ConfigError(`map: no worker has ever served queue '${queue}'. Check the name, or start a worker.`);
    }
    const [failed] = retrying;
    if (failed && !this.#hasWorked)
      this.#lastFailure = new TaskFailedError(`job ${failed.taskId} failed: ${failed.error}`);
    this.#progress.waits = waits;
    this.#tracker.estimate(await this.#window.spending());
    if (now() >= this.#publishAt) await this.#publish(true);
    const isIdle = !this.#hasSucceeded && busy === 0;
    if (this.#isFailing && (isIdle || this.#retrying === this.#window.size)) throw this.#failed();
    if (isIdle && refusal !== undefined) {
      if (this.#hasWoken) throw this.#atCap(refusal);
      // The limit may have been raised since, or the money was only reserved by jobs that have now ended.
      await this.#window.wake(refused);
      this.#hasWoken = true;
    }
    this.#hasSucceeded = false;
    this.#checkAt = now() + timings.batchCheckMs;
  }

  #publish(running: boolean): Promise<void> {
    const { done, total = null, waits } = this.#progress;
    this.#publishAt = now() + PUBLISH_MS;
    const { perRow } = this.#tracker;
    return this.#window.publish({ done, total, summary: summarize(this.#progress), waits, perRow, running });
  }

  #atCap({ budget, key, message }: Wire<'Refusal'>): BudgetExceededError {
    const selection = (key === undefined ? [budget] : [budget, '--key', key]).map(shellWord).join(' ');
    return new BudgetExceededError(
      `batch '${this.#settings.name}' has stopped after ${this.#progress.done} rows, because budget '${budget}' is ` +
        `spent. Raise it with \`runstate limits set ${selection} --limit AMOUNT\`, and run the batch again to ` +
        `continue. The refusal: ${message}`,
      { details: { name: budget, key } },
    );
  }

  #failed(): TaskFailedError {
    return new TaskFailedError(
      `batch '${this.#settings.name}' has stopped, because ${this.#failures + this.#retrying} jobs in a row have ` +
        'failed. Fix the cause and run it again with retryFailed: true, or raise maxFailures. ' +
        `The last error: ${this.#lastFailure?.message}`,
      { cause: this.#lastFailure },
    );
  }

  #stopped(): StoppedError {
    return new StoppedError(
      `batch '${this.#settings.name}' cannot continue, because its run has ended, as after \`runstate.finish()\`. It ` +
        'only returns its finished rows. To run others, give the batch a new name, and leave its run active.',
    );
  }
}
