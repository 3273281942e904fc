/**
 * Replays a job without a lease, a live call or a write, to learn whether its handler repeats its history.
 *
 * The check is the worker's own replay, with a store that keeps its writes in memory. So it tries versions and discards
 * tails as a worker would.
 */

import { refusals } from '../core/runtime/call-state.js';
import { sleep } from '../core/runtime/clock.js';
import { describeError } from '../core/runtime/log.js';
import { withController } from '../core/runtime/signals.js';
import type { Space } from '../core/session/space.js';
import type { LeasedMessage } from '../core/work/deliveries.js';
import { JobContext } from '../core/work/job-context.js';
import { RetryLater } from '../core/work/verdicts.js';
import { ConfigError, DivergedError, LeaseLostError } from '../errors.js';
import { loadRecorded } from './engine/stored-values.js';
import { describe } from './history/divergence.js';
import { HANDLER, Replay } from './history/rules.js';
import { Store } from './history/store.js';
import { chooseVersion, findJobId } from './state/identity.js';
import { type CheckMode, Execution, type ExecutionSettings, routines } from './state/routines.js';

/** How a check has ended. Without a `cause`, the handler has repeated its history. */
export interface Finding {
  /** Why the job would not resume, or why the check could not tell. */
  cause?: string;
  /** Whether the check could not tell. */
  isUncertain?: boolean;
  /** What the handler returned. */
  result?: unknown;
}

type Handler = (execution: Execution) => Promise<unknown>;

/** One check of one job. Call `load`, and then `run`. */
export class Check {
  readonly store: Store;
  /** Its latest pass through the handler. */
  execution: Execution | undefined;
  /** What the handler has thrown in that pass. */
  error: unknown;
  readonly #delivery: LeasedMessage;
  #refused: string | undefined;

  /** `token` is the job's, unless the API key can read its content without one. */
  constructor(
    space: Space,
    message: Partial<LeasedMessage['message']>,
    private readonly settings: ExecutionSettings,
    token?: string,
  ) {
    // It has what a handler's calls read of a delivery. Nobody renews the lease, and the cluster does not know it.
    const lease = { signal: new AbortController().signal, proof: { token }, throwIfLost() {}, lose() {} };
    this.#delivery = { space, message, lease, description: `job ${message.taskId}` } as unknown as LeasedMessage;
    const options = { readOnly: true, build: space.connection.config.build };
    this.store = new Store(this.#delivery, settings.version, undefined, options);
  }

  async load(): Promise<void> {
    await this.store.load();
    this.store.jobId = await findJobId(this.#newJob(), this.store);
  }

  #newJob(): JobContext {
    const { jobId, origin } = this.store;
    return Object.assign(new JobContext(this.#delivery, () => {}), { jobId, origin });
  }

  /** Replays the history, and starts again whenever a worker would do so at once. */
  async run(mode: CheckMode, handler: Handler): Promise<Finding> {
    for (const { store, settings } = this; ;) {
      const job = this.#newJob();
      const needed = chooseVersion(job, store, settings.version);
      if (needed > settings.version) return { cause: `it waits for a worker with at least version ${needed}.` };
      this.execution = new Execution(job, store, settings, mode);
      if (store.history.endState) this.execution.requests = [];
      const finding = await this.#replay(this.execution, handler);
      job.abort(new LeaseLostError('the replay check has ended')); // this stops the code that is still running
      if (finding !== undefined) return finding;
    }
  }

  async #replay(execution: Execution, handler: Handler): Promise<Finding | undefined> {
    const refuse = (action: string): Error => {
      const where = (routines.getStore()?.number ?? HANDLER) === HANDLER ? 'outside a step' : 'in an unfinished step';
      this.#refused ??= `its handler ${action} ${where}, which a check must not do.`;
      const error = new ConfigError(`the replay check has ended, because ${this.#refused}`);
      execution.end.stop(error);
      return error;
    };
    try {
      await loadRecorded(execution);
    } catch (error) {
      return { cause: (error as Error).message, isUncertain: true };
    }
    const { history, droppedWrites } = this.store;
    const unstarted = [HANDLER, ...history.openSteps()].map((number) => [number, new Replay(history, number)] as const);
    const work = refusals.run(refuse, () => execution.job.enter(() => handler(execution)));
    const outcome = await whileInProgress(work, execution);
    const open = [HANDLER, ...history.openSteps()]; // an obsolete step ends without its replay
    const awaited = unstarted
      .filter(([number]) => open.includes(number))
      .map(([number, replay]) => (execution.replays.get(number) ?? replay).awaited)
      .find(Boolean);
    this.error = outcome?.status === 'rejected' ? outcome.reason : undefined;
    if (outcome?.status === 'rejected') {
      const error: unknown = outcome.reason;
      if (error instanceof RetryLater && error.delayMs === 0 && this.store.droppedWrites > droppedWrites)
        return undefined;
      if (error instanceof DivergedError) return { cause: error.message };
      if (!(this.#refused || error instanceof RetryLater))
        return { cause: `its handler throws ${describeError(error)}` };
    }
    if (execution.check === 'history' && awaited === undefined) return {};
    if (outcome?.status === 'fulfilled') return { result: outcome.value };
    const before = awaited ? describe(awaited) : 'its end';
    const stalled = `makes no progress before ${before}. If it is only slow, set a longer replayTimeout.`;
    return {
      cause: this.#refused ?? `its handler ${outcome ? `pauses before ${before}.` : stalled}`,
      isUncertain: true,
    };
  }
}

/** Returns the outcome of a handler, unless it hangs. A stuck replay ends by itself in half of this time. */
function whileInProgress(
  work: Promise<unknown>,
  execution: Execution,
): Promise<PromiseSettledResult<unknown> | undefined> {
  const left = (): number => execution.progressAt + 2 * execution.settings.stallMs + 1000 - execution.now();
  return withController([], async (ended) => {
    let outcome: PromiseSettledResult<unknown> | undefined;
    void Promise.allSettled([work]).then((all) => ([outcome] = all) && ended.abort());
    while (outcome === undefined && left() > 0) await sleep(left(), ended.signal).catch(() => {});
    return outcome;
  });
}
