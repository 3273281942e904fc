/**
 * A queue (`mailbox` in the HTTP API) delivers messages and tasks to workers at least once.
 *
 * `receive` returns the next message or task and ignores resource requirements. `admit` returns only tasks, and
 * acquires their resources atomically. Do not use both on the same queue.
 */

import {
  type Abortable,
  checkCallback,
  checkCount,
  checkMs,
  checkOptions,
  checkWork,
  type Duration,
  type Moment,
  timeoutMs,
  timestamp,
} from '../config/arguments.js';
import { describeRef, mailboxIdOf, type ResourceRef } from '../core/resources/lookup.js';
import { setPaused, update } from '../core/resources/resource-settings.js';
import { errorReport } from '../core/runtime/log.js';
import type { Space } from '../core/session/space.js';
import type { Wire } from '../core/transport/routes.js';
import { copyPayload } from '../core/values/payloads.js';
import { HOLD_MS } from '../core/waits/long-poll.js';
import type { CallTracker } from '../core/work/call-tracking.js';
import type { LeasedMessage } from '../core/work/deliveries.js';
import { classify } from '../core/work/verdicts.js';
import { ConflictError } from '../errors.js';
import { Consumer, receive } from '../queues/worker/consumer.js';
import { type AdmittedWork, Delivery, runAndComplete } from './deliveries.js';
import { checkLeaseSeconds } from './leases.js';
import { TASK_OPTIONS, taskFields, type TaskOptions, type TaskRequirements, TaskTicket } from './tasks.js';

export type MailboxSettings = Wire<'MailboxSettings'> & { paused: boolean };
/** `created` is false if a message with the same `workKey` already existed. */
export type SentMessage = Wire<'MessageSent'>;
export type MailboxStatus = Wire<'MailboxView'> & { paused: boolean };

/** The settings of a queue. For an existing queue, those that are omitted are not checked. */
export interface MailboxDeclaration {
  /** `WORK` (the default) for competing workers, or `INBOX` for one delivery at a time in each run, in FIFO order. */
  mode?: 'WORK' | 'INBOX' | undefined;
  /** The maximum number of unfinished messages and tasks. */
  backlogLimit?: number | undefined;
  /** The maximum number of attempts for each message or task, from 1 to 1000. Defaults to 5. */
  maxAttempts?: number | undefined;
  /** The delay before the second attempt. It doubles with each further attempt. Defaults to 0. */
  retryDelaySeconds?: number | undefined;
  /** Whether to keep messages that fail permanently as dead letters. Defaults to true. */
  deadLetter?: boolean | undefined;
  /** The requirements of tasks that specify none of their own. */
  requirements?: TaskRequirements | undefined;
}

export interface MessageOptions extends Abortable {
  /** A deduplication key. Sending the same key again in this run returns the existing message. */
  workKey?: string | undefined;
  /** When the message expires. */
  deadline?: Moment | undefined;
  /** Higher priorities are delivered first. Defaults to 0. */
  priority?: number | undefined;
  /** The delay before the message can be delivered. */
  delaySeconds?: number | undefined;
}

export interface ReceiveOptions extends Abortable {
  /** How long to wait if nothing is ready, capped at 30,000. Defaults to 0. */
  waitMs?: number | undefined;
  /**
   * From 1 to 3600. If the lease expires, the cluster delivers the item again. By default, it is 30 seconds, or two
   * minutes while the cluster is slow.
   */
  leaseSeconds?: number | undefined;
  /** Whether to receive from this run's descendants too. */
  includeDescendants?: boolean | undefined;
}

export interface ConsumeOptions<T = unknown> extends ReceiveOptions {
  /** Stops the consumer gracefully. `consume` then resolves. */
  signal?: AbortSignal | undefined;
  /** The longest duration of a long poll. Defaults to 25,000. */
  waitMs?: number | undefined;
  /** The maximum number of handlers that run at once. Defaults to 1. */
  concurrency?: number | undefined;
  /** Whether to use `admit` instead of `receive`. One request then takes a task for every free slot. */
  admit?: boolean | undefined;
  /** How long to wait for handlers when stopping, before their deliveries return to the queue. Defaults to 30 seconds. */
  shutdownTimeout?: Duration | undefined;
  /** Called when the handler throws, except for `RetryLater`. It can call `delivery.reject` to prevent the retry. */
  onError?: ((error: unknown, delivery: Delivery<T>) => unknown) | undefined;
}

