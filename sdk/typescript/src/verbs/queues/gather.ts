/** `Queue.gather`: sends many jobs, and collects as many results as the caller needs. */

import { type Abortable, checkCallback, checkCount, checkName, checkOptions, isList, show } from '../../arguments.js';
import { type Duration, timeoutMs } from '../../durations.js';
import { ConfigError, TimeoutError } from '../../errors.js';
import type { WaitTarget } from '../../operations/deadlocks/holder.js';
import { waiting } from '../../operations/deadlocks/tracking.js';
import { waitingForQueue } from '../../operations/job-context.js';
import type { Task } from '../../operations/queues/tasks.js';
import { now, startTimer } from '../../runtime/clock.js';
import { abortable, withController } from '../../runtime/signals.js';
import type { Space } from '../../session/space.js';
import { isOwnSignal } from '../context.js';
import { GatherGroup } from './gather-group.js';
import { type Address, Job, jobError, jobResult, type JobRequest, TaskFailedError } from './jobs.js';
import type { Run } from '../run.js';

export interface GatherOptions<I = unknown, R = unknown> extends Abortable {
  /**
   * A later call with this name in the same run rejoins the jobs, instead of sending them again. They keep running after
   * a timeout, an abort or an error in a callback. Needs feature level 3.
   */
  name?: string | undefined;
  /** The number of accepted results to return. With `'all'`, the default, the call waits until every job has ended. */
  need?: number | 'all' | undefined;
  /** Decides whether a result counts. It may be async. By default, every result counts. */
  accept?: ((result: R, input: I) => unknown) | undefined;
  /** The maximum wait. By default, there is no limit. */
  timeout?: Duration | undefined;
  /** Called after each job ends. It may be async. */
  progress?: ((done: number, total: number) => unknown) | undefined;
  /** Returns one item for each input, with a `TaskFailedError` for a failed or rejected job. Needs `need: 'all'`. */
  returnExceptions?: boolean | undefined;
}

/** What `gather` needs from a queue. */
interface Source {
  run: Run;
  request(input: unknown): JobRequest;
  ttlMs: number | undefined;
  submitting<T>(signal: AbortSignal, submit: (address: Address) => Promise<T>): Promise<T>;
}

export async function gather(queue: Source, given: Iterable<unknown>, options: GatherOptions): Promise<unknown[]> {
  const {
    name,
    need = 'all',
    accept,
    progress,
  } = checkOptions(options, ['name', 'need', 'accept', 'timeout', 'progress', 'returnExceptions', 'signal'], 'gather');
  if (!isList(given)) {
    throw new ConfigError(`gather: expected an array of inputs, not ${show(given)}`);
  }
  if (name !== undefined) checkName(name, 'name');
  checkCallback(accept, 'accept');
  checkCallback(progress, 'progress');
  if (options.returnExceptions && need !== 'all') {
    throw new ConfigError('gather: returnExceptions waits for every job, so omit need');
  }
  const [inputs, ms] = [[...given], timeoutMs(options.timeout)];
  const threshold = need === 'all' ? undefined : checkCount(need, 'need', 1, Math.max(inputs.length, 1));
  if (inputs.length === 0) return [];

  // Inputs with the same key share one job.
  const byKey = new Map<string, { request: JobRequest; indexes: number[] }>();
  inputs.forEach((input, index) => {
    const request = queue.request(input);
    if (!byKey.has(request.taskKey)) byKey.set(request.taskKey, { request, indexes: [] });
    byKey.get(request.taskKey)!.indexes.push(index);
  });
  const jobs = [...byKey.values()];

  return withController([options.signal], async (controller) => {
    const { signal } = controller;
    const rest =
      name === undefined
        ? ', so the remaining jobs were cancelled'
        : `. Its jobs continue, and the name '${name}' rejoins them`;
    const timeout =
      `gather: not enough results within ${ms / 1000} s${rest}. ` +
      'Check that a worker serves the queue, or raise timeout.';
    const until = now() + ms;
    const cancelTimer = startTimer(ms, () => controller.abort(new TimeoutError(timeout)));
    const space = queue.run.space.pin();
    const group = new GatherGroup(space, name, (threshold ?? accept ?? progress) !== undefined, signal);
    const tally = new Tally(space, group, inputs, threshold, options, signal);
    try {
      return await queue.submitting(signal, (address) => {
        const requests = jobs.map(({ request }) => request);
        return waitingForQueue(address.mailboxId, async () => {
          const fewest = threshold && fewestJobs(jobs, threshold);
          await group.submit(address, requests, fewest, queue.ttlMs);
          const target = (): WaitTarget => ({
            groupId: group.id,
            minEnded: Math.min((fewest ?? Infinity) + tally.unusableJobs, jobs.length),
          });
          const wait = { target, until, signal, abortable: isOwnSignal(options.signal) };
          return waiting(space, wait, (ending) => abortable(tally.collect(byKey), ending));
        });
      });
    } finally {
      cancelTimer();
      controller.abort();
      const close = (): Promise<void> => group.close(tally.verdicts, tally.decided);
      if (options.signal?.aborted) queue.run.space.session.background.spawn(close);
      else await close();
    }
  });
}

