/** The `partition` and `perPartition` options of `queue`. They travel with each job, so producers apply them. */

import { checkCallback, checkCount, show } from '../../arguments.js';
import { ConfigError } from '../../errors.js';
import type { AnyFunction } from '../../operations/call.js';

const NAME_CHARACTERS = 256;
const PER_PARTITION_MAX = 1_000_000;

export interface PartitionOptions<I> {
  /**
   * Returns a job's partition, such as its customer: a string or an integer. Partitions take turns, and each is FIFO.
   * Producers apply it, and it needs feature level 3.
   */
  partition?: ((input: I) => string | number | bigint) | undefined;
  /** The most jobs of one partition that run at once, on all workers. With 1, their order holds through retries. */
  perPartition?: number | undefined;
}

/** The partition of a job, in requests and admissions. */
export interface PartitionFields {
  partition?: string | undefined;
  perPartition?: number | undefined;
}

export class Partitioning {
  readonly #partition: AnyFunction;
  readonly #perPartition: number | undefined;

  private constructor(partition: AnyFunction, perPartition: number | undefined) {
    this.#partition = partition;
    this.#perPartition = perPartition;
  }

  /** Validates the options. Returns `undefined` for a queue without partitions. */
  static parse({ partition, perPartition }: PartitionOptions<never>): Partitioning | undefined {
    checkCallback(partition, 'partition');
    if (perPartition !== undefined) {
      checkCount(perPartition, 'perPartition', 1, PER_PARTITION_MAX);
      if (partition === undefined) {
        throw new ConfigError('perPartition: needs the partition option, such as (job) => job.customer');
      }
    }
    return partition && new Partitioning(partition, perPartition);
  }

  forInput(input: unknown): PartitionFields {
    const given = this.#partition.call(undefined, input);
    const name = typeof given === 'bigint' || Number.isSafeInteger(given) ? String(given) : given;
    if (typeof name === 'string' && name !== '' && [...name].length <= NAME_CHARACTERS) return this.named(name);
    throw new ConfigError(
      `partition: must return a string of 1 to ${NAME_CHARACTERS} characters or an integer, not ${show(given)}`,
    );
  }

  named(partition: string): PartitionFields {
    return { partition, perPartition: this.#perPartition };
  }

  /** Returns the declared option that a job was sent without, if any. */
  missingFrom(job: PartitionFields): keyof PartitionFields | undefined {
    if (job.partition === undefined) return 'partition';
    return this.#perPartition !== undefined && job.perPartition === undefined ? 'perPartition' : undefined;
  }
}
