/**
 * The options of `queue` that travel with each job, so that only a producer's definition applies them.
 *
 * The fields of `send`, `gather` and `schedule` and the worker's warnings derive from this module.
 */

import { checkCallback, checkCount, show } from '../../arguments.js';
import type { Duration } from '../../durations.js';
import { ConfigError } from '../../errors.js';
import { checkKey, hashArguments } from '../../keys.js';
import type { LeasedMessage, Message } from '../../operations/consuming/deliveries.js';
import { isReference, pack, type Packed, payloadText, unescaped } from '../../operations/payloads.js';
import type { Space } from '../../session/space.js';
import { ttlMs } from '../declarations.js';

const LABEL_CHARACTERS = 120;
const PARTITION_CHARACTERS = 256;
const PRIORITY_MAX = 1_000_000;
const PER_PARTITION_MAX = 1_000_000;

/** Declare these in each producer's definition of the queue. A worker that has one warns about jobs sent without it. */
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

interface Rule {
  /** Returns whether an admitted job of this queue was sent without the option. */
  isOmitted(job: Message, queue: string): boolean;
  /** What that means for the job. */
  effect: string;
}

const RULES: Record<keyof JobOptions<never>, Rule> = {
  key: { isOmitted: hasDefaultKey, effect: 'that function does not decide whether it is a duplicate' },
  label: {
    isOmitted: ({ omitted = [] }) => omitted.includes('label'),
    effect: 'events and the console show its input',
  },
  ttl: {
    isOmitted: ({ omitted = [] }) => omitted.includes('ttl'),
    effect: 'its key and its result do not expire',
  },
  partition: { isOmitted: (job) => job.partition === undefined, effect: 'it belongs to no partition' },
  perPartition: {
    isOmitted: (job) => job.partition !== undefined && job.perPartition === undefined,
    effect: "its partition's limit does not hold it back",
  },
};

export const JOB_OPTIONS = Object.keys(RULES) as (keyof typeof RULES)[];

/** The request fields of one job that depend on its input, except its key. */
interface JobContent {
  input: unknown;
  label: string | undefined;
  partition: string | undefined;
  perPartition: number | undefined;
}

export interface JobRequest extends JobContent {
  taskKey: string;
  /** Only with the key of a `send`. */
  inputHash?: string;
}

/** The validated `JobOptions` of one queue. */
export class JobSettings {
  /** The request field of a job or a schedule. For `gather`, the group has it. */
  readonly ttlMs: number | undefined;
  readonly #queue: string;
  readonly #options: JobOptions<unknown>;
  readonly #declared: typeof JOB_OPTIONS;

  constructor(queue: string, options: JobOptions<never>) {
    for (const name of ['key', 'label', 'partition'] as const) checkCallback(options[name], name);
    if (options.perPartition !== undefined) {
      checkCount(options.perPartition, 'perPartition', 1, PER_PARTITION_MAX);
      if (options.partition === undefined) {
        throw new ConfigError('perPartition: needs the partition option, such as (job) => job.customer');
      }
    }
    this.ttlMs = ttlMs(options.ttl);
    this.#queue = queue;
    this.#declared = JOB_OPTIONS.filter((name) => options[name] !== undefined);
    this.#options = Object.fromEntries(this.#declared.map((name) => [name, options[name]]));
  }

  /** Whether it has an option that deduplicates jobs by their inputs. */
  get hasKeyOrTtl(): boolean {
    return this.#options.key !== undefined || this.ttlMs !== undefined;
  }

  /** Returns a job's key and a copy of its input, which later changes to the input do not affect. */
  request(space: Space, given: unknown, sendKey?: string): JobRequest {
    const { key } = this.#options;
    const packed = pack(space, given, 'input');
    if (sendKey !== undefined) {
      const inputHash = hashArguments([packed.data]);
      return { taskKey: `${this.#queue}:${sendKey}`, inputHash, ...this.#content(given, packed) };
    }
    const id = key ? checkKey(key(given)) : hashArguments([packed.data]);
    return { taskKey: `${this.#queue}:${id}`, ...this.#content(given, packed) };
  }

  /** Returns the fields of a schedule's jobs. Without an input, the schedule's name is their partition. */
  scheduled(space: Space, name: string, given: unknown): Partial<JobContent> & { ttlMs: number | undefined } {
    const [{ partition, perPartition }, { ttlMs }] = [this.#options, this];
    if (given === undefined) return { partition: partition && name, perPartition, ttlMs };
    return { ...this.#content(given, pack(space, given, 'input')), ttlMs };
  }

  /** Warns about each declared option that a job's producer omitted, and keeps what `label` should hide out of the log. */
  checkAdmitted(delivery: LeasedMessage): void {
    const [queue, { space, message }] = [this.#queue, delivery];
    if (this.#options.label && mayPreviewInput(message)) delivery.label = undefined;
    for (const name of this.#declared.filter((each) => RULES[each].isOmitted(message, queue))) {
      space.session.warnOnce(
        `job ${message.taskId} of queue '${queue}' was sent without ${name}, so ${RULES[name].effect}. ` +
          `Producers apply this option: declare the same ${name} in each of them.`,
        `omitted ${name} ${queue}`,
      );
    }
  }

  #content(given: unknown, { data, sent }: Packed): JobContent {
    const { label, partition, perPartition } = this.#options;
    const preview = isReference(sent) ? checkLabel(payloadText(data, 'input')) : undefined; // the cluster cannot derive it
    return {
      partition: partition && checkPartition(partition(given)),
      perPartition,
      input: sent,
      label: label ? checkLabel(label(given)) : preview,
    };
  }
}

/** Returns whether a job's label may be derived from its input. The SDK derives that of a stored input. */
function mayPreviewInput({ omitted = [], payload }: Message): boolean {
  return omitted.includes('label') || isReference(payload);
}

function hasDefaultKey({ taskKey = '', payload }: Message, queue: string): boolean {
  const inputKey = /^(.*:[0-9a-f]{32})(-[0-9a-f]+)?$/.exec(taskKey)?.[1]; // `job-keys` adds the suffix
  if (inputKey === undefined || isReference(payload)) return false;
  return inputKey === `${queue}:${hashArguments([unescaped(payload)])}`;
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