/** Returns the fewest jobs that can supply `need` results. A higher threshold could fail the group too early. */
function fewestJobs(jobs: readonly { indexes: number[] }[], need: number): number {
  const sizes = jobs.map(({ indexes }) => indexes.length).sort((a, b) => b - a);
  let results = 0;
  return sizes.findIndex((size) => (results += size) >= need) + 1;
}

/** Evaluates the jobs of one call as they end. */
class Tally {
  readonly verdicts = new Map<string, boolean>();
  /** The number of jobs that failed or were rejected. */
  unusableJobs = 0;
  /** Whether `need` has been reached, or can no longer be. */
  decided = false;
  readonly #space: Space;
  readonly #group: GatherGroup;
  readonly #inputs: readonly unknown[];
  readonly #need: number | undefined;
  readonly #options: GatherOptions;
  readonly #signal: AbortSignal;
  readonly #accepted: { index: number; result: unknown }[] = []; // in order of acceptance
  readonly #failures = new Map<number, TaskFailedError>(); // by input index, in order of arrival
  readonly #rejections = new Map<number, TaskFailedError>(); // only with `returnExceptions`
  #finished = 0;

  constructor(
    space: Space,
    group: GatherGroup,
    inputs: readonly unknown[],
    need: number | undefined,
    options: GatherOptions,
    signal: AbortSignal,
  ) {
    this.#space = space;
    this.#group = group;
    this.#inputs = inputs;
    this.#need = need;
    this.#options = options;
    this.#signal = signal;
  }

  /**
   * Returns the value of `gather`. A slow `accept` delays neither polling nor other results, except in a named call with
   * a numeric `need`: that evaluates one job at a time, so that a later call chooses the same results.
   */
  async collect(byKey: ReadonlyMap<string, { indexes: number[] }>): Promise<unknown[]> {
    const group = this.#group;
    const inOrder = this.#options.name !== undefined && this.#need !== undefined;
    await new Promise<void>((resolve, reject) => {
      const evaluate = async (job: Task): Promise<void> => {
        await this.#evaluate(job, byKey.get(job.taskKey)!.indexes);
        if (!this.#needsMore()) resolve();
      };
      const poll = async (): Promise<void> => {
        while (group.pending.size > 0) {
          for (const job of await group.waitFinished()) {
            if (!inOrder) evaluate(job).catch(reject);
            else if (this.decided || this.#signal.aborted) return;
            else await evaluate(job);
          }
        }
      };
      poll().catch(reject);
    });
    const chosen = this.#accepted.slice(0, this.#need).sort((a, b) => a.index - b.index);
    if (this.#options.returnExceptions) {
      const results = new Map(chosen.map(({ index, result }) => [index, result]));
      return this.#inputs.map(
        (_, index) => this.#failures.get(index) ?? this.#rejections.get(index) ?? results.get(index),
      );
    }
    if (this.#need === undefined && this.#firstFailure !== undefined) {
      this.#space.session.warn(
        `gather: ${this.#failures.size} of ${this.#inputs.length} inputs failed and have no item in the result. ` +
          `Pass returnExceptions: true to get one item for each input. The first error: ${this.#firstFailure.message}`,
      );
    }
    return chosen.map(({ result }) => result);
  }

  get #firstFailure(): TaskFailedError | undefined {
    const [first] = this.#failures.values();
    return first;
  }

  async #evaluate(job: Task, indexes: number[]): Promise<void> {
    const { accept, progress, returnExceptions } = this.#options;
    const input = this.#inputs[indexes[0]!];
    if (job.state === 'SUCCEEDED') {
      const result = jobResult(job);
      const good = accept === undefined || Boolean(await accept(result, input));
      this.#signal.throwIfAborted();
      if (good) indexes.forEach((index) => this.#accepted.push({ index, result }));
      else if (returnExceptions) {
        const fields = {
          jobId: job.id,
          job: new Job(this.#space, job.id, { id: job.mailboxId }),
          label: job.label,
          attempts: job.attempt,
          input,
        };
        const error = new TaskFailedError('accept rejected the result', { ...fields, reason: 'not_accepted' });
        indexes.forEach((index) => this.#rejections.set(index, error));
      }
      if (!good) this.unusableJobs++;
      if ((accept ?? this.#need) !== undefined) this.verdicts.set(job.id, good);
    } else {
      const error = jobError(this.#space, returnExceptions ? await this.#group.withDetails(job) : job, input);
      if (!(error instanceof TaskFailedError)) throw error;
      indexes.forEach((index) => this.#failures.set(index, error));
      this.unusableJobs++;
    }
    this.#finished += indexes.length;
    await progress?.(this.#finished, this.#inputs.length);
  }

  /** Throws `TaskFailedError` if `need` can no longer be reached. */
  #needsMore(): boolean {
    const [accepted, unfinished] = [this.#accepted.length, this.#inputs.length - this.#finished];
    const reachable = accepted + unfinished >= (this.#need ?? 0);
    this.decided = !reachable || (this.#need === undefined ? unfinished === 0 : accepted >= this.#need);
    if (reachable) return !this.decided;
    const cause = this.#firstFailure;
    const why = cause?.message ?? 'too many results were not accepted';
    throw new TaskFailedError(`gather: failed to reach need ${this.#need} (accepted so far: ${accepted}): ${why}`, {
      reason: cause?.reason ?? why,
      cause,
    });
  }
}
