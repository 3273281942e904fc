/** Reports the outcome of a message or task that was received from a queue. */

import { isUnserved } from '../../codes.js';
import { LeaseLostError, UnavailableError } from '../../errors.js';
import type { Lease } from '../leases/lease.js';
import { isDetached } from '../runtime/call-state.js';
import { nextTurn, now, sleep, type TimeSlice } from '../runtime/clock.js';
import { debug, describeError, stackTrace } from '../runtime/log.js';
import { onAbort } from '../runtime/signals.js';
import { ignoreLoss, sendWithRetries } from '../session/background-retry.js';
import { sendInBulk } from '../session/batch.js';
import type { Connection } from '../session/session.js';
import type { Space } from '../session/space.js';
import type { BodyOf, Wire } from '../transport/routes.js';
import { classify, RetryLater } from './verdicts.js';

const REQUEST_BYTES = 128_000; // a node that is short of memory may reject a larger request

const HOLD_MS = 30_000;
const HOLD_RENEW_MS = 5000;
const HOLD_CHECK_MS = 100;
const HOLD_MS_MAX = 600_000; // the cluster waits no longer

/** A message or task, and the resources that admission acquired with it. */
export type Message = Wire<'ReceivedMessage'> &
  Partial<
    Pick<
      Wire<'TaskAdmitted'>,
      | 'grants'
      | 'consumptions'
      | 'reservations'
      | 'requirements'
      | 'label'
      | 'retryOf'
      | 'run'
      | 'partition'
      | 'perPartition'
      | 'originId'
      | 'retriedAt'
      | 'redelivered'
      | 'hasHook'
      | 'emptyHistoryId'
      | 'omitted'
      | 'traceparent'
      | 'tracestate'
    >
  >;

export type Nack = Omit<Wire<'MessagesNackRequest'>, 'token'>;

/** A message or task that this client holds until it reports one outcome. */
export class LeasedMessage {
  /** A task's state after the outcome that was reported. */
  state: string | undefined;
  /** Whether that outcome has left the task to other builds. */
  isDeclined = false;
  /** What `description` calls the job. Without it, the key does. */
  label: string | undefined;
  /** The jobs and groups whose end also ends a postponement. */
  awaited: Wire<'AwaitedTarget'>[] | undefined;
  /** Resolves when the records of the job's history have been written or given up. */
  written = (): Promise<unknown> => Promise.resolve();
  /** Sends what must precede the outcome. It is part of each try, so it precedes a late result too. */
  beforeOutcome: (() => Promise<void>) | undefined;
  readonly #params: { messageId: string };
  readonly #token: string;
  readonly #slice: TimeSlice;
  #finishing: Promise<unknown> = Promise.resolve();
  #givingUp: Promise<void> | undefined;

  constructor(
    readonly space: Space,
    readonly message: Message,
    readonly lease: Lease,
    readonly mailboxId: string,
    token: string,
    slice: TimeSlice,
  ) {
    this.label = message.label;
    this.#params = { messageId: message.id };
    this.#token = token;
    this.#slice = slice;
  }

  /** Names the job or message in the log. */
  get description(): string {
    const { id, taskId, taskKey } = this.message;
    return taskId === undefined ? `message ${id}` : `job ${taskId} (${this.label ?? taskKey})`;
  }

  /** Starts automatic renewal as the work begins. Throws `LeaseLostError` if the lease is already lost. */
  startRenewing(): void {
    this.lease.throwIfLost();
    this.lease.setAutomatic(true);
  }

