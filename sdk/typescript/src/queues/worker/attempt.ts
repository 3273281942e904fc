/**
 * The life of a job: one attempt, from its admission to its outcome.
 *
 * `#handle` runs the handler. Before it, `#begin` opens the bills and the history. After it, `#record` stores the result, or
 * `#fail` returns the job to its queue or fails it.
 *
 * If the handler throws or exceeds its time limit, the job is retried after a delay. It fails without a retry if the
 * error is final or the result cannot be stored. The budget is charged whether or not the result is recorded.
 */

import { hasCode } from '../../codes.js';
import { type Budget, getByName, isSplit, withBudget } from '../../core/resources/lookup.js';
import { startTimer } from '../../core/runtime/clock.js';
import { describeError, errorReport } from '../../core/runtime/log.js';
import { minorToDecimal, parseAmount } from '../../core/runtime/money.js';
import { abortable, LinkedController, onAbort } from '../../core/runtime/signals.js';
import type { Wire } from '../../core/transport/routes.js';
import { isReference, needsUpload, pack, unescaped, unpack, upload } from '../../core/values/payloads.js';
import { abortsWork, type CallTracker } from '../../core/work/call-tracking.js';
import { Bill } from '../../core/work/charges.js';
import { HookHold, type LeasedMessage } from '../../core/work/deliveries.js';
import type { JobContext } from '../../core/work/job-context.js';
import { type JobSpan, traceAttempt } from '../../core/work/tracing.js';
import { classify, followsFailedJob, RetryLater } from '../../core/work/verdicts.js';
import { runHandler } from '../../durable/attempt.js';
import { loadRecorded } from '../../durable/engine/stored-values.js';
import { Store } from '../../durable/history/store.js';
import { declineAfter } from '../../durable/state/builds.js';
import { openHistory } from '../../durable/state/identity.js';
import { Execution } from '../../durable/state/routines.js';
import { ConfigError, DivergedError, NotFoundError, TimeoutError, ValidationError } from '../../errors.js';
import type { CallHooks } from '../../limits/calls/hooks.js';
import { runCall } from '../../limits/calls/wrapper.js';
import type { BudgetRequirement } from '../../limits/requirements.js';
import { Charge, reserveForCall } from '../../limits/reservations.js';
import type { Run } from '../../runs/run.js';
import type { QueueDefinition } from '../queue.js';
import type { Address } from '../sending.js';
import { resultCheck } from './replay-check.js';

const OUTCOMES: Record<string, string> = { PENDING: ' and will be retried', FAILED: ' and will not be retried' };

export class Attempt {
  readonly #queue: QueueDefinition;
  readonly #run: Run;
  readonly #address: Address;
  readonly #job: JobContext;
  #durable: Execution | undefined;
  readonly #received: LeasedMessage;
  readonly #call: CallTracker;
  #bills: Bill[] = [];
  #span!: JobSpan;
  /** Whether a handler that is not durable is running. */
  #isInHandler = false;
  readonly #hookHold: HookHold | undefined;

  constructor(queue: QueueDefinition, run: Run, address: Address, job: JobContext, call: CallTracker) {
    this.#queue = queue;
    this.#run = run;
    this.#address = address;
    this.#job = job;
    this.#received = job.delivery;
    this.#call = call;
    job.failsAtCap = queue.failAtCap === true;
    job.workerRunId = address.scopeId;
    job.ownRuns = [address.scopeId, job.delivery.message.scopeId, run.knownId];
    const isRunning = (): boolean => this.#durable?.region?.hasRunningCode ?? this.#isInHandler;
    this.#hookHold = job.delivery.message.hasHook ? new HookHold(job.delivery, isRunning) : undefined;
  }