const SETTINGS = ['backlogLimit', 'maxAttempts', 'retryDelaySeconds', 'deadLetter', 'requirements'] as const;
const RECEIVE_OPTIONS = ['waitMs', 'leaseSeconds', 'includeDescendants', 'signal'] as const;

/** Adds `paused`, which the cluster omits if it is false. */
function withPaused<T extends { paused?: boolean }>(queue: T): T & { paused: boolean } {
  return { ...queue, paused: queue.paused ?? false };
}

/** Creates, updates and pauses the queues of a space. Available as `rs.mailboxes`. */
export class MailboxesAPI {
  readonly #space: Space;

  /** @internal */
  constructor(space: Space) {
    this.#space = space;
  }

  /** Creates a queue if it does not exist. Throws `ConflictError` if it exists with different settings. */
  async ensure(name: string, options: MailboxDeclaration = {}): Promise<MailboxSettings> {
    const body = checkOptions(options, ['mode', ...SETTINGS], 'mailboxes.ensure');
    const found = await this.#space.call('PUT /mailboxes/by-name/{name}', { params: { name }, body });
    if (body.mode !== undefined && found.mode !== body.mode.toUpperCase()) {
      throw new ConflictError(
        `queue '${name}' already exists with mode '${found.mode}', not '${body.mode}'. ` +
          "A queue's mode cannot be changed; use another name.",
        { status: 409, details: { differs: ['mode'] } },
      );
    }
    return withPaused(found);
  }

