/** The options of a queue that travel with each job, and the retry policy of its workers. */

import {
  checkCallback,
  checkCount,
  checkOptions,
  delayMs,
  type Duration,
  isTemporal,
  show,
  timeoutMs,
} from '../config/arguments.js';
import { checkKey, hashArguments } from '../core/identity/keys.js';
import { ttlMs } from '../core/resources/declarations.js';
import { uniform } from '../core/runtime/clock.js';
import type { Space } from '../core/session/space.js';
import type { BodyOf, Wire } from '../core/transport/routes.js';
import { isReference, pack, type Packed } from '../core/values/payloads.js';
import type { LeasedMessage, Message } from '../core/work/deliveries.js';
import { currentJob } from '../core/work/job-context.js';
import { ConfigError } from '../errors.js';

const LABEL_CHARACTERS = 120;
const PARTITION_CHARACTERS = 256;
const PRIORITY_MAX = 1_000_000;
const PER_PARTITION_MAX = 1_000_000;

/** Declare `key`, `label` and `partition` in each producer's definition of the queue too. */
export interface JobOptions<I> {
  /** Computes a job's deduplication key from its input. By default, a queue uses the whole input, and an agent none. */
  key?: ((input: I) => string) | undefined;
  /** Names a job in logs, events, the CLI and the console. The default previews the input, and may show its secrets. */
  label?: ((input: I) => string) | undefined;
  /**
   * How long after a job has ended its input still gives that job, up to 365 days. With 0, only unfinished jobs are
   * shared.
   */
  ttl?: Duration | undefined;
  /**
   * Returns a job's partition, such as its customer: a string or an integer. Partitions take turns, and each is FIFO.
   */
  partition?: ((input: I) => string | number | bigint) | undefined;
  /** The most jobs of one partition that run at once, on all workers. With 1, their order holds through retries. */
  perPartition?: number | undefined;
}

export const JOB_OPTIONS = ['key', 'label', 'ttl', 'partition', 'perPartition'] as const;

/** Where the key of a job comes from. */
type KeyedBy = Wire<'JobOptionsView'>['keyedBy'];

/** The request fields of one job that depend on its input, except its key. */
interface JobContent {
  input: unknown;
  label: string | undefined;
  partition: string | undefined;
  perPartition: number | undefined;
  keyedBy: KeyedBy | undefined;
}

export interface JobRequest extends JobContent {
  taskKey: string;
  /** Only with the key of a `send`. */
  inputHash?: string;
}

/**
 * The validated `JobOptions` of one queue, which travel with each job.
 *
 * A worker also stores them with the queue. The cluster then completes or refuses the jobs of a producer without the handler.
 */
export class JobSettings {
  /** The request field of a job or a schedule. For `gather`, the group has it. */
  readonly ttlMs: number | undefined;
  /** Unless a `send` names the key. */
  readonly keyedBy: KeyedBy;
  readonly #queue: string;
  readonly #hasHandler: boolean;
  readonly #options: JobOptions<unknown>;

  constructor(queue: string, options: JobOptions<never>, definition: { isAgent: boolean; hasHandler: boolean }) {
    for (const name of ['key', 'label', 'partition'] as const) checkCallback(options[name], name);
    if (options.perPartition !== undefined) {
      checkCount(options.perPartition, 'perPartition', 1, PER_PARTITION_MAX);
      if (options.partition === undefined) {
        throw new ConfigError('perPartition: needs the partition option, such as (job) => job.customer');
      }
    }
    this.ttlMs = ttlMs(options.ttl);
    if (options.key !== undefined) this.keyedBy = 'CALLER';
    else this.keyedBy = definition.isAgent && this.ttlMs === undefined ? 'SEND' : 'INPUT';
    this.#queue = queue;
    this.#hasHandler = definition.hasHandler;
    this.#options = Object.fromEntries(JOB_OPTIONS.map((name) => [name, options[name]]));
  }