  /** Runs the handler and reports the outcome. After a timeout it does not wait for the handler. Throws only a refusal. */
  run(isStopping: () => boolean, checkReplay: boolean): Promise<void> {
    const { lease, message } = this.#received;
    return traceAttempt(this.#queue.name, message, (span) => {
      this.#span = span;
      span.set({ 'runstate.run': this.#run.knownId });
      // The handler may never return.
      onAbort(lease.signal, () => {
        if (this.#job.wasReplaced) span.fail(this.#job.signal.reason);
        span.end();
      });
      return this.#handle(isStopping, checkReplay);
    });
  }

  async #handle(isStopping: () => boolean, checkReplay: boolean): Promise<void> {
    const { handler, retries, durable: settings } = this.#queue;
    const { message } = this.#received;
    const call = this.#call;
    const isListed = (error: unknown): boolean => this.#isListed(error);
    const backoffMs = (): number => retries.delayMs(message.attempt, false)!;
    const { build } = this.#received.space.connection.config;
    const store = settings && new Store(this.#received, settings.version, settings.keepMs, { build });
    const hooks = { isHook: this.#queue.hookOf !== undefined, hasUndo: this.#queue.hook?.hookOf?.undo };
    const durable =
      store && new Execution(this.#job, store, { ...settings, ...hooks, isStopping, isListed, backoffMs });
    this.#durable = durable;
    const check = durable && checkReplay ? resultCheck(this.#queue, this.#received, this.#run) : undefined;
    const timeout = retries.timeoutMs === Infinity ? undefined : new LinkedController();
    let cancelTimer = (): void => {};
    if (timeout !== undefined) {
      const expire = (): void => {
        if (call.result !== undefined) return; // the handler keeps its result, however long storing it takes
        const error = new TimeoutError(`the attempt exceeded its timeout of ${retries.timeoutMs / 1000} s`);
        timeout.abort(error);
        this.#job.abort(error, ['BY_WORKER', error.message]);
      };
      call.cancellations.push(timeout.signal);
      // Time spent waiting in a wrapper, such as `limit`, does not count.
      call.onStart = () => (cancelTimer = startTimer(retries.timeoutMs, expire));
    }
    try {
      let input = unescaped(message.payload);
      const invoke = (): Promise<unknown> => {
        durable?.dates.noteSource(input);
        return call.invoke(handler!, undefined, [input]);
      };
      const runDurably = async (): Promise<unknown> => {
        const value = await runHandler(durable!, invoke);
        const refusal = check && durable!.refuseTools();
        if (refusal) throw refusal;
        return check ? check(value) : value;
      };
      const work = async (): Promise<unknown> => {
        if (isReference(message.payload)) {
          input = await unpack(this.#job.space, message.payload, { signal: call.signal, waitsOutOutage: true });
        }
        if (durable) await loadRecorded(durable);
        this.#isInHandler = true;
        const value = await this.#received.start(durable ? runDurably : invoke).finally(() => {
          this.#isInHandler = false;
        });
        this.#checkCap();
        return value;
      };
      const begin = (): Promise<CallHooks> => this.#begin(durable).catch((error) => this.#throwFromBegin(error));
      await abortable(runCall(this.#run, call, begin, work), timeout?.signal);
    } catch (thrown) {
      // Its jobs may wait for a person, which is no fault of this attempt.
      const outlasts = durable?.jobWaits.size && hasCode(this.#job.signal.reason, 'LEASE_RENEWALS_EXHAUSTED');
      const error = outlasts ? new RetryLater(0) : thrown;
      await this.#fail(error, timeout?.signal.aborted === true);
    } finally {
      cancelTimer();
    }
  }

  async #begin(durable: Execution | undefined): Promise<CallHooks> {
    const { lease, message } = this.#received;
    this.#received.startRenewing();
    const bills = (this.#bills = await openBills(this.#queue, this.#run, this.#address, this.#received, this.#call));
    try {
      if (durable) await openHistory(durable); // before the input is decoded, which a later version may have changed
    } catch (error) {
      await Promise.all(bills.map((bill) => bill.payError(error))); // an unsettled reservation is held for an hour
      throw error;
    }
    return {
      lease,
      bills,
      attempt: message.attempt,
      key: message.taskKey,
      shares: true,
      end: async (value) => {
        // Concurrent, so that a shutdown during the charge cannot requeue a job that has a result.
        const charging = Promise.all(bills.map((bill) => bill.payResultQuietly(value)));
        await this.#record(value).finally(() => charging);
      },
      async fail(error) {
        await Promise.all(bills.map((bill) => bill.payError(error)));
      },
    };
  }

  /** A `NotFoundError` stops the worker, unless the job itself was purged during an outage. */
  async #throwFromBegin(error: unknown): Promise<never> {
    if (error instanceof NotFoundError) await this.#job.confirm(undefined, { isInDoubt: true });
    throw error;
  }

  /** Fails if the handler has returned although a spent budget refused one of its calls. */
  #checkCap(): void {
    const cap = this.#call.refusals?.cap;
    if (cap !== undefined && this.#job.failsAtCap) throw cap;
  }

  async #record(value: unknown): Promise<void> {
    try {
      const { space, signal } = this.#job;
      const { sent } = pack(space, value, 'result');
      if (needsUpload(sent)) await upload(space, sent, { signal, waitsOutOutage: true });
      await this.#job.complete({ payload: sent });
    } catch (error) {
      if (!(error instanceof ConfigError || error instanceof ValidationError)) throw error;
      this.#call.unstorable = true;
      await this.#fail(error, false);
    }
  }

  async #fail(error: unknown, timedOut: boolean): Promise<void> {
    const received = this.#received;
    const { lease, message } = received;
    const { started, unstorable } = this.#call;
    const listed = (each: unknown): boolean => this.#isListed(each);
    const durable = this.#durable;
    const verdict = classify(error, {
      unstarted: !started,
      unstorable,
      retried: message.attempt > 1,
      durable: durable !== undefined,
      listed,
    });
    const { blamed, refusal } = verdict;
    if (verdict.job === 'return') throw error;
    if (this.#hookHold) await this.#hookHold.precedeOutcome();
    if (verdict.job === 'postpone') return this.#job.fail(error);
    const wasLost = lease.isLost; // the lease has reported that itself
    // Charge first, because returning a job frees its reservation for other workers.
    if (timedOut) await Promise.all(this.#bills.map((bill) => bill.payUnknown()));
    const retry = verdict.job === 'retry';
    const ms = retry ? this.#queue.retries.delayMs(message.attempt, this.#address.hasRetryDelay) : undefined;
    const { remedy } = this.#job;
    const failing = this.#job.fail(error, {
      retry,
      decline: durable && declineAfter(durable, verdict),
      errorSource: this.#sourceOf(error),
      ...(ms !== undefined && { delayMs: Math.ceil(ms) }),
      error: describeError(blamed) + (remedy === undefined ? '' : `\n${remedy}`),
    });
    if (timedOut) {
      this.#span.fail(error);
      lease.lose(error as TimeoutError); // the handler may still be running
    }
    await failing;
    if (wasLost || this.#endedWithRequest(error)) return;
    this.#span.fail(error);
    await this.#report(blamed, timedOut || refusal !== undefined);
  }

  /** Returns what a page may learn about the cause of an error. The cluster knows a budget's refusal anyway. */
  #sourceOf(error: unknown): 'child' | 'replay' | 'provider' | undefined {
    if (followsFailedJob(error)) return 'child';
    if (error instanceof DivergedError) return 'replay';
    return this.#durable?.hasModelFailed ? 'provider' : undefined;
  }

  /** Logs a failed attempt. Only the last has a stack, and not for a routine error: a timeout or a budget's refusal. */
  async #report(error: unknown, isRoutine: boolean): Promise<void> {
    const { space, message, description, state = '' } = this.#received;
    const queue = this.#queue.name;
    const { taskId: jobId = '', attempt } = message;
    if (this.#received.isDeclined) {
      return space.session.warn(
        `${description} of queue '${queue}' waits for another build, because this one cannot replay it. ` +
          `\`runstate explain ${jobId}\` says which to start. ${describeError(error)}`,
      );
    }
    const summary = `${description} of queue '${queue}' failed in attempt ${attempt}${OUTCOMES[state] ?? ''}`;
    // An outcome that could not be reported may be final.
    if (state !== 'FAILED' && state !== '') {
      if (isRoutine || state === 'PENDING') return space.session.warn(`${summary}: ${describeError(error)}`);
      return space.session.warn(`${summary}: `, errorReport(error));
    }
    const { id: runId, tags } = await this.#run.info();
    space.session.error(summary, error, { jobId, queue, runId, tags, attempt }, isRoutine);
  }

  /** The end of a request is routine. A handler that finishes the run and then throws its own error has still failed. */
  #endedWithRequest(error: unknown): boolean {
    const { message, state } = this.#received;
    if (message.run === undefined || (this.#call.finishedRun && !abortsWork(error))) return false;
    return this.#run.signal.aborted || state === 'CANCELLED' || state === 'EXPIRED';
  }

  #isListed(error: unknown): boolean {
    const { retries, name } = this.#queue;
    try {
      return retries.lists(error);
    } catch (failure) {
      this.#job.space.session.warn(`the nonRetryable function of queue '${name}' threw `, errorReport(failure));
      return false;
    }
  }
}

/** Opens a bill for the budget in this worker's definition of the queue, and for any other that the job requires. */
async function openBills(
  queue: QueueDefinition,
  run: Run,
  address: Address,
  received: LeasedMessage,
  call: CallTracker,
): Promise<Bill[]> {
  const { space, message } = received;
  const { reservations = [] } = message;
  const declared = queue.requirements.budget;
  const { id: scopeId } = await run.info();
  // Without `use`, the handler works in the worker's run, but the job's own run selects a split budget's key.
  const runOf = (budget: Budget): string => (isSplit(budget) && message.run === undefined ? message.scopeId : scopeId);
  const own = address.requirementsReplaced ? undefined : declared;
  const required = await requiredBudgets(received);
  const others = await Promise.all(
    required
      .filter(({ name }) => name !== own?.name)
      .map(async (each) => {
        const budget = await getByName(space, 'budgets', each.name);
        const reserved = parseAmount(each.reserve ?? minorToDecimal(each.reserveMinor, budget.scale), 'reserve');
        return { charge: new Charge(space, budget, runOf(budget), reservations), reserved };
      }),
  );
  const bills: Bill[] = [];
  if (own !== undefined) {
    const admitted = others.length < required.length;
    bills.push(new Bill(call, await ownCharge(received, runOf, own, admitted), own.reserve, own.cost));
  }
  // Every bill must be paid, so none is opened before the last request that can fail.
  for (const { charge, reserved } of others) {
    bills.push(new Bill(call, charge, reserved, charge.budget.name === declared?.name ? declared.cost : undefined));
  }
  return bills;
}

/** Returns the budgets in which admission has reserved money. The job's producer may name others than the worker. */
async function requiredBudgets({ space, message }: LeasedMessage): Promise<Wire<'MoneyNeeded'>[]> {
  const { taskId = '', reservations = [] } = message;
  if (reservations.length === 0) return [];
  if (message.requirements) return message.requirements.budgets ?? []; // only a bulk admission has them
  const task = await space.call('GET /tasks/{taskId}', { params: { taskId } });
  const { mailboxId } = task;
  const { requirements } = task.requirements
    ? task
    : await space.call('GET /mailboxes/{mailboxId}', { params: { mailboxId } });
  return requirements?.budgets ?? [];
}

/** Returns the charge to the worker's own budget. `admitted` is whether the job came with a reservation in it. */
async function ownCharge(
  { space, message, lease }: LeasedMessage,
  runOf: (budget: Budget) => string,
  own: BudgetRequirement,
  admitted: boolean,
): Promise<Charge> {
  if (admitted) {
    const budget = await getByName(space, 'budgets', own.name);
    return new Charge(space, budget, runOf(budget), message.reservations ?? []);
  }
  // Admission reserved nothing, so an exhausted budget would not stop the queue.
  return withBudget(space, own.name, undefined, (budget) =>
    reserveForCall(space, budget, runOf(budget), own.reserve, lease.signal),
  );
}
