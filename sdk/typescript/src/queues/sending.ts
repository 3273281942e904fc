/**
 * Chooses the key of a job that `send` names, or that is sent to an agent without a key.
 *
 * Each send of the second kind is a new job, so the key of the input gets a suffix. Code that runs again must find its
 * job, so the suffix depends on the sender:
 *
 * - In a durable job, it derives from the step of the send.
 * - In a plain job or a `once` function, it derives from that sender and from the number of its equal sends so far.
 * - In a run with a key, the whole request may have arrived twice. The first job for an input therefore has no suffix.
 * - Anywhere else, it is random.
 */

import { randomBytes } from 'node:crypto';
import { show } from '../config/arguments.js';
import { KEY_CHARACTERS } from '../core/identity/keys.js';
import { callStorage } from '../core/runtime/call-state.js';
import type { Wire } from '../core/transport/routes.js';
import { ConfigError, ConflictError, StoppedError } from '../errors.js';
import type { Run } from '../runs/run.js';
import { type Counts, increment, countCall } from '../runs/senders.js';

const SUFFIX_CHARACTERS = 16;
const SHARED_STATES = ['PENDING', 'RUNNING', 'FAILED']; // in which an equal input gets a job in a run with a key

export type Submitted = Wire<'TaskSubmitted'> & { taskKey: string };
type Submit = (taskKey: string) => Promise<Submitted>;

const jobsOfBlock = callStorage<Counts>();

/** Runs the function of one `use` call. */
export function asUseBlock<T>(fn: () => T): T {
  return jobsOfBlock.run(new Map(), fn);
}

/** The choice for one send. Create it before any `await`, because it counts the sends in their order. */
export class KeyChoice {
  readonly #inputKey: string;
  readonly #sendId: string | undefined;
  readonly #jobsOfBlock: Counts | undefined;

  /** @param followsUse Whether the innermost `use` selects the job's run. */
  constructor(inputKey: string, followsUse: boolean) {
    this.#inputKey = inputKey;
    this.#sendId = countCall(inputKey);
    this.#jobsOfBlock = followsUse ? jobsOfBlock.getStore() : undefined;
  }

  /** Sends the job to `run`. Only a durable job has a `stepId`. */
  async submit(submit: Submit, run: Run, stepId: string | undefined, signal?: AbortSignal): Promise<Submitted> {
    const sendId = stepId ?? this.#sendId;
    if (sendId === undefined && (await run.info()).key !== undefined)
      return this.#submitForRequest(submit, run, signal);
    return submit(`${this.#inputKey}-${(sendId ?? randomBytes(16).toString('hex')).slice(0, SUFFIX_CHARACTERS)}`);
  }

  /** If an equal input has been answered, only the `use` block that got that job can know that this one is new. */
  async #submitForRequest(submit: Submit, run: Run, signal: AbortSignal | undefined): Promise<Submitted> {
    const inputKey = this.#inputKey;
    const counts = this.#jobsOfBlock ?? new Map<string, number>();
    const count = counts.get(inputKey) ?? 0;
    const earlier = count > 0 ? await submit(nthKey(inputKey, count)) : undefined;
    if (earlier && SHARED_STATES.includes(earlier.state)) return earlier;
    let job: Submitted;
    try {
      job = await submit(nthKey(inputKey, count + 1));
    } catch (error) {
      if (earlier && error instanceof StoppedError) return earlier;
      throw error;
    }
    if (!(job.sameSubmission || SHARED_STATES.includes(job.state))) await refuseIfActive(run, job.taskId, signal);
    counts.set(inputKey, Math.max(counts.get(inputKey) ?? 0, count + 1));
    return job;
  }
}

async function refuseIfActive(run: Run, taskId: string, signal: AbortSignal | undefined): Promise<void> {
  const { id: scopeId, key } = await run.info();
  const { effective } = await run.space.call('GET /scopes/{scopeId}', { params: { scopeId }, signal });
  if (effective !== 'ACTIVE') return;
  throw new ConflictError(
    `failed to send the job: run ${scopeId} (key ${show(key)}) has had an equal input, whose job ${taskId} has ended. ` +
      'This can be a new request, or the same one again. Pass key to `send`, such as the ID of the message or the request.',
    { details: { reason: 'needs_key', taskId } },
  );
}

/** Returns the `key` of `send` as text. */
export function checkSendKey(key: unknown): string {
  if (typeof key === 'bigint' || Number.isSafeInteger(key)) return String(key);
  if (typeof key === 'string' && key !== '' && [...key].length <= KEY_CHARACTERS) return key;
  throw new ConfigError(`key: must be a string of 1 to ${KEY_CHARACTERS} characters or an integer, not ${show(key)}`);
}

/** Gives each request of one `gather` a key of its own. Their run is new, or belongs to the call's name. */
export function numberEqualRequests<T extends { taskKey: string }>(requests: T[]): T[] {
  const counts: Counts = new Map();
  return requests.map((request) => ({
    ...request,
    taskKey: nthKey(request.taskKey, increment(counts, request.taskKey)),
  }));
}

function nthKey(inputKey: string, number: number): string {
  return number === 1 ? inputKey : `${inputKey}-${number}`;
}
