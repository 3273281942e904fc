/** `Queue.gather`: sends many jobs, and collects as many results as the caller needs. */

import {
  type Abortable,
  checkCallback,
  checkCount,
  checkOptions,
  type Duration,
  isList,
  show,
  timeoutMs,
} from '../arguments.js';
import { ConfigError, TaskFailedError, TimeoutError } from '../errors.js';
import type { Task } from '../operations/tasks.js';
import { startTimer } from '../runtime/clock.js';
import { abortable, withController } from '../runtime/signals.js';
import { GatherGroup } from './gather-group.js';
import { type Address, jobError, type JobRequest } from './jobs.js';
import type { Run } from './run.js';

export interface GatherOptions<I = unknown, R = unknown> extends Abortable {
  /** The number of accepted results to return. With `'all'`, the default, the call waits until every job has ended. */
  need?: number | 'all' | undefined;
  /** Decides whether a result counts. It may be async. By default, every result counts. */
  accept?: ((result: R, input: I) => unknown) | undefined;
  /** The maximum wait. By default, there is no limit. */
  timeout?: Duration | undefined;
  /** Called after each job ends. It may be async. */
  progress?: ((done: number, total: number) => unknown) | undefined;
}

/** What `gather` needs from a queue. */
interface Source {
  run: Run;
  request(input: unknown): JobRequest;
  address(signal: AbortSignal): Promise<Address>;
}

export async function gather(queue: Source, given: Iterable<unknown>, options: GatherOptions): Promise<unknown[]> {
  const {
    need = 'all',
    accept,
    progress,
  } = checkOptions(options, ['need', 'accept', 'timeout', 'progress', 'signal'], 'gather');
  if (!isList(given)) {
    throw new ConfigError(`gather: expected an array of inputs, not ${show(given)}`);
  }
  checkCallback(accept, 'accept');
  checkCallback(progress, 'progress');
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
    const timeout =
      `gather: not enough results within ${ms / 1000} s, so the remaining jobs were cancelled. ` +
      'Check that a worker serves the queue, or raise timeout.';
    const cancelTimer = startTimer(ms, () => controller.abort(new TimeoutError(timeout)));
    const group = new GatherGroup(queue.run.space.pin(), (threshold ?? accept ?? progress) !== undefined, signal);
    const tally = new Tally(inputs, threshold, options, signal);
    try {
      return await queue.run.monitor(async () => {
        const requests = jobs.map(({ request }) => request);
        const ids = await group.submit(await queue.address(signal), requests, threshold && fewestJobs(jobs, threshold));
        return abortable(tally.collect(group, new Map(ids.map((id, index) => [id, jobs[index]!.indexes]))), signal);
      });
    } finally {
      cancelTimer();
      controller.abort();
      const close = (): Promise<void> => group.close(tally.verdicts);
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
  readonly #inputs: readonly unknown[];
  readonly #need: number | undefined;
  readonly #options: GatherOptions;
  readonly #signal: AbortSignal;
  readonly #accepted: { index: number; result: unknown }[] = []; // in order of acceptance
  #finished = 0;
  #firstFailure: TaskFailedError | undefined;

  constructor(inputs: readonly unknown[], need: number | undefined, options: GatherOptions, signal: AbortSignal) {
    this.#inputs = inputs;
    this.#need = need;
    this.#options = options;
    this.#signal = signal;
  }

  /** Returns the accepted results in input order. A slow `accept` delays neither polling nor other results. */
  collect(group: GatherGroup, indexesOfJob: ReadonlyMap<string, number[]>): Promise<unknown[]> {
    return new Promise((resolve, reject) => {
      const evaluate = async (job: Task): Promise<void> => {
        await this.#evaluate(job, indexesOfJob.get(job.id)!);
        if (this.#needsMore()) return;
        const chosen = this.#accepted.slice(0, this.#need).sort((a, b) => a.index - b.index);
        resolve(chosen.map(({ result }) => result));
      };
      const poll = async (): Promise<void> => {
        while (group.pending.size > 0) for (const job of await group.waitFinished()) evaluate(job).catch(reject);
      };
      poll().catch(reject);
    });
  }

  async #evaluate(job: Task, indexes: number[]): Promise<void> {
    const { accept, progress } = this.#options;
    if (job.state === 'SUCCEEDED') {
      const good = accept === undefined || Boolean(await accept(job.outcome, this.#inputs[indexes[0]!]));
      this.#signal.throwIfAborted();
      if (good) indexes.forEach((index) => this.#accepted.push({ index, result: job.outcome }));
      if ((accept ?? this.#need) !== undefined) this.verdicts.set(job.id, good);
    } else {
      const error = jobError(job);
      if (!(error instanceof TaskFailedError)) throw error;
      this.#firstFailure ??= error;
    }
    this.#finished += indexes.length;
    await progress?.(this.#finished, this.#inputs.length);
  }

  /** Throws `TaskFailedError` if `need` can no longer be reached. */
  #needsMore(): boolean {
    const [accepted, unfinished] = [this.#accepted.length, this.#inputs.length - this.#finished];
    if (this.#need === undefined) return unfinished > 0;
    if (accepted + unfinished >= this.#need) return accepted < this.#need;
    const cause = this.#firstFailure;
    const why = cause?.message ?? 'too many results were not accepted';
    throw new TaskFailedError(`gather: failed to reach need ${this.#need} (accepted so far: ${accepted}): ${why}`, {
      reason: cause?.reason ?? why,
      cause,
    });
  }
}
