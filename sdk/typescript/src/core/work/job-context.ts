/**
 * The context of one attempt at a job: what its handler, and everything that the handler calls, know about it.
 *
 * An attempt ends in one of two ways. If it ends by itself, with a result or an error, work that outlives it continues.
 * If it is aborted, JavaScript cannot stop the handler, so the SDK refuses it everything that spends or waits.
 */

import { LeaseLostError, NonRetryableError, type RunstateError, StoppedError } from '../../errors.js';
import { callStorage } from '../runtime/call-state.js';
import { abortable, LinkedController, onAbort, withController } from '../runtime/signals.js';
import { ignoreLoss, sendWithRetries } from '../session/background-retry.js';
import { isSameSpace, type Space } from '../session/space.js';
import type { Wire } from '../transport/routes.js';
import type { LeasedMessage, Nack } from './deliveries.js';

/** Why an attempt was aborted. `REPLACED` is a lost lease, and `BY_WORKER` a timeout or an interrupt. */
type EndReason = 'CANCELLED' | 'NOT_NEEDED' | 'RUN_ENDED' | 'DEADLINE_PASSED' | 'REPLACED' | 'BY_WORKER';

/** A `Lease` or a `Bill`. */
interface Resource {
  ended: boolean;
  isFinishing?: boolean;
}

const jobs = callStorage<JobContext>();

/** Returns the job whose handler is running, also in work that outlives the attempt. */
export function currentJob(): JobContext | undefined {
  return jobs.getStore();
}

/** Returns the job whose handler is running, unless it is in another space. */
export function callingJob(space: Space): JobContext | undefined {
  const job = currentJob();
  return job && isSameSpace(job.space, space) ? job : undefined;
}

/** Returns the field by which a job's status shows that a request of its handler waits for a limit. */
export function waiterFields(space: Space): { taskId: string | undefined } {
  return { taskId: callingJob(space)?.taskId };
}

/** Returns the fields by which a failure hook that undoes the calling job forgets a `once` result. */
export function onceOwner(space: Space): { ownerKey?: string | undefined; ownerId?: string | undefined } {
  const job = callingJob(space);
  return job?.delivery.message.hasHook ? { ownerKey: job.taskKey, ownerId: job.originId } : {};
}

/** Returns the grace period of a call that starts now: that of its job, or else the client's. */
export function callGraceMs(space: Space): number {
  return currentJob()?.delivery.lease.graceMs ?? space.connection.config.outageGraceMs ?? 0;
}

export class JobContext {
  /** The space of the job. Its fields mean nothing in another space. */
  readonly space: Space;
  /** `undefined` for a plain message. */
  readonly taskId: string | undefined;
  /** The ID that the handler sees. A durable job keeps that of an earlier generation. */
  jobId: string | undefined;
  readonly taskKey: string | undefined;
  /** The ID of the job's first generation. */
  readonly originId: string | undefined;
  /** The time of the retry that the job works for, if any. */
  readonly retriedAt: string | undefined;
  /** The bills that the consumer charges if it shuts down before the handler ends. */
  readonly unpaid = new Set<{ payUnknown(): Promise<void> }>();
  /** The failed `once` keys that this attempt has reopened. It reopens each only one time. */
  readonly reopened = new Set<string>();
  /** The IDs of the queues with tasks that the handler waits for, and that no worker has started. */
  pendingIn: readonly string[] = [];
  /** The IDs of the runs whose `finish` waits for the end of the attempt, because their end would cancel the job. */
  ownRuns: readonly (string | undefined)[] = [];
  /** The ID of the run that its worker serves. */
  workerRunId: string | undefined;
  /** The claims, slots and reservations that its calls have acquired, and may still hold. */
  resources: Resource[] = [];
  /** The number of its calls that wait for something other than jobs, such as a timer. */
  otherWaits = 0;
  /** Whether its queue has `failAtCap: true`. */
  failsAtCap = false;
  /** Whether its queue has `stream: true`. */
  streams = false;
  /** What the job's error should add if the handler's own error fails the attempt. */
  remedy: string | undefined;
  /** The rules under which the job began. They also apply to its unrecorded calls, such as those in `once`. */
  origin = {
    keysSendsByInput: false,
    keysOnceByArguments: false,
    sharesNamedGathers: false,
    mayCatchRefusedJobs: false,
  };
  readonly #finishedRuns = new Set<string>();
  readonly #slotVacatedFor = new Set<unknown>();
  readonly #onSlotChange: () => void;
  readonly #controller = new LinkedController();
  #running = true;
  #takenBack = false;
  #endReason: EndReason | undefined;
  #finishing: Promise<unknown> | undefined;