  /**
   * Calls the handler. Throws `LeaseLostError` if the lease is lost by then.
   *
   * If the handlers of deliveries that arrived together block the event loop, it runs between them. Otherwise their
   * results would wait for the last one, and their durations would add up against `maxBlocked`.
   */
  start<T>(handler: () => T): Promise<Awaited<T>> {
    return this.#slice.run(() => {
      this.lease.throwIfLost();
      return handler();
    });
  }

  /** Reports success, retrying through an outage. See `Lease.record`. */
  complete(result?: Wire<'MessageResult'>, finishScopeId?: string): Promise<void> {
    const completion = { ...this.#params, token: this.#token, result, finishScopeId };
    return this.#finish(() => complete(this.space, completion), 'record').catch((error: unknown) => {
      if (isUnserved(error)) this.lease.throwIfLost();
      throw error;
    });
  }

  /** Reports a failed attempt, or a permanent failure if `retry` is false. */
  async nack(error: unknown, fields: Nack): Promise<void> {
    const body = {
      error: error === undefined ? undefined : describeError(error),
      traceback: stackTrace(error),
      cause: classify(error).cause,
      ...fields,
      token: this.#token,
    };
    return this.#finish(() => this.space.call('POST /messages/{messageId}/nack', { params: this.#params, body }));
  }

  /** Reports that the work threw. By default, the message gets another attempt. `RetryLater` uses none. Never throws. */
  fail(error: unknown, fields: Nack = { retry: true }): Promise<void> {
    const { blamed } = classify(error);
    return (this.#givingUp ??= this.#giveUp(() =>
      blamed instanceof RetryLater && fields.retry
        ? this.#postpone(blamed.delayMs)
        : this.nack(error, { error: describeError(blamed), ...fields }),
    ));
  }

  /** Whether a failure, a postponement or a return is being reported. It is then the outcome. */
  get isGivingUp(): boolean {
    return this.#givingUp !== undefined;
  }

  /** Returns the message without using an attempt. Never throws. */
  takeBack(): Promise<void> {
    const request = { params: this.#params, body: { token: this.#token } };
    return (this.#givingUp ??= this.#giveUp(() =>
      this.#finish(() => this.space.call('POST /messages/{messageId}/take-back', request)),
    ));
  }

  /** Calls `send` with the request fields that name this delivery, or without them if it has ended normally. */
  async withProof<T>(send: (proof?: { messageId: string; token: string }) => Promise<T>): Promise<T> {
    const endedNormally = (): boolean => this.lease.ended && !this.lease.isLost;
    try {
      if (!endedNormally()) return await send({ ...this.#params, token: this.#token });
    } catch (error) {
      if (!(error instanceof LeaseLostError)) throw error;
      await this.#finishing; // the outcome can overtake a request that the handler did not await
      if (!endedNormally()) throw error;
    }
    return send();
  }

  #postpone(delayMs: number): Promise<void> {
    const request = { params: this.#params, body: { token: this.#token, delayMs, waits: this.awaited } };
    return this.#finish(() => this.space.call('POST /messages/{messageId}/postpone', request));
  }

  /** Runs only once, so that the failure of an aborted handler cannot overtake a take-back that is being retried. */
  async #giveUp(send: () => Promise<void>): Promise<void> {
    const { space, lease } = this;
    if (lease.ended) return;
    const failure = `failed to return ${lease.label} to its queue, so its lease will expire`;
    const returning = (): Promise<void> => sendWithRetries(space, failure, () => ignoreLoss(send()));
    // Another worker may already have it. If not, the nack must not overtake the job's last records.
    if (lease.isLost) return space.session.background.spawn(() => this.written().then(returning));
    lease.setAutomatic(false);
    await returning();
  }

  /** Sends an outcome, unless one was already reported. After any error but `LeaseLostError`, it can be retried. */
  #finish(report: () => Promise<object>, how: 'finish' | 'record' = 'finish'): Promise<void> {
    const send = (): Promise<object> => this.beforeOutcome?.().then(report) ?? report();
    const finishing = this.#finishing.then(async () => {
      if (this.lease.ended) return this.lease.throwIfLost();
      const outcome = await this.lease[how]<Completed>(send);
      this.state = outcome.state;
      this.isDeclined = 'declined' in outcome;
    });
    this.#finishing = finishing.catch(() => {});
    return finishing;
  }
}

// --------------------------------------------------------------------- completions

type Completion = BodyOf<'POST /messages/complete-many'>['messages'][number];

/** `state` is that of the task. A plain message has none. */
interface Completed {
  state?: string | undefined;
}

interface Member {
  completion: Completion;
  /** `undefined` means that the completion must be sent by itself. */
  resolve(completed: Completed | undefined): void;
  reject(error: unknown): void;
}