  /** Returns the body of the request that stores them. */
  toWire(): BodyOf<'PUT /mailboxes/{mailboxId}/job-options'> {
    const { partition, perPartition } = this.#options;
    return { keyedBy: this.keyedBy, partitioned: partition !== undefined, ttlMs: this.ttlMs, perPartition };
  }

  /** Returns a job's key and a copy of its input, which later changes to the input do not affect. */
  request(space: Space, given: unknown, sendKey?: string): JobRequest {
    const { key } = this.#options;
    const packed = pack(space, given, 'input');
    if (sendKey !== undefined) {
      const inputHash = hashArguments([packed.data]);
      return { taskKey: `${this.#queue}:${sendKey}`, inputHash, ...this.#content(given, packed, 'CALLER') };
    }
    const id = key ? checkKey(key(given)) : hashArguments([packed.data]);
    return { taskKey: `${this.#queue}:${id}`, ...this.#content(given, packed, this.keyedBy) };
  }

  /** Returns the fields of a schedule's jobs. Without an input, the schedule's name is their partition. */
  scheduled(space: Space, name: string, given: unknown): Partial<JobContent> & { ttlMs: number | undefined } {
    const [{ partition, perPartition }, { ttlMs }] = [this.#options, this];
    if (given === undefined)
      return { partition: partition && name, perPartition, ttlMs, keyedBy: this.#asking('CALLER') };
    return { ...this.#content(given, pack(space, given, 'input'), 'CALLER'), ttlMs };
  }

  /** Warns if a job's producer has omitted `label`, and keeps what that should hide out of the log. */
  checkAdmitted(delivery: LeasedMessage): void {
    const { space, message } = delivery;
    if (!this.#options.label) return;
    if (mayPreviewInput(message)) delivery.label = undefined;
    if (!message.omitted?.includes('label')) return;
    space.session.warnOnce(
      `job ${message.taskId} of queue '${this.#queue}' was sent without label, so events and the console show its ` +
        'input. Declare the same label in each producer.',
      `omitted label ${this.#queue}`,
    );
  }

  /** Returns the request field that applies the workers' options. A definition with a handler has its own. */
  #asking(keyedBy: KeyedBy): KeyedBy | undefined {
    return this.#hasHandler || currentJob()?.origin.keysSendsByInput ? undefined : keyedBy;
  }

  #content(given: unknown, { text, sent }: Packed, keyedBy: KeyedBy): JobContent {
    const { label, partition, perPartition } = this.#options;
    const preview = isReference(sent) ? checkLabel(text) : undefined; // the cluster cannot derive it
    return {
      partition: partition && checkPartition(partition(given)),
      perPartition,
      keyedBy: this.#asking(keyedBy),
      input: sent,
      label: label ? checkLabel(label(given)) : preview,
    };
  }
}

/** Returns whether a job's label may be derived from its input. The SDK derives that of a stored input. */
function mayPreviewInput({ omitted = [], payload }: Message): boolean {
  return omitted.includes('label') || isReference(payload);
}

export function checkPriority(priority: number | undefined): void {
  if (priority !== undefined) checkCount(priority, 'priority', -PRIORITY_MAX, PRIORITY_MAX);
}

function checkLabel(label: unknown): string {
  if (typeof label !== 'string' || label === '') {
    throw new ConfigError(`label: must return a non-empty string, not ${show(label)}`);
  }
  return (label.length > LABEL_CHARACTERS ? `${label.slice(0, LABEL_CHARACTERS - 3)}...` : label).toWellFormed();
}

function checkPartition(given: unknown): string {
  const name = typeof given === 'bigint' || Number.isSafeInteger(given) ? String(given) : given;
  if (typeof name === 'string' && name !== '' && [...name].length <= PARTITION_CHARACTERS) return name;
  throw new ConfigError(
    `partition: must return a string of 1 to ${PARTITION_CHARACTERS} characters or an integer, not ${show(given)}`,
  );
}

/** Exponential backoff between the attempts of a job. */
export interface Backoff {
  /** The delay after the first failed attempt. Defaults to 1 second. */
  initial?: Duration | undefined;
  /** The multiplier for each further attempt. Defaults to 2. Use 1 for a constant delay. */
  factor?: number | undefined;
  /** The longest delay. Defaults to 5 minutes, or to `initial` if that is longer. */
  max?: Duration | undefined;
  /** Whether to shorten each delay by up to half at random, so that jobs do not retry together. Defaults to true. */
  jitter?: boolean | undefined;
}

export type ErrorClass = abstract new (...args: never[]) => Error;

export interface RetryOptions {
  /** The delay between attempts. A duration sets `initial`, and 0 retries immediately. */
  backoff?: Backoff | Duration | undefined;
  /** The time limit of one attempt. After it, `context().signal` aborts and the attempt fails. By default, none. */
  timeout?: Duration | undefined;
  /** The errors that fail a job without a retry, besides `NonRetryableError`: their classes, or a predicate. */
  nonRetryable?: readonly ErrorClass[] | ((error: unknown) => boolean) | undefined;
}

/** The delay between attempts, the time limit of each, and which errors are final. */
export class RetryPolicy {
  readonly timeoutMs: number;
  /** Returns whether `nonRetryable` matches an error. Throws what the user's predicate throws. */
  readonly lists: (error: unknown) => boolean;
  readonly #backoff: ((attempt: number) => number) | undefined;

  constructor({ backoff, timeout, nonRetryable = [] }: RetryOptions) {
    this.timeoutMs = timeoutMs(timeout);
    if (this.timeoutMs === 0) throw new ConfigError('timeout: must be more than 0; omit it for no time limit');
    if (backoff !== undefined) this.#backoff = parseBackoff(backoff);
    this.lists = parseNonRetryable(nonRetryable);
  }

  /** Returns the delay after a failed attempt, or `undefined` to use the queue's `retryDelaySeconds`. */
  delayMs(attempt: number, queueHasDelay: boolean): number | undefined {
    return (this.#backoff ?? (queueHasDelay ? undefined : parseBackoff({})))?.(attempt);
  }
}

/** Returns a function that gives the delay after a failed attempt, in milliseconds. */
export function parseBackoff(given: Backoff | Duration): (attempt: number) => number {
  const backoff = (typeof given === 'object' && !isTemporal(given) ? given : { initial: given }) as Backoff;
  const {
    initial = 1,
    factor = 2,
    max,
    jitter = true,
  } = checkOptions(backoff, ['initial', 'factor', 'max', 'jitter'], 'backoff');
  if (!Number.isFinite(factor) || factor < 1) {
    throw new ConfigError(`backoff.factor: must be a number of at least 1, not ${show(factor)}`);
  }
  if (typeof jitter !== 'boolean') throw new ConfigError(`backoff.jitter: must be true or false, not ${show(jitter)}`);
  const firstMs = delayMs(initial, 'backoff');
  const maxMs = max === undefined ? Math.max(firstMs, 300_000) : delayMs(max, 'backoff.max');
  if (maxMs < firstMs) {
    throw new ConfigError(`backoff.max: ${show(max)} is shorter than the initial delay ${show(initial)}; raise it`);
  }
  return (attempt) => firstMs && Math.min(firstMs * factor ** (attempt - 1), maxMs) * (jitter ? uniform(0.5, 1) : 1);
}

export function isErrorClass(value: unknown): boolean {
  return typeof value === 'function' && (value === Error || value.prototype instanceof Error);
}

function parseNonRetryable(given: NonNullable<RetryOptions['nonRetryable']>): (error: unknown) => boolean {
  if (typeof given === 'function' && !isErrorClass(given)) {
    return (error) => {
      const verdict: unknown = given(error);
      if (verdict instanceof Promise) throw new ConfigError('nonRetryable: must return a boolean, not a promise');
      return Boolean(verdict);
    };
  }
  if (Array.isArray(given) && given.every(isErrorClass)) return (error) => given.some((kind) => error instanceof kind);
  throw new ConfigError(
    `nonRetryable: must be an array of error classes, such as [TypeError], or a predicate, not ${show(given)}`,
  );
}
