/** The `serve` verb: runs a worker for queues, until their runs end or the process is asked to stop. */

import { checkCount, checkOptions, type Duration, timeoutMs } from '../../config/arguments.js';
import { checkDeclarations } from '../../core/resources/declarations.js';
import { LinkedController, onAbort, withController } from '../../core/runtime/signals.js';
import type { Session } from '../../core/session/session.js';
import { HOLD_MS } from '../../core/waits/long-poll.js';
import type { LeasedMessage } from '../../core/work/deliveries.js';
import { loadTracing } from '../../core/work/tracing.js';
import { FORMAT } from '../../durable/history/rules.js';
import { StoppedError } from '../../errors.js';
import { asOwner } from '../../runs/owners.js';
import { currentRun, followsUse, outsideUse, Run, usedRun } from '../../runs/run.js';
import type { Queue, QueueDefinition } from '../queue.js';
import { chooseQueues, ServedQueue } from '../redefinitions.js';
import type { Address } from '../sending.js';
import { Attempt } from './attempt.js';
import { Consumer, type ConsumerSettings, receive, StopRequest } from './consumer.js';

export interface ServeOptions {
  /**
   * The queues to serve, together with their failure hooks. Defaults to all that were defined with a handler through this
   * client. Without this option, a later definition of one of them replaces its handler.
   */
  queues?: Iterable<Pick<Queue<never>, 'send'>> | undefined;
  /** The number of jobs to run at once for each queue. Overrides the queues' own settings. */
  concurrency?: number | undefined;
  /** Stops the worker gracefully. `serve` then resolves. */
  signal?: AbortSignal | undefined;
  /** How long to wait for running jobs when stopping, before they return to the queue. By default, there is no limit. */
  shutdownTimeout?: Duration | undefined;
  /** Whether SIGTERM and SIGINT stop the worker. Defaults to true. Turn it off if the program handles them itself. */
  handleSignals?: boolean | undefined;
  /**
   * Whether to replay each durable job once before it succeeds, for tests and staging. The job fails with `DivergedError`
   * if that replay diverges or returns another result. It calls no model and no step, but the handler's own code runs
   * twice, including tools that are not steps.
   */
  checkReplay?: boolean | undefined;
}

export async function serve(session: Session, options: ServeOptions): Promise<void> {
  checkOptions(
    options,
    ['queues', 'concurrency', 'signal', 'shutdownTimeout', 'handleSignals', 'checkReplay'],
    'serve',
  );
  const queues = chooseQueues(session, options.queues, 'serve');
  const served = queues.map((queue) => ({ queue, run: currentRun(queue.run), isUsed: followsUse(queue.run) }));
  served.forEach(({ run }) => run.signal.throwIfAborted());
  const concurrency = options.concurrency === undefined ? undefined : checkCount(options.concurrency, 'concurrency');
  const shutdownMs = timeoutMs(options.shutdownTimeout, Infinity, 'shutdownTimeout');

  const work = async (stop: LinkedController): Promise<void> => {
    const force = new LinkedController();
    const removeHandlers = options.handleSignals === false ? undefined : handleSignals(stop, force);
    const shutdown = { shutdownMs, force: force.signal, served: new Map<object, string | undefined>() };
    // An error that keeps one queue from being served stops all of them.
    const outcomes = await Promise.allSettled(
      served.map(({ queue, run, isUsed }) => {
        const worker = new ServedQueue(queue, options.queues === undefined, concurrency);
        const settings = {
          ...shutdown,
          stop: [stop.signal, run.signal],
          concurrency: concurrency ?? queue.concurrency,
        };
        return worker
          .during(() => serveQueue(worker, run, new JobRuns(run, isUsed), settings, Boolean(options.checkReplay)))
          .catch((error: unknown) => {
            stop.abort(new StopRequest(`queue '${queue.name}' cannot be served`));
            throw error;
          });
      }),
    );
    removeHandlers?.();
    // Handlers cannot be cancelled and would keep the process alive, so the signal now gets its default effect.
    if (force.signal.aborted && process.listenerCount('SIGINT') === 0) process.kill(process.pid, 'SIGINT');
    for (const outcome of outcomes) if (outcome.status === 'rejected') throw outcome.reason;
  };
  await outsideUse(() => withController([options.signal], work));
}