  /** Changes the given settings, also for queued work. `requirements` are replaced as a whole, and `{}` removes them. */
  async update(name: string, options: Omit<MailboxDeclaration, 'mode'>): Promise<MailboxSettings> {
    return withPaused(
      await update(this.#space, 'mailboxes', name, checkOptions(options, SETTINGS, 'mailboxes.update')),
    );
  }

  /** Stops delivering from a queue in all runs. It still accepts work, and running jobs can finish. */
  async pause(name: string): Promise<MailboxSettings> {
    return withPaused(await setPaused(this.#space, name, true));
  }

  /** Resumes a paused queue. */
  async resume(name: string): Promise<MailboxSettings> {
    return withPaused(await setPaused(this.#space, name, false));
  }
}

/** One run's access to a queue. Returned by `run.mailbox(name)`. The queue must exist. */
export class MailboxRef {
  readonly scopeId: string;
  readonly #space: Space;
  readonly #queue: ResourceRef;

  /** @internal */
  constructor(space: Space, scopeId: string, queue: ResourceRef) {
    this.#space = space;
    this.scopeId = scopeId;
    this.#queue = queue;
  }

  /**
   * Sends a message of at most 64 KiB of JSON. To get a result back, use `submit`.
   *
   * @throws ConflictError The queue has reached its backlog limit (code `BACKLOG_FULL`).
   */
  async send(data: unknown, options: MessageOptions = {}): Promise<SentMessage> {
    const known = ['workKey', 'deadline', 'priority', 'delaySeconds', 'signal'] as const;
    const { deadline, signal, ...fields } = checkOptions(options, known, 'send');
    const body = {
      ...fields,
      scopeId: this.scopeId,
      payload: copyPayload(data, 'input'),
      deadline: timestamp(deadline, 'deadline'),
    };
    return this.#space.call('POST /mailboxes/{mailboxId}/messages', {
      params: await this.#params(signal),
      body,
      signal,
    });
  }

  /**
   * Submits a task, and returns a ticket for reading its result.
   *
   * @param options.subscriberId Registers the caller as a subscriber of the task under this ID.
   * @throws ConflictError The queue has reached its backlog limit (code `BACKLOG_FULL`).
   */
  async submit<R = unknown>(input: unknown, options: TaskOptions & { subscriberId?: string }): Promise<TaskTicket<R>> {
    const { subscriberId, signal } = checkOptions(options, [...TASK_OPTIONS, 'subscriberId'], 'submit');
    const body = {
      ...taskFields(input, options),
      subscriberId,
      scopeId: this.scopeId,
      ...(await this.#params(signal)),
    };
    return new TaskTicket(this.#space, (await this.#space.call('POST /tasks', { body, signal })).taskId);
  }

  /** Returns the queue's settings and its counts across all runs. */
  async status(): Promise<MailboxStatus> {
    return withPaused(await this.#space.call('GET /mailboxes/{mailboxId}', { params: await this.#params() }));
  }

  /** Leases the next message or task of this run. Returns `null` if nothing was ready within `waitMs`. */
  async receive<T = unknown>(options: ReceiveOptions = {}): Promise<Delivery<T> | null> {
    const [received] = await this.#receive(false, checkOptions(options, RECEIVE_OPTIONS, 'receive'));
    return received === undefined ? null : new Delivery<T>(received);
  }

  /** Leases the next task whose resources are available, and acquires them. Returns `null` if no task could start. */
  async admit<T = unknown>(options: ReceiveOptions = {}): Promise<AdmittedWork<T> | null> {
    const [received] = await this.#receive(true, checkOptions(options, RECEIVE_OPTIONS, 'admit'));
    if (received === undefined) return null;
    const delivery = new Delivery<T>(received);
    const task = new TaskTicket(this.#space, delivery.taskId!);
    return { task, delivery, attempt: delivery.attempt, resources: delivery.resources };
  }

  /**
   * Calls `handler` for each message or task, until the run ends or the signal aborts.
   *
   * The client renews each lease while its handler runs. It completes the delivery when the handler returns, and
   * retries it if the handler throws. The return value is ignored: to record a result, call `delivery.complete`.
   */
  async consume<T = unknown>(
    handler: (data: T, delivery: Delivery<T>) => unknown,
    options: ConsumeOptions<T> = {},
  ): Promise<void> {
    checkWork(handler, 'consume');
    checkOptions(options, [...RECEIVE_OPTIONS, 'concurrency', 'admit', 'shutdownTimeout', 'onError'], 'consume');
    const { waitMs = HOLD_MS, admit = false, onError } = options;
    checkCallback(onError, 'onError');
    const handle = async (received: LeasedMessage, call: CallTracker): Promise<void> => {
      const delivery = new Delivery<T>(received);
      call.holding = true;
      try {
        await call.invoke(handler, undefined, [delivery.data, delivery]);
      } catch (error) {
        try {
          if (classify(error).job !== 'postpone') await onError?.(error, delivery);
        } catch (failure) {
          this.#space.session.warn(`the onError callback threw `, errorReport(failure));
        }
        throw error;
      }
    };
    await new Consumer(this.#space, {
      label: `queue ${describeRef(this.#queue)}`,
      concurrency: checkCount(options.concurrency ?? 1, 'concurrency'),
      shutdownMs: timeoutMs(options.shutdownTimeout, 30_000, 'shutdownTimeout'),
      stop: [options.signal],
      receive: (max, signal) => this.#receive(admit, { ...options, waitMs, signal }, { max, automatic: true }),
      work: ({ delivery }, call) => runAndComplete(delivery, () => delivery.start(() => handle(delivery, call))),
    }).run();
  }

  async #receive(
    admission: boolean,
    options: ReceiveOptions,
    how = { max: 1, automatic: false },
  ): Promise<LeasedMessage[]> {
    const { includeDescendants = false, signal } = options;
    const leaseSeconds = checkLeaseSeconds(options.leaseSeconds);
    const waitMs = checkMs(options.waitMs ?? 0, 'waitMs');
    const { mailboxId } = await this.#params(signal);
    return receive(this.#space, {
      scopeId: this.scopeId,
      mailboxId,
      admission,
      ...how,
      leaseSeconds,
      waitMs,
      includeDescendants,
      signal,
    });
  }

  async #params(signal?: AbortSignal): Promise<{ mailboxId: string }> {
    return { mailboxId: await mailboxIdOf(this.#space, this.#queue, signal) };
  }
}
