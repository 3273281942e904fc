/**
 * Job queues. One definition serves both producers and workers.
 *
 * The same input in the same run is one job with one result, however many producers send it. Keys and payloads have the
 * same format as in the Python SDK, so producers and workers can use different languages.
 */

import {
  type Abortable,
  checkCallback,
  checkCount,
  checkName,
  checkOptions,
  type Duration,
  timeoutMs,
} from '../arguments.js';
import { checkKey, hashArguments } from '../keys.js';
import { retryWhileBusy } from '../operations/batch.js';
import type { AnyFunction } from '../operations/call.js';
import { copyPayload } from '../operations/payloads.js';
import type { Session } from '../session/session.js';
import { declare, leaseSeconds } from './declarations.js';
import { gather, type GatherOptions } from './gather.js';
import { type Address, Job, type JobRequest, type ResultOptions } from './jobs.js';
import { type RequirementOptions, Requirements } from './requirements.js';
import type { Run } from './run.js';
import { checkFunction } from './wrapper.js';

export interface QueueOptions<I = unknown, R = unknown> extends RequirementOptions<R> {
  /** The number of failed attempts after which a job fails, from 1 to 100. Defaults to 5. */
  attempts?: number | undefined;
  /** The number of jobs that each worker process runs at once. Defaults to 1. */
  concurrency?: number | undefined;
  /** How long a job stays with a worker that has died, from 5 seconds to 10 minutes. Defaults to 30 seconds. */
  lease?: Duration | undefined;
  /** Computes a job's deduplication key from its input. By default, the whole input is the key. */
  key?: ((input: I) => string) | undefined;
}

/** A job queue. Call it to send a job and wait for the result. */
export interface Queue<I = unknown, R = unknown> {
  /** Sends a job and waits for its result. The errors are those of `send` and `Job.result`. */
  (input: I, options?: ResultOptions): Promise<R>;
  (input: I): Promise<R>; // lets `inputs.map(queue)` compile

  /** The queue's name. */
  readonly name: string;

  /**
   * Sends a job without waiting for its result. If the queue is full, this retries for up to the client's `timeout`.
   *
   * @param input JSON of at most 64 KiB.
   */
  send(input: I, options?: Abortable): Promise<Job<R>>;

  /**
   * Sends one job for each input, waits for enough results, and cancels the remaining jobs.
   *
   * Each call uses its own child run, so it does not reuse the results of earlier calls.
   *
   * @returns The accepted results in input order. Failed jobs and rejected results are omitted.
   * @throws TaskFailedError Too many jobs failed or were rejected to reach a numeric `need`.
   * @throws TimeoutError There were not enough results within `timeout`.
   */
  gather(inputs: Iterable<I>, options?: GatherOptions<I, R>): Promise<R[]>;
}

/** The validated definition of a queue. */
export class QueueDefinition {
  readonly requirements: Requirements;
  readonly concurrency: number;
  readonly leaseSeconds: number;
  readonly #attempts: number | undefined;
  readonly #key: AnyFunction | undefined;

  constructor(
    readonly run: Run,
    readonly name: string,
    readonly handler: AnyFunction | undefined,
    options: QueueOptions<never, never>,
  ) {
    checkName(name, 'queue');
    if (handler !== undefined) checkFunction(handler, 'queue');
    checkOptions(options, ['attempts', 'concurrency', 'lease', 'key', 'slots', 'limit', 'budget'], 'queue');
    checkCallback(options.key, 'key');
    const attempts = options.attempts ?? (handler && 5);
    this.#attempts = attempts === undefined ? undefined : checkCount(attempts, 'attempts', 1, 100);
    this.#key = options.key;
    this.requirements = new Requirements(options);
    this.concurrency = checkCount(options.concurrency ?? 1, 'concurrency');
    this.leaseSeconds = leaseSeconds(options.lease);
  }

  /** Returns a job's key and a copy of its input, which later changes to the input do not affect. */
  request(given: unknown): JobRequest {
    const input = copyPayload(given, 'input');
    const id = this.#key ? checkKey(this.#key.call(undefined, given)) : hashArguments([input]);
    return { taskKey: `${this.name}:${id}`, input };
  }

  /** Joins the run and declares the queue. Only a definition with a handler declares the default requirements. */
  async address(signal: AbortSignal | undefined): Promise<Address> {
    const { space } = this.run;
    const { id: scopeId } = await this.run.join(signal);
    const requirements = await this.requirements.toWire(space, signal);
    const settings = { maxAttempts: this.#attempts, requirements: this.handler && requirements };
    return { scopeId, mailboxId: (await declare(space, 'mailboxes', this.name, settings, signal)).id, requirements };
  }

  async send(input: unknown, signal: AbortSignal | undefined): Promise<Job> {
    const [request, space] = [this.request(input), this.run.space.pin()];
    return this.run.monitor(async () => {
      const body = { ...request, ...(await this.address(signal)) };
      const { taskId } = await retryWhileBusy(space, () => space.call('POST /tasks', { body, signal }), signal);
      return new Job(space, taskId);
    });
  }
}

const definitions = new WeakMap<object, QueueDefinition>();
const withHandlers = new WeakMap<Session, QueueDefinition[]>();

/** Returns the definition behind a `Queue`. */
export function definitionOf(queue: object): QueueDefinition | undefined {
  return definitions.get(queue);
}

/** Returns the queues that were defined with a handler through a client and its views. */
export function servedQueues(session: Session): QueueDefinition[] {
  return withHandlers.get(session) ?? [];
}

function register(definition: QueueDefinition): void {
  const { run, name, handler } = definition;
  const { session } = run.space;
  const replaced = servedQueues(session).find((other) => other.run === run && other.name === name);
  if (replaced !== undefined && replaced.handler !== handler) {
    const warning = `queue '${name}' was defined again, and the new handler serves all its jobs. Give each its own name.`;
    session.warnOnce(warning);
  }
  withHandlers.set(session, [...servedQueues(session).filter((other) => other !== replaced), definition]);
}

export function queue(
  run: Run,
  name: string,
  handler: AnyFunction | undefined,
  options: QueueOptions<never, never>,
): Queue {
  const definition = new QueueDefinition(run, name, handler, options);
  // `inputs.map(queue)` passes an index in place of the options.
  const orNone = <T extends object>(given: T | undefined): Partial<T> =>
    typeof given === 'number' ? {} : (given ?? {});
  const call = async (input: unknown, given?: ResultOptions): Promise<unknown> => {
    const wait = checkOptions(orNone(given), ['timeout', 'signal'], `queue '${name}'`);
    timeoutMs(wait.timeout); // an invalid timeout must not send the job
    return (await definition.send(input, wait.signal)).result(wait);
  };
  const created: Queue = Object.assign(Object.defineProperty(call, 'name', { value: name }), {
    send: async (input: unknown, given?: Abortable) =>
      definition.send(input, checkOptions(orNone(given), ['signal'], 'send').signal),
    gather: (inputs: Iterable<unknown>, given: GatherOptions = {}) => gather(definition, inputs, given),
  });
  definitions.set(created, definition);
  if (handler !== undefined) register(definition);
  return created;
}