function serveQueue(
  worker: ServedQueue,
  run: Run,
  runs: JobRuns,
  settings: Omit<ConsumerSettings, 'label' | 'receive' | 'work'>,
  checkReplay: boolean,
): Promise<void> {
  const queue = worker.first;
  const { leaseSeconds } = queue;
  const historyFormat = queue.durable && FORMAT;
  const isStopping = (): boolean => settings.stop.some((signal) => signal?.aborted);
  let address: Address; // as of the last poll
  let hooksRun: Run | undefined; // which the worker of a hook polls instead of its own
  let hasCheckedLimits = false;
  let stored: QueueDefinition | undefined; // whose options the queue has got
  settings.served?.set(worker, undefined);
  const consumer = new Consumer(run.space, {
    ...settings,
    label: `queue '${queue.name}'`,
    endRequested: () => run.endRequested,
    async receive(max, signal) {
      try {
        await loadTracing();
        if (!hasCheckedLimits) await checkDeclarations(queue.run.space, signal); // a conflict would fail every job
        hasCheckedLimits = true;
        await queue.hookOf?.queue.address(run, signal); // this declares the hook
        address = await queue.address(run, signal);
        if (queue.hookOf) hooksRun ??= queue.runOfJobs();
        await queue.declareDefaults(run.space, signal);
        worker.notePoll(address);
        const { mailboxId } = address;
        const { current } = worker;
        if (current !== stored) await current.storeOptions(mailboxId, signal);
        stored = current;
        const scopeId = hooksRun ? (await hooksRun.join(signal)).id : address.scopeId;
        settings.served?.set(worker, mailboxId);
        const poll = { scopeId, mailboxId, leaseSeconds, waitMs: HOLD_MS, admission: true, includeDescendants: true };
        const { outageGraceMs } = queue;
        const { build, leftovers } = run.space.connection.config;
        return await receive(run.space, {
          ...poll,
          build,
          leftovers: leftovers || undefined,
          historyFormat,
          onExpiry: 'CHARGE',
          outageGraceMs,
          max,
          automatic: true,
          signal,
        });
      } catch (error) {
        // An operator can stop the run of the hooks to give them up. The next hook starts a new one.
        if (hooksRun && !signal.aborted && (error instanceof StoppedError || hooksRun.noteIfPurged(error))) {
          hooksRun = undefined;
          return [];
        }
        if (error instanceof StoppedError && !signal.aborted) run.markStopped(error.message, error);
        else if (run.noteIfPurged(error)) run.signal.throwIfAborted();
        throw error;
      }
    },
    work(job, call) {
      const { current } = worker;
      current.jobs.checkAdmitted(job.delivery);
      return runs.enter(job.delivery, (jobRun) =>
        asOwner(() => new Attempt(current, jobRun, address, job, call).run(isStopping, checkReplay)),
      );
    },
  });
  return queue.hookOf ? run.monitor(() => consumer.run()) : consumer.run();
}

/** The runs in which a worker's handlers work. A run is kept only while it has a handler, and entering it is free. */
class JobRuns {
  readonly #home: Run;
  readonly #isUsed: boolean;
  /** The jobs of one run share it, so that it is polled once. */
  readonly #entered = new Map<string, { run: Run; jobs: number; unlink(): void }>();

  /** `home` is the worker's run, and `isUsed` says whether `use` selected it. */
  constructor(home: Run, isUsed: boolean) {
    this.#home = home;
    this.#isUsed = isUsed;
  }

  /** Calls `work` under `use` of the run that came with the job, or else with the worker's own run. */
  async enter({ space, message }: LeasedMessage, work: (run: Run) => Promise<void>): Promise<void> {
    const home = this.#home;
    if (message.run === undefined) return this.#isUsed ? usedRun.run(home, work, home) : work(home);
    const { id } = message.run;
    if (id === home.knownId) return usedRun.run(home, work, home);
    let entered = this.#entered.get(id);
    if (entered === undefined) {
      const run = Run.admitted(space, message.run);
      const unlink = onAbort(home.signal, (cause) => run.markStopped("the worker's run has ended", cause));
      this.#entered.set(id, (entered = { run, jobs: 0, unlink }));
    }
    entered.jobs++;
    try {
      await usedRun.run(entered.run, work, entered.run);
    } finally {
      if (--entered.jobs === 0 && this.#entered.delete(id)) entered.unlink();
    }
  }
}

/** Makes SIGTERM and Ctrl-C abort `stop`, and a second Ctrl-C abort `force`. Returns a function that undoes this. */
function handleSignals(stop: LinkedController, force: LinkedController): () => void {
  let interrupts = 0;
  const onTerminate = (): void => stop.abort(new StopRequest('it received SIGTERM'));
  const onInterrupt = (): void => {
    if (interrupts++ === 0) return stop.abort(new StopRequest('it received SIGINT'));
    remove(); // returning the jobs can take long during an outage, so another signal must end the process
    force.abort(new StopRequest('the worker received a second SIGINT'));
  };
  const remove = (): void => void process.off('SIGTERM', onTerminate).off('SIGINT', onInterrupt);
  process.on('SIGTERM', onTerminate).on('SIGINT', onInterrupt);
  return remove;
}