const openGroups = new WeakMap<Connection, Map<string, Member[]>>();

/**
 * Records the success of a delivery. Those that are ready in the same turn of the event loop share one operation.
 *
 * A completion that the shared operation does not record is sent by itself. It then gets the error that it would have
 * got alone, and a bad result fails only its own job. That is safe because completing is idempotent.
 *
 * @param space It must be pinned.
 */
async function complete(space: Space, completion: Completion): Promise<Completed> {
  const shared = await new Promise<Completed | undefined>((resolve, reject) => {
    openGroup(space).push({ completion, resolve, reject });
  });
  const { messageId, ...body } = completion;
  return shared ?? space.call('POST /messages/{messageId}/complete', { params: { messageId }, body });
}

function openGroup(space: Space): Member[] {
  const groups = openGroups.getOrInsertComputed(space.connection, () => new Map());
  // A request is detached if its first member is, so the others must be too.
  const name = `${space.id} ${isDetached()}`;
  return groups.getOrInsertComputed(name, () => {
    const members: Member[] = [];
    void nextTurn().then(() => {
      groups.delete(name);
      return sendGroup(space, members);
    });
    return members;
  });
}

async function sendGroup(space: Space, members: readonly Member[]): Promise<void> {
  let settled = 0;
  try {
    if (members.length > 1) {
      const completions = members.map(({ completion }) => completion);
      await sendInBulk(
        completions,
        async (messages) => {
          const request = { body: { messages }, busyUntil: 0 }; // the single completions wait
          const { messages: outcomes } = await space.call('POST /messages/complete-many', request);
          for (const outcome of outcomes) members[settled++]!.resolve(outcome.errorCode ? undefined : outcome);
          return outcomes;
        },
        REQUEST_BYTES,
      );
    }
  } catch (error) {
    if (error instanceof UnavailableError) return members.slice(settled).forEach((member) => member.reject(error));
    debug('failed to complete deliveries together, so each is sent by itself: %s', error);
  }
  members.slice(settled).forEach((member) => member.resolve(undefined));
}

/**
 * Keeps a job's failure hook from starting while code of an attempt that has ended is still running.
 *
 * A step cannot always be aborted. If its effect came after the hook had cleaned up, nothing would undo it.
 * The hold begins by itself if the lease is lost.
 */
export class HookHold {
  readonly #received: LeasedMessage;
  readonly #isRunning: () => boolean;
  #firstSent: Promise<void> | undefined;

  /** @param isRunning Returns whether the handler or a step is running. */
  constructor(received: LeasedMessage, isRunning: () => boolean) {
    this.#received = received;
    this.#isRunning = isRunning;
    onAbort(received.lease.signal, () => void this.#begin());
  }

  /** Holds the hook before an outcome is reported that could start it. */
  async precedeOutcome(): Promise<void> {
    if (this.#isRunning()) await this.#begin();
  }

  #begin(): Promise<void> {
    const { background } = this.#received.space.session;
    return (this.#firstSent ??= new Promise((onSent) => background.spawn(() => this.#hold(onSent))));
  }

  async #hold(onSent: () => void): Promise<void> {
    const until = now() + HOLD_MS_MAX;
    let renewAt = now();
    while (this.#isRunning() && now() < until) {
      if (now() >= renewAt) {
        await this.#send(HOLD_MS);
        onSent();
        renewAt = now() + HOLD_RENEW_MS;
      }
      await sleep(HOLD_CHECK_MS);
    }
    onSent();
    await this.#send(0); // also if it has sent no hold, because the cluster would wait for the lease to expire
  }

  async #send(holdMs: number): Promise<void> {
    const { space, message, lease } = this.#received;
    const request = { params: { messageId: message.id }, body: { token: lease.proof.token, holdMs } };
    try {
      await space.call('POST /messages/{messageId}/hold-hook', request);
    } catch (error) {
      // A hold is renewed soon, and expires by itself.
      debug('failed to hold back or release the failure hook of %s: %s', lease.label, error);
    }
  }
}