  constructor(
    readonly delivery: LeasedMessage,
    onSlotChange: () => void,
  ) {
    const { message, lease } = delivery;
    this.space = delivery.space;
    this.jobId = this.taskId = message.taskId;
    this.taskKey = message.taskKey;
    this.originId = message.originId;
    this.retriedAt = message.retriedAt;
    this.#onSlotChange = onSlotChange;
    onAbort(lease.signal, () => this.abort(lease.lostError.cause as RunstateError));
  }

  /** Aborts with a `LeaseLostError` when the attempt is aborted: cancelled, timed out, replaced or returned. */
  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  /** Whether the attempt was aborted because its lease expired, as opposed to being cancelled or returned. */
  get wasReplaced(): boolean {
    return !this.#takenBack && this.#endReason === 'REPLACED';
  }

  /** Whether the job itself has ended, and not only this attempt or a run. */
  get wasCancelled(): boolean {
    return ['CANCELLED', 'NOT_NEEDED', 'DEADLINE_PASSED'].includes(this.#endReason ?? '');
  }

  /** Whether the attempt has ended by itself, as opposed to running or having been aborted. */
  get isSettled(): boolean {
    return !this.#running && !this.#takenBack && this.#endReason === undefined;
  }

  noteAcquired(resource: Resource): void {
    this.resources = [...this.resources.filter(({ ended }) => !ended), resource];
  }

  /** Whether a budget's refusal of another job counts as its own, once it has received that job's failure. */
  get inheritsRefusals(): boolean {
    return this.failsAtCap && !this.origin.mayCatchRefusedJobs;
  }

  get holdsResources(): boolean {
    return this.resources.some(({ ended }) => !ended);
  }

  /** Whether its code waits for the reply to the release of a claim or slot. */
  get isReleasing(): boolean {
    return this.resources.some(({ isFinishing }) => isFinishing);
  }

  /** Throws the reason of `signal`. Unlike that, it also works in code that blocks. */
  throwIfLost(): void {
    void this.delivery.lease.isLost; // detects an expiry
    this.signal.throwIfAborted();
  }

  /** Like `throwIfLost`, but throws `StoppedError` in an ended run, as the cluster would. */
  throwIfEnded(): void {
    const cause = this.signal.reason as Error;
    if (this.#endReason === 'RUN_ENDED') throw new StoppedError(cause.message, { cause });
    this.throwIfLost();
  }

  /** Like `throwIfEnded`, but first asks the cluster if the attempt is in doubt or in its grace period. */
  async confirm(signal: AbortSignal | undefined, { isInDoubt = false } = {}): Promise<void> {
    const { lease, space } = this.delivery;
    const renew = (): Promise<unknown> => abortable(ignoreLoss(lease.renew()), signal);
    if (isInDoubt || lease.isInGrace) await space.outlastOutage(renew, signal);
    this.throwIfEnded();
  }

  /** Ends the attempt while its handler may still be running. */
  abort(cause: RunstateError, [reason, message] = parseEnd(cause)): void {
    if (!this.#running || this.delivery.lease.ended) return;
    [this.#running, this.#endReason] = [false, reason];
    this.#controller.abort(new LeaseLostError(message, { code: cause.code, status: 409, cause }));
    if (reason === 'REPLACED') this.#finishedRuns.clear(); // the next attempt needs its run
    void this.#finishRuns();
  }

  /** Records the result, and then finishes the runs. The completion includes the first, in case the worker dies. */
  async complete(result: Wire<'MessageResult'>): Promise<void> {
    this.#running = false;
    const [first] = this.#finishedRuns;
    await this.delivery.complete(result, first);
    await this.#finishRuns();
  }

  /** Fails or postpones the attempt. Never throws. */
  fail(error: unknown, fields?: Nack): Promise<void> {
    return this.#giveUp(() => this.delivery.fail(error, fields));
  }

  /** Returns the job without using an attempt. Never throws. */
  takeBack(): Promise<void> {
    this.#takenBack = true;
    return this.#giveUp(() => this.delivery.takeBack());
  }

  /** Returns whether the job takes over the request that finishes a run. */
  defersFinish(runId: string): boolean {
    const defers = this.#running && this.ownRuns.includes(runId);
    if (defers) this.#finishedRuns.add(runId);
    return defers;
  }

  #giveUp(send: () => Promise<void>): Promise<void> {
    this.#running = false;
    // `send` starts now if it can, because the caller may then drop the lease, and a lost one is returned unawaited.
    return this.#finishedRuns.size === 0 ? send() : this.#finishRuns().then(send);
  }

  /** Throws if this is the run of the job's worker, and its end would cancel other requests. */
  async refuseToEndOthers(scopeId: string, verb: 'finish' | 'stop'): Promise<void> {
    if (scopeId !== this.workerRunId) return;
    const request = { params: { scopeId }, query: { exceptTaskId: this.taskId } };
    if (!(await this.space.call('GET /scopes/{scopeId}/keyed-tasks', request)).hasUnfinished) return;
    throw new NonRetryableError(
      `failed to ${verb} run ${scopeId}: the worker serves that run, and its child runs have unfinished jobs, which may ` +
        "be other customers'. To end only this job's request, send the job under `use`. To end them all, do so outside a handler.",
    );
  }

  #finishRuns(): Promise<unknown> {
    const finish = (scopeId: string): Promise<void> =>
      sendWithRetries(this.space, `failed to finish run ${scopeId}`, async () => {
        await this.refuseToEndOthers(scopeId, 'finish'); // a request may have arrived since the handler's call
        await this.space.call('POST /scopes/{scopeId}/complete', { params: { scopeId } });
      });
    return (this.#finishing ??= Promise.all([...this.#finishedRuns].map(finish)));
  }

  /** Runs `task` as the current job. */
  enter<T>(task: () => T): T {
    return jobs.run(this, task);
  }

  /** Whether the handler counts against its consumer's concurrency. */
  get occupiesSlot(): boolean {
    return this.#slotVacatedFor.size === 0;
  }

  /** Lets the consumer start another handler for as long as any reason applies. */
  vacateSlot(reason: unknown, vacated: boolean): void {
    this.#slotVacatedFor[vacated ? 'add' : 'delete'](reason);
    this.#onSlotChange();
  }

  /** Records `pendingIn`, and vacates the slot while that includes the handler's own queue. */
  blockedOn(mailboxIds: readonly string[]): void {
    this.pendingIn = mailboxIds;
    this.vacateSlot('blocked', mailboxIds.includes(this.delivery.mailboxId));
  }
}

/**
 * Returns why an attempt has ended, and the text for its handler. sdk/fixtures/failures.json has the cases.
 *
 * The cluster has one code for all lost leases, so only its text tells them apart.
 */
export function parseEnd(loss: RunstateError): [EndReason, string] {
  const why = loss.message.replace(/^the token is no longer valid: /, '');
  const cancelled = 'the job was cancelled';
  const byCaller = /^the \w+ was cancelled(: .*)?$/s.exec(why);
  if (byCaller) return ['CANCELLED', cancelled + (byCaller[1] ?? '')];
  if (why.includes('group was finalized')) return ['NOT_NEEDED', `${cancelled}, because its gather no longer needs it`];
  const hasRunEnded = loss instanceof StoppedError || why.includes('run has ended');
  if (hasRunEnded) return ['RUN_ENDED', `${cancelled}, because its run has ended`];
  if (why.includes('deadline has passed')) return ['DEADLINE_PASSED', `${cancelled}, because its deadline has passed`];
  return ['REPLACED', `the attempt was replaced: ${why}`];
}

/** Runs a wait, whose signal also aborts if the current job's attempt is aborted. */
export async function duringAttempt<T>(
  signal: AbortSignal | undefined,
  wait: (signal: AbortSignal | undefined) => Promise<T>,
  isForJob = false,
): Promise<T> {
  const job = currentJob();
  if (job === undefined) return wait(signal);
  signal?.throwIfAborted();
  job.throwIfEnded();
  if (!isForJob) job.otherWaits++;
  try {
    return await withController([signal, job.signal], (both) => wait(both.signal));
  } finally {
    if (!isForJob) job.otherWaits--;
  }
}

/**
 * Runs a wait for tasks of a queue.
 *
 * A handler that waits for its own queue vacates its concurrency slot, because the tasks might otherwise never start.
 */
export async function waitingForQueue<T>(mailboxId: string, wait: () => Promise<T>): Promise<T> {
  const job = currentJob();
  if (job?.delivery.mailboxId !== mailboxId) return wait();
  job.vacateSlot(wait, true);
  try {
    return await wait();
  } finally {
    job.vacateSlot(wait, false);
  }
}
